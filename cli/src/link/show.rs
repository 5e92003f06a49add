//! Implements `dqlite link --show`, which prints what a link file says.
//!
//! A link file may have comments, quotes and percent escapes, so a script that parsed the file itself could
//! read another database from it than the SQLite extension does.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use dqlite::tooling::link_files::{Uri, is_link, record_path};
use serde::Serialize;

use super::writing::read_start;
use crate::output::{print_json, printable};

/// The output of `link --show --json`.
#[derive(Serialize)]
struct ShownLink<'a> {
    /// Whether the file itself is a link file. If not, the other fields come from its hidden copy.
    is_link: bool,
    /// `None` if there is neither a link file nor a hidden copy.
    database: Option<&'a str>,
    parameters: BTreeMap<&'a str, &'a str>,
}

/// Prints the link at `file`. That there is none is an answer too, and no error.
pub fn run(file: &Path, json: bool) -> Result<()> {
    // SQLite follows symbolic links, and the hidden copy lies beside their target.
    let path = file.canonicalize().unwrap_or_else(|_| file.into());
    let own = uri_at(&path)?;
    let is_link = own.is_some();
    let uri = if is_link { own } else { uri_at(&record_path(&path))? };
    let database = uri.as_ref().map(|uri| &*uri.name);
    let mut parameters = BTreeMap::new();
    for (name, value) in uri.iter().flat_map(Uri::pairs) {
        parameters.entry(name).or_insert(value);
    }
    if json {
        print_json(&ShownLink { is_link, database, parameters });
        return Ok(());
    }
    let state = match database {
        Some(name) if is_link => format!("is a link to the database {name}"),
        Some(name) => format!("is no link file, but its hidden copy names the database {name}"),
        None => "is no link file".into(),
    };
    println!("{}", printable(&format!("{} {state}.", file.display())));
    for (name, value) in parameters {
        println!("  {}", printable(&format!("{name}={value}")));
    }
    Ok(())
}

/// Returns `None` if `path` is missing or is no link file. Fails for a link file that is invalid.
fn uri_at(path: &Path) -> Result<Option<Uri>> {
    let Some(content) = read_start(path)?.filter(|start| is_link(start)) else { return Ok(None) };
    Uri::from_link(&content).map(Some).map_err(anyhow::Error::msg).with_context(|| path.display().to_string())
}
