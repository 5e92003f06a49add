//! Names and values as SQL, quoted so that SQLite reads exactly them, whatever they contain.

use dqlite::tooling::sql_text::outline;
use rusqlite::Connection;

/// Returns a name as SQL.
pub fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns a text without a NUL as SQL.
pub fn text(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Returns SQL for exactly this number, which is not a NaN. SQLite does not round all decimal numbers
/// correctly, so each is tried. The last resort is an integer that is scaled by powers of two.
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

/// Returns a statement of the schema with a semicolon, which a comment at its end does not hide.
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
    fn no_comment_hides_the_semicolon() {
        for (rest, end) in
            [("'--'", ";"), ("1 -- a", "\n;"), ("1 -- a\n", ";"), ("1 /* a", "*/;"), ("1 /* -- */", ";")]
        {
            let sql = format!("CREATE VIEW v AS SELECT {rest}");
            assert_eq!(terminated(&sql), sql + end);
        }
    }
}
