//! Results of statements in the formats of the shell. Rows are written as they arrive; only the format for
//! people looks at the first ones before, to find the widths of the columns.

use std::io::{self, Write};
use std::iter::repeat;

use dqlite::{Row, Value};

use super::as_in_go::{Declared, as_in_go};
use crate::output::json::Json;
use crate::output::table::width;
use crate::quoting::identifier;

/// Number of rows from which the widths of a table are found.
const MEASURED_ROWS: usize = 500;

/// Format of rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mode {
    /// Columns with `|` between them, as go-dqlite prints them: the format that scripts expect.
    Tabular,
    /// Table with borders and names of columns.
    Table,
    /// Comma-separated values.
    Csv,
    /// List of JSON objects.
    Json,
    /// One value on each line, with its name.
    Line,
    /// INSERT statements for the table with this name.
    Insert(String),
}

/// Names of the modes, for help and errors.
pub const MODES: &str = "table, csv, json, line, insert [TABLE] or tabular";

impl Mode {
    /// Returns the mode with this name. `table` is the name of the table for INSERT statements.
    pub fn parse(name: &str, table: Option<&str>) -> Option<Mode> {
        Some(match name {
            "tabular" | "list" => Mode::Tabular,
            "table" => Mode::Table,
            "csv" => Mode::Csv,
            "json" => Mode::Json,
            "line" => Mode::Line,
            "insert" => Mode::Insert(table.unwrap_or("table").to_owned()),
            _ => return None,
        })
    }
}

/// Writer for the rows of one result.
pub struct Printer<'a, W: Write> {
    out: &'a mut W,
    mode: &'a Mode,
    has_header: bool,
    names: Vec<String>,
    /// Types of the values in the current row, which only the format of go-dqlite shows.
    declared: Vec<Declared>,
    printed: usize,
    /// Rows of a table whose widths are not known yet.
    waiting: Vec<Vec<String>>,
    widths: Vec<usize>,
}

impl<'a, W: Write> Printer<'a, W> {
    /// Begins a result. `has_header` is for CSV; the other modes always have names, or never.
    pub fn new(out: &'a mut W, mode: &'a Mode, has_header: bool) -> Printer<'a, W> {
        let (names, declared, waiting, widths) = Default::default();
        Printer { out, mode, has_header, names, declared, printed: 0, waiting, widths }
    }

    /// Writes a row of the client.
    pub fn row(&mut self, row: &Row) -> io::Result<()> {
        if self.printed == 0 {
            self.names = row.columns().map(|name| name.into_owned()).collect();
        }
        let value = |column| {
            // The only texts that are no values are those with invalid UTF-8.
            let raw = || row.get::<Vec<u8>>(column).unwrap_or_default();
            row.get(column).unwrap_or_else(|_| Value::Text(String::from_utf8_lossy(&raw()).into_owned()))
        };
        let values: Vec<Value> = (0..row.len()).map(value).collect();
        if *self.mode == Mode::Tabular {
            self.declared.clear();
            self.declared.extend((0..row.len()).map(|column| match () {
                () if row.is_boolean(column) => Declared::Boolean,
                () if row.is_date(column) => Declared::Date,
                () => Declared::Other,
            }));
        }
        self.values(&values)
    }

    fn values(&mut self, values: &[Value]) -> io::Result<()> {
        self.printed += 1;
        let is_first = self.printed == 1;
        match self.mode {
            Mode::Tabular => {
                let declared = self.declared.iter().chain(repeat(&Declared::Other));
                let texts = values.iter().zip(declared).map(|(value, declared)| as_in_go(value, *declared));
                writeln!(self.out, "{}", texts.collect::<Vec<_>>().join("|"))
            }
            Mode::Table => self.table_row(values.iter().map(plain).collect()),
            Mode::Csv => {
                if is_first && self.has_header {
                    let names: Vec<_> = self.names.iter().map(|name| quoted_for_csv(name)).collect();
                    writeln!(self.out, "{}", names.join(","))?;
                }
                writeln!(self.out, "{}", joined(values, ",", csv))
            }
            Mode::Json => {
                self.out.write_all(if is_first { b"[{" } else { b",\n{" })?;
                for (position, (name, value)) in self.names.iter().zip(values).enumerate() {
                    let comma = if position > 0 { "," } else { "" };
                    write!(self.out, "{comma}{}:{}", Json::from(name.as_str()), json(value))?;
                }
                self.out.write_all(b"}")
            }
            Mode::Line => {
                if !is_first {
                    writeln!(self.out)?;
                }
                let width = self.names.iter().map(|name| width(name)).max().unwrap_or(0);
                for (name, value) in self.names.iter().zip(values) {
                    writeln!(self.out, "{name:>width$} = {}", plain(value))?;
                }
                Ok(())
            }
            Mode::Insert(table) => {
                writeln!(
                    self.out,
                    "INSERT INTO {} VALUES({});",
                    identifier(table),
                    joined(values, ",", literal)
                )
            }
        }
    }

    /// Writes what belongs behind the last row.
    pub fn end(mut self) -> io::Result<()> {
        match self.mode {
            Mode::Json if self.printed == 0 => writeln!(self.out, "[]"),
            Mode::Json => writeln!(self.out, "]"),
            Mode::Table if self.printed > 0 => {
                self.begin_table()?;
                self.border()
            }
            _ => Ok(()),
        }
    }

    fn table_row(&mut self, cells: Vec<String>) -> io::Result<()> {
        if !self.widths.is_empty() {
            return self.cells(&cells);
        }
        self.waiting.push(cells);
        if self.waiting.len() < MEASURED_ROWS { Ok(()) } else { self.begin_table() }
    }

    /// Finds the widths and writes the rows that wait for them.
    fn begin_table(&mut self) -> io::Result<()> {
        if !self.widths.is_empty() {
            return Ok(());
        }
        let rows = std::mem::take(&mut self.waiting);
        let widest = |column: usize| rows.iter().map(|row| cell_width(&row[column])).max().unwrap_or(0);
        let names = self.names.iter().enumerate();
        self.widths = names.map(|(column, name)| widest(column).max(width(name))).collect();
        self.border()?;
        self.cells(&self.names.clone())?;
        self.border()?;
        rows.iter().try_for_each(|row| self.cells(row))
    }

    fn border(&mut self) -> io::Result<()> {
        let lines: Vec<_> = self.widths.iter().map(|width| "-".repeat(width + 2)).collect();
        writeln!(self.out, "+{}+", lines.join("+"))
    }

    /// Writes a row, which has as many lines as its highest cell.
    fn cells(&mut self, cells: &[String]) -> io::Result<()> {
        let cells: Vec<Vec<&str>> = cells.iter().map(|cell| cell.split('\n').collect()).collect();
        let height = cells.iter().map(Vec::len).max().unwrap_or(1);
        for line in 0..height {
            for (cell, widest) in cells.iter().zip(&self.widths) {
                let part = cell.get(line).copied().unwrap_or_default();
                let space = widest.saturating_sub(width(part));
                write!(self.out, "| {part}{:space$} ", "")?;
            }
            writeln!(self.out, "|")?;
        }
        Ok(())
    }
}

fn joined(values: &[Value], separator: &str, text: impl Fn(&Value) -> String) -> String {
    values.iter().map(text).collect::<Vec<_>>().join(separator)
}

fn cell_width(text: &str) -> usize {
    text.split('\n').map(width).max().unwrap_or(0)
}

/// Returns a number as SQLite reads it.
fn float(number: f64) -> String {
    match number {
        f64::INFINITY => "1e999".into(),
        f64::NEG_INFINITY => "-1e999".into(),
        number => format!("{number:?}"),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Integer(number) => number.to_string(),
        Value::Float(number) => float(*number),
        Value::Text(text) => text.clone(),
        Value::Blob(_) => literal(value),
    }
}

/// Returns a value as sqlite3 prints it: an empty text has quotes, and NULL has none.
fn csv(value: &Value) -> String {
    if *value == Value::Null { String::new() } else { quoted_for_csv(&plain(value)) }
}

fn quoted_for_csv(text: &str) -> String {
    if text.is_empty() || text.contains([',', '"', '\n', '\r']) {
        return format!("\"{}\"", text.replace('"', "\"\""));
    }
    text.to_owned()
}

fn json(value: &Value) -> String {
    match value {
        Value::Null => "null".into(),
        Value::Text(text) => Json::from(text.as_str()).to_string(),
        Value::Blob(bytes) => format!("\"{}\"", hex(bytes)),
        number => plain(number),
    }
}

/// Returns a value as SQL.
pub fn literal(value: &Value) -> String {
    match value {
        Value::Null => "NULL".into(),
        Value::Text(text) => text_literal(text.as_bytes()),
        Value::Blob(bytes) => format!("X'{}'", hex(bytes)),
        number => plain(number),
    }
}

/// Returns a text as SQL.
pub fn text_literal(text: &[u8]) -> String {
    match std::str::from_utf8(text) {
        // SQLite reads no text behind a NUL, and sqlite3 removes carriage returns at the ends of lines.
        Ok(text) if !text.contains('\0') && !text.contains("\r\n") => {
            format!("'{}'", text.replace('\'', "''"))
        }
        _ => format!("CAST(X'{}' AS TEXT)", hex(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn print(mode: &Mode, rows: &[Vec<Value>]) -> String {
        let mut out = Vec::new();
        let mut printer = Printer::new(&mut out, mode, true);
        printer.names = vec!["id".into(), "who, or what".into()];
        rows.iter().for_each(|row| printer.values(row).unwrap());
        printer.end().unwrap();
        String::from_utf8(out).unwrap()
    }

    fn rows() -> Vec<Vec<Value>> {
        let text = Value::Text("it's \"A\"\nB".into());
        vec![vec![Value::Integer(1), text], vec![Value::Float(2.0), Value::Null]]
    }

    #[test]
    fn each_mode_writes_its_format() {
        let insert = Mode::parse("insert", Some("a b")).unwrap();
        for (mode, expected) in [
            (Mode::Tabular, "1|it's \"A\"\nB\n2|<nil>\n"),
            (Mode::Csv, "id,\"who, or what\"\n1,\"it's \"\"A\"\"\nB\"\n2.0,\n"),
            (
                Mode::Json,
                "[{\"id\":1,\"who, or what\":\"it's \\\"A\\\"\\u000aB\"},\n\
                 {\"id\":2.0,\"who, or what\":null}]\n",
            ),
            (
                Mode::Line,
                "          id = 1\nwho, or what = it's \"A\"\nB\n\n          id = 2.0\nwho, or what = \n",
            ),
            (
                insert,
                "INSERT INTO \"a b\" VALUES(1,'it''s \"A\"\nB');\nINSERT INTO \"a b\" VALUES(2.0,NULL);\n",
            ),
            (
                Mode::Table,
                "+-----+--------------+\n| id  | who, or what |\n+-----+--------------+\n\
                 | 1   | it's \"A\"     |\n|     | B            |\n\
                 | 2.0 |              |\n+-----+--------------+\n",
            ),
        ] {
            assert_eq!(print(&mode, &rows()), expected, "{mode:?}");
        }
        assert_eq!(print(&Mode::Json, &[]), "[]\n");
        assert_eq!(print(&Mode::Table, &[]), "");
    }

    #[test]
    fn texts_that_sqlite3_would_change_are_written_as_bytes() {
        for (text, expected) in [
            (&b"it's\n"[..], "'it''s\n'"),
            (b"a\r\n", "CAST(X'610d0a' AS TEXT)"),
            (b"a\0", "CAST(X'6100' AS TEXT)"),
            (b"\xff", "CAST(X'ff' AS TEXT)"),
        ] {
            assert_eq!(text_literal(text), expected);
        }
    }

    #[test]
    fn a_long_table_is_written_before_its_end() {
        let mut out = Vec::new();
        let mut printer = Printer::new(&mut out, &Mode::Table, true);
        printer.names = vec!["a".into()];
        for number in 0..MEASURED_ROWS as i64 {
            printer.values(&[Value::Integer(number)]).unwrap();
        }
        assert!(printer.waiting.is_empty());
        printer.values(&[Value::Text("wider than the others".into())]).unwrap();
        assert!(String::from_utf8(out).unwrap().ends_with("| 499 |\n| wider than the others |\n"));
    }
}
