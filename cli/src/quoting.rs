//! Converts names and values to SQL text from which SQLite reads back exactly the same name or value.
//!
//! The shell's `.dump` and the import subcommands generate SQL from arbitrary data. Doubling the quote
//! characters is enough for names and for ordinary text, but some values would be changed silently:
//!
//! * Control characters do not survive in a script. For example, SQLite stops reading at a NUL.
//!   [`exact_text`] writes a placeholder for each such character, and wraps the literal in a `replace()` call
//!   that restores the character.
//! * Text may contain bytes that are not valid UTF-8. [`exact_text`] writes such text as a cast of a blob.
//! * SQLite does not round every decimal number correctly. [`real_literal`] checks its output by parsing it
//!   with SQLite, and falls back on an exact arithmetic expression.

use std::collections::{BTreeSet, HashSet};

use dqlite::tooling::sql_text::outline;
use rusqlite::Connection;
use rusqlite::types::ValueRef;

/// Maximum number of nested `replace()` calls. The parser of SQLite before 3.46 overflows its stack at
/// about 30.
const REPLACEMENTS_MAX: usize = 8;
/// Highest code point of a control character.
const LAST_CONTROL: u32 = 0x9f;

/// Returns `name` as a quoted SQL identifier.
pub fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns `text` as an SQL string literal. The text must not contain a NUL; [`exact_text`] has no such
/// restriction.
pub fn text(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Returns an SQL expression that evaluates to exactly `value`.
pub fn literal(value: ValueRef<'_>) -> String {
    match value {
        ValueRef::Null => "NULL".into(),
        ValueRef::Integer(number) => number.to_string(),
        ValueRef::Real(number) => real_literal(number),
        ValueRef::Blob(bytes) => blob(bytes),
        ValueRef::Text(bytes) => exact_text(bytes),
    }
}

/// Returns `bytes` as an SQL blob literal.
pub fn blob(bytes: &[u8]) -> String {
    format!("X'{}'", hex::encode_upper(bytes))
}

/// Returns an SQL expression for any text value, which gives the same text in UTF-8 and UTF-16 databases.
///
/// Casting a blob to text would not achieve that, because the cast interprets the bytes in the database's
/// encoding. So the cast is used only for bytes that are not valid UTF-8, and only if `hex('a')` shows that
/// the database uses UTF-8. UTF-16 cannot represent such bytes, so they become U+FFFD there.
pub fn exact_text(bytes: &[u8]) -> String {
    let sql = without_controls(&String::from_utf8_lossy(bytes));
    match str::from_utf8(bytes) {
        Ok(_) => sql,
        Err(_) => format!("CASE hex('a') WHEN '61' THEN CAST({} AS TEXT) ELSE {sql} END", blob(bytes)),
    }
}

/// Returns whether a character must not appear literally in an SQL script. SQLite reads no text after a NUL,
/// the `sqlite3` shell removes carriage returns, and terminals interpret the other control characters.
fn is_awkward(character: char) -> bool {
    character.is_control() && !['\n', '\t'].contains(&character)
}

/// Returns an SQL expression for `plain` that contains none of the characters that [`is_awkward`] rejects.
///
/// The function chooses a block of 256 code points that `plain` does not use, and shifts each such character
/// into that block. SQL then shifts the characters back. For example, with the block at U+E000 (57344), a
/// carriage return (13) is written as U+E00D, and the literal is wrapped in
/// `replace(...,char(57357),char(13))`.
///
/// If that would need more than [`REPLACEMENTS_MAX`] nested calls, a recursive query does the replacements
/// instead. If `plain` uses every block, its two halves are converted separately.
fn without_controls(plain: &str) -> String {
    let awkward: BTreeSet<u32> = plain.chars().filter(|c| is_awkward(*c)).map(u32::from).collect();
    if awkward.is_empty() {
        return text(plain);
    }
    let used_blocks: HashSet<u32> =
        plain.chars().filter(|c| !c.is_ascii()).map(|c| u32::from(c) & !0xff).collect();
    let Some(block) = (0xe000..0x11_0000).step_by(0x100).find(|block| !used_blocks.contains(block)) else {
        let (first, second) = plain.split_at(plain.floor_char_boundary(plain.len() / 2));
        return format!("({}||{})", without_controls(first), without_controls(second));
    };
    let substitute = |c: char| char::from_u32(block + u32::from(c)).expect("surrogates are below the blocks");
    let quoted =
        text(&plain.chars().map(|c| if is_awkward(c) { substitute(c) } else { c }).collect::<String>());
    if awkward.len() <= REPLACEMENTS_MAX {
        let replaced = |sql, code| format!("replace({sql},char({}),char({code}))", block + code);
        return awkward.into_iter().fold(quoted, replaced);
    }
    format!(
        "(WITH RECURSIVE step(n,t) AS (VALUES(0,{quoted}) UNION ALL \
         SELECT n+1,replace(t,char({block}+n),char(n)) FROM step WHERE n<={LAST_CONTROL}) \
         SELECT t FROM step WHERE n>{LAST_CONTROL})"
    )
}

/// Returns an SQL expression for exactly this floating-point number, which must not be NaN.
///
/// SQLite does not round all decimal numbers correctly. So the shortest decimal form and then a form with 18
/// digits are each parsed with SQLite, and used if the result is `number`. The last resort is the integer
/// mantissa, multiplied or divided by powers of two, which is exact.
pub fn real_literal(number: f64) -> String {
    thread_local!(static SCRATCH: Option<Connection> = Connection::open_in_memory().ok());
    if number.is_infinite() {
        return if number > 0.0 { "1e999" } else { "-1e999" }.into();
    }
    let read = |digits: &String| {
        SCRATCH.with(|db| db.as_ref()?.query_row("SELECT CAST(? AS REAL)", [digits], |row| row.get(0)).ok())
    };
    let decimals = [format!("{number:?}"), format!("{number:.17e}")];
    if let Some(digits) = decimals.into_iter().find(|digits| read(digits) == Some(number)) {
        return digits;
    }
    let biased = (number.to_bits() >> 52 & 0x7ff) as i32;
    let fraction = number.to_bits() & ((1 << 52) - 1);
    let (mantissa, exponent) =
        if biased == 0 { (fraction, -1074) } else { (fraction | 1 << 52, biased - 1075) };
    let sign = if number < 0.0 { "-" } else { "" };
    let operator = if exponent < 0 { '/' } else { '*' };
    let whole = exponent.unsigned_abs() as usize / 62;
    let rest = exponent.unsigned_abs() % 62;
    format!(
        "(CAST({sign}{mantissa} AS REAL){}{operator}(1<<{rest}))",
        format!("{operator}(1<<62)").repeat(whole)
    )
}

/// Appends a semicolon to a statement from `sqlite_schema`. If the statement ends inside a comment, which
/// would swallow the semicolon, the comment is closed first.
pub fn terminated(sql: &str) -> String {
    let ended = [";", "\n;", "*/;"].map(|end| format!("{sql}{end}"));
    let is_complete = |text: &&String| outline(&format!("{text} SELECT 1")).statements == 2;
    ended.iter().find(is_complete).unwrap_or(&ended[0]).clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sqlite_reads_every_real_bit_for_bit() {
        let db = Connection::open_in_memory().unwrap();
        let spread = (1..20_000_u64).map(|n| f64::from_bits(n.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
        let edges = [0.0, -0.0, 0.1, 1e22, 5e-324, -1e-310, f64::MIN_POSITIVE, f64::MAX, f64::NEG_INFINITY];
        for number in spread.chain(edges).filter(|number| !number.is_nan()) {
            let sql = format!("SELECT {0}, typeof({0})", real_literal(number));
            let (read, kind): (f64, String) = db.query_row(&sql, [], |row| row.try_into()).unwrap();
            assert_eq!((read.to_bits(), &*kind), (number.to_bits(), "real"), "{sql}");
        }
        assert_eq!([0.1, -2.0].map(real_literal), ["0.1", "-2.0"]);
    }

    #[test]
    fn sqlite_reads_every_text_in_every_encoding() {
        let controls: String = ('\0'..'\u{100}').collect();
        let all_blocks: String = ('\u{e00d}'..=char::MAX).step_by(0x100).chain(['\r']).collect();
        let texts = ["", "it's\n", "a\r\né😀", "\0\u{e000}\u{e10d}\r\x1b", &controls, &all_blocks];
        for encoding in ["UTF-8", "UTF-16le", "UTF-16be"] {
            let db = Connection::open_in_memory().unwrap();
            db.pragma_update(None, "encoding", encoding).unwrap();
            let read = |bytes: &[u8]| {
                let sql = format!("SELECT {}", exact_text(bytes));
                assert!(!sql.contains(is_awkward), "{sql:?}");
                db.query_row(&sql, [], |row| Ok(row.get_ref(0)?.as_bytes()?.to_vec())).unwrap()
            };
            for text in texts {
                assert_eq!(read(text.as_bytes()), text.as_bytes(), "{encoding}");
            }
            let invalid = b"caf\xe9\r\n";
            let expected = if encoding == "UTF-8" { &invalid[..] } else { "caf\u{fffd}\r\n".as_bytes() };
            assert_eq!(read(invalid), expected, "{encoding}");
        }
    }

    #[test]
    fn no_comment_hides_the_semicolon() {
        for (rest, end) in
            [("'--'", ";"), ("1 -- a", "\n;"), ("1 -- a\n", ";"), ("1 /* a", "*/;"), ("1 /* -- */", ";")]
        {
            let sql = format!("CREATE VIEW v AS SELECT {rest}");
            assert_eq!(terminated(&sql), sql + end);
        }
    }
}
