//! Names as SQL, quoted so that they stay names whatever they contain.

/// Returns a name as SQL.
pub fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
