//! Formats query results in the SQL shell's output modes, such as `table`, `csv` and `json`.
//!
//! The user chooses a mode with `--format` or `.mode`. Rows are written as they arrive from the cluster, so a
//! result of any size can be printed. Only the modes that align columns buffer their first rows, in order to
//! measure the column widths.
//!
//! SQLite allows text values that are not valid UTF-8, and an export must not corrupt them. For example, take
//! a text that consists of the byte 0xff:
//!
//! * Most modes write the byte unchanged.
//! * The modes that produce SQL, `insert` and `quote`, write an expression that contains
//!   `CAST(X'FF' AS TEXT)`.
//! * JSON must be valid UTF-8, so the mode `json` writes the escape `\udcff`. Python's `surrogateescape`
//!   error handler uses the same convention, and can convert the escape back to the byte.

use std::borrow::Cow;
use std::io::{self, Write};

use dqlite::{Row, Value};

use super::go_format::{GoColumnType, format_like_go};
use super::grid::{Grid, Style};
use super::screen::{one_line, printable};
use crate::output::json_text;
use crate::output::table::width;
use crate::quoting::{self, identifier, real_literal};

/// An output mode, which the user selects with `--format` or `.mode`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutputMode {
    /// Values separated by `|` and formatted as go-dqlite's shell formats them. This is the default in
    /// scripts.
    Tabular,
    /// Values separated by tabs.
    Tabs,
    /// Comma-separated values.
    Csv,
    /// SQL literals separated by commas.
    Quote,
    /// A table with aligned columns.
    Grid(Style),
    /// A JSON array with one object for each row.
    Json,
    /// One line of the form `name = value` for each value, with an empty line between rows.
    Line,
    /// `INSERT` statements for the table with this name.
    Insert(String),
}

/// The list of modes that `.mode` and error messages print.
pub const MODES: &str =
    "table, box, column, markdown, csv, tabs, quote, json, line, insert [TABLE] or tabular";

impl OutputMode {
    /// Returns the mode called `name`, or `None` if there is no such mode. `table` is the table name for the
    /// mode `insert`.
    pub fn parse(name: &str, table: Option<&str>) -> Option<OutputMode> {
        Some(match name {
            "tabular" | "list" => OutputMode::Tabular,
            "tabs" => OutputMode::Tabs,
            "csv" => OutputMode::Csv,
            "quote" => OutputMode::Quote,
            "table" => OutputMode::Grid(Style::Table),
            "box" => OutputMode::Grid(Style::Box),
            "column" | "columns" | "col" => OutputMode::Grid(Style::Column),
            "markdown" => OutputMode::Grid(Style::Markdown),
            "json" => OutputMode::Json,
            "line" | "lines" => OutputMode::Line,
            "insert" => OutputMode::Insert(table.unwrap_or("table").to_owned()),
            _ => return None,
        })
    }
}

/// The output mode, and the settings from `.headers`, `.separator` and `.nullvalue`. A setting that is `None`
/// has the default of the mode.
pub struct OutputFormat {
    pub mode: OutputMode,
    pub has_header: Option<bool>,
    pub separator: Option<String>,
    pub row_separator: Option<String>,
    pub null: Option<String>,
}

impl OutputFormat {
    pub fn new(mode: OutputMode) -> OutputFormat {
        OutputFormat { mode, has_header: None, separator: None, row_separator: None, null: None }
    }

    fn separator(&self) -> &str {
        self.separator.as_deref().unwrap_or(match self.mode {
            OutputMode::Tabular => "|",
            OutputMode::Tabs => "\t",
            _ => ",",
        })
    }

    fn null(&self) -> &str {
        self.null.as_deref().unwrap_or(if self.mode == OutputMode::Tabular { "<nil>" } else { "" })
    }

    /// Returns the bytes that represent `field` in the current mode.
    fn show<'a>(&'a self, field: &'a ResultField) -> Cow<'a, [u8]> {
        let owned = |text: String| Cow::Owned(text.into_bytes());
        match (&self.mode, field) {
            (OutputMode::Json, _) => owned(json(field)),
            (OutputMode::Quote | OutputMode::Insert(_), ResultField::Raw(text)) => owned(text_literal(text)),
            (OutputMode::Quote | OutputMode::Insert(_), ResultField::Value(value, _)) => {
                owned(literal(value))
            }
            (_, ResultField::Value(Value::Null, _)) => self.null().as_bytes().into(),
            (OutputMode::Tabular, ResultField::Value(value, declared)) => {
                owned(format_like_go(value, *declared))
            }
            (OutputMode::Csv, _) => self.quoted_for_csv(plain(field)),
            _ => plain(field),
        }
    }

    /// Quotes a CSV value if it contains a quote, a line break or a separator. Empty text, and text that
    /// equals the representation of NULL, are also quoted, so that they can be told apart from NULL.
    fn quoted_for_csv<'a>(&self, text: Cow<'a, [u8]>) -> Cow<'a, [u8]> {
        let has = |part: &str| memchr::memmem::find(&text, part.as_bytes()).is_some();
        let is_special = memchr::memchr3(b'"', b'\n', b'\r', &text).is_some()
            || has(self.separator())
            || self.row_separator.as_deref().is_some_and(has);
        if is_special || text.is_empty() || *text == *self.null().as_bytes() {
            return [b"\"", &replaced(&text, b'"', "\"\"")[..], b"\""].concat().into();
        }
        text
    }
}

/// One value of a result row.
enum ResultField {
    Value(Value, GoColumnType),
    /// The bytes of a text value that is not valid UTF-8, which `Value::Text` cannot hold.
    Raw(Vec<u8>),
}

impl ResultField {
    fn of(row: &Row, column: usize) -> ResultField {
        let declared = if row.is_boolean(column) {
            GoColumnType::Boolean
        } else if row.is_date(column) {
            GoColumnType::Date
        } else {
            GoColumnType::Other
        };
        match row.get(column) {
            Ok(value) => ResultField::Value(value, declared),
            Err(_) => ResultField::Raw(row.text_bytes(column).unwrap_or_default().into()),
        }
    }
}

/// Writes the rows of one query result in a given [`OutputFormat`].
pub struct Printer<'a, W: Write> {
    out: &'a mut W,
    format: &'a OutputFormat,
    /// Whether the output goes to a terminal, where control characters are shown as escapes. The printer must
    /// know this to align columns, because an escape is wider than its character.
    is_terminal: bool,
    names: Vec<String>,
    printed: usize,
    grid: Option<Grid>,
}

impl<'a, W: Write> Printer<'a, W> {
    /// Starts a result. Nothing is written until the first row arrives.
    pub fn new(out: &'a mut W, format: &'a OutputFormat, is_terminal: bool) -> Printer<'a, W> {
        Printer { out, format, is_terminal, names: Vec::new(), printed: 0, grid: None }
    }

    /// Returns whether no row has been added yet.
    pub fn is_empty(&self) -> bool {
        self.printed == 0
    }

    /// Writes `row`. The first row also supplies the column names for the header.
    pub fn row(&mut self, row: &Row) -> io::Result<()> {
        if self.is_empty() {
            self.begin(row.columns().map(Cow::into_owned).collect())?;
        }
        self.fields(&(0..row.len()).map(|column| ResultField::of(row, column)).collect::<Vec<_>>())
    }

    /// Finishes the result, for example with the bottom line of a table or the closing bracket of a JSON
    /// array.
    pub fn end(self) -> io::Result<()> {
        match (self.grid, &self.format.mode) {
            (Some(grid), _) => grid.end(self.out),
            (_, OutputMode::Json) => writeln!(self.out, "{}]", if self.printed == 0 { "[" } else { "" }),
            _ => Ok(()),
        }
    }

    fn begin(&mut self, mut names: Vec<String>) -> io::Result<()> {
        let OutputFormat { mode, has_header, .. } = self.format;
        match mode {
            OutputMode::Grid(style) => {
                let names = names.iter().map(|name| self.cell(name.as_bytes())).collect();
                self.grid =
                    Some(Grid::new(*style, names, *style != Style::Column || *has_header != Some(false)));
            }
            OutputMode::Tabular | OutputMode::Tabs | OutputMode::Csv | OutputMode::Quote
                if *has_header == Some(true) =>
            {
                let field =
                    |name: &String| ResultField::Value(Value::Text(name.clone()), GoColumnType::Other);
                self.separated(&names.iter().map(field).collect::<Vec<_>>())?;
            }
            OutputMode::Json => {
                for name in &mut names {
                    *name = json_text(name);
                }
            }
            OutputMode::Line if self.is_terminal => {
                for name in &mut names {
                    *name = one_line(name);
                }
            }
            _ => {}
        }
        self.names = names;
        Ok(())
    }

    fn fields(&mut self, fields: &[ResultField]) -> io::Result<()> {
        let format = self.format;
        let is_first = self.is_empty();
        self.printed += 1;
        match &format.mode {
            OutputMode::Tabular | OutputMode::Tabs | OutputMode::Csv | OutputMode::Quote => {
                self.separated(fields)
            }
            OutputMode::Grid(_) => {
                let cells = fields.iter().map(|field| self.cell(&format.show(field))).collect();
                match &mut self.grid {
                    Some(grid) => grid.row(self.out, cells),
                    None => Ok(()),
                }
            }
            OutputMode::Json => {
                self.out.write_all(if is_first { b"[{" } else { b",\n{" })?;
                for (position, (name, field)) in self.names.iter().zip(fields).enumerate() {
                    write!(self.out, "{}{name}:{}", if position > 0 { "," } else { "" }, json(field))?;
                }
                self.out.write_all(b"}")
            }
            OutputMode::Line => {
                if !is_first {
                    writeln!(self.out)?;
                }
                let widest = self.names.iter().map(|name| width(name)).max().unwrap_or(0);
                for (name, field) in self.names.iter().zip(fields) {
                    write!(self.out, "{}{name} = ", " ".repeat(widest - width(name)))?;
                    self.out.write_all(&format.show(field))?;
                    writeln!(self.out)?;
                }
                Ok(())
            }
            OutputMode::Insert(table) => {
                write!(self.out, "INSERT INTO {} VALUES(", identifier(table))?;
                self.joined(fields, ",", ");\n")
            }
        }
    }

    fn separated(&mut self, fields: &[ResultField]) -> io::Result<()> {
        self.joined(fields, self.format.separator(), self.format.row_separator.as_deref().unwrap_or("\n"))
    }

    fn joined(&mut self, fields: &[ResultField], separator: &str, end: &str) -> io::Result<()> {
        for (position, field) in fields.iter().enumerate() {
            self.out.write_all(if position > 0 { separator.as_bytes() } else { b"" })?;
            self.out.write_all(&self.format.show(field))?;
        }
        self.out.write_all(end.as_bytes())
    }

    /// Escapes `text` so that it cannot break the layout of a table. In Markdown, `|` and line breaks are
    /// escaped. In a terminal, tabs and other control characters except LF are escaped.
    fn cell(&self, text: &[u8]) -> Vec<u8> {
        let mut cell = text.to_vec();
        if self.format.mode == OutputMode::Grid(Style::Markdown) {
            cell = replaced(&replaced(&cell, b'|', "\\|"), b'\n', "<br>");
        }
        if self.is_terminal { printable(&cell).replace('\t', "\\t").into_bytes() } else { cell }
    }
}

fn replaced(text: &[u8], from: u8, to: &str) -> Vec<u8> {
    text.split(|byte| *byte == from).collect::<Vec<_>>().join(to.as_bytes())
}

/// Formats `number` with the fewest digits that parse back to the same value. Infinity is written as `1e999`,
/// which is a valid number in both SQL and JSON.
fn float(number: f64) -> String {
    match number {
        f64::INFINITY => "1e999".into(),
        f64::NEG_INFINITY => "-1e999".into(),
        number => format!("{number:?}"),
    }
}

fn plain(field: &ResultField) -> Cow<'_, [u8]> {
    match field {
        ResultField::Raw(text) => text.into(),
        ResultField::Value(Value::Text(text), _) => text.as_bytes().into(),
        ResultField::Value(Value::Float(number), _) => float(*number).into_bytes().into(),
        ResultField::Value(value, _) => literal(value).into_bytes().into(),
    }
}

fn json(field: &ResultField) -> String {
    match field {
        ResultField::Value(Value::Null, _) => "null".into(),
        ResultField::Value(Value::Integer(number), _) => number.to_string(),
        ResultField::Value(Value::Float(number), _) => float(*number),
        ResultField::Value(Value::Text(text), _) => json_text(text),
        ResultField::Value(Value::Blob(bytes), _) => format!("\"{}\"", hex::encode(bytes)),
        // A JSON string cannot contain raw bytes. Write each invalid byte as a lone surrogate, as Python's
        // `surrogateescape` does.
        ResultField::Raw(text) => {
            let mut escaped = String::new();
            for chunk in text.utf8_chunks() {
                let valid = json_text(&chunk.valid());
                escaped += &valid[1..valid.len() - 1];
                escaped.extend(chunk.invalid().iter().map(|byte| format!("\\udc{byte:02x}")));
            }
            format!("\"{escaped}\"")
        }
    }
}

/// Returns an SQL expression for `value`.
fn literal(value: &Value) -> String {
    match value {
        Value::Null => "NULL".into(),
        Value::Integer(number) => number.to_string(),
        Value::Float(number) => real_literal(*number),
        Value::Text(text) => text_literal(text.as_bytes()),
        Value::Blob(bytes) => format!("X'{}'", hex::encode(bytes)),
    }
}

/// Returns an SQL expression for `text`: a plain string literal if that preserves the bytes, and otherwise an
/// expression that computes them.
fn text_literal(text: &[u8]) -> String {
    match std::str::from_utf8(text) {
        // A plain literal cannot hold NUL, at which SQLite stops reading the statement. Nor can it hold CR
        // LF, because `sqlite3` removes the CR when it reads a script.
        Ok(text) if !text.contains('\0') && !text.contains("\r\n") => quoting::text(text),
        _ => quoting::exact_text(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn print(format: &OutputFormat, rows: Vec<[ResultField; 2]>) -> Vec<u8> {
        let mut out = Vec::new();
        let mut printer = Printer::new(&mut out, format, false);
        if !rows.is_empty() {
            printer.begin(vec!["id".into(), "who, or what".into()]).unwrap();
        }
        for row in &rows {
            printer.fields(row).unwrap();
        }
        printer.end().unwrap();
        out
    }

    fn format(mode: &str) -> OutputFormat {
        OutputFormat::new(OutputMode::parse(mode, Some("a b")).unwrap())
    }

    fn field(value: Value) -> ResultField {
        ResultField::Value(value, GoColumnType::Other)
    }

    #[test]
    fn each_mode_writes_its_format() {
        for (mode, expected) in [
            ("tabular", "1|it's \"A\"\nB\n2|<nil>\n"),
            ("csv", "1,\"it's \"\"A\"\"\nB\"\n2.0,\n"),
            (
                "json",
                "[{\"id\":1,\"who, or what\":\"it's \\\"A\\\"\\nB\"},\n{\"id\":2.0,\"who, or what\":null}]\n",
            ),
            (
                "line",
                "          id = 1\nwho, or what = it's \"A\"\nB\n\n          id = 2.0\nwho, or what = \n",
            ),
            (
                "insert",
                "INSERT INTO \"a b\" VALUES(1,'it''s \"A\"\nB');\nINSERT INTO \"a b\" VALUES(2.0,NULL);\n",
            ),
            (
                "table",
                "+-----+--------------+\n| id  | who, or what |\n+-----+--------------+\n\
                 | 1   | it's \"A\"     |\n|     | B            |\n\
                 | 2.0 |              |\n+-----+--------------+\n",
            ),
            (
                "markdown",
                "| id  | who, or what  |\n|-----|---------------|\n\
                 | 1   | it's \"A\"<br>B |\n| 2.0 |               |\n",
            ),
        ] {
            let text = Value::Text("it's \"A\"\nB".into());
            let rows =
                [[Value::Integer(1), text], [Value::Float(2.0), Value::Null]].map(|row| row.map(field));
            assert_eq!(String::from_utf8(print(&format(mode), rows.into())).unwrap(), expected, "{mode}");
        }
        assert_eq!(print(&format("json"), Vec::new()), b"[]\n");
        assert_eq!(print(&format("table"), Vec::new()), b"");
    }

    #[test]
    fn every_mode_keeps_the_bytes_of_a_text() {
        let row = || vec![[field(Value::Integer(1)), ResultField::Raw(b"a\xff\0b".to_vec())]];
        let has = |mode, part: &[u8]| memchr::memmem::find(&print(&format(mode), row()), part).is_some();
        for mode in ["tabular", "tabs", "csv", "table", "box", "column", "markdown", "line"] {
            assert!(has(mode, b"a\xff\0b"), "{mode}");
        }
        assert!(has("json", br#""a\udcff\u0000b""#));
        assert!(has("insert", b"CAST(X'61FF0062' AS TEXT)") && has("quote", b"CAST(X'61FF0062' AS TEXT)"));
    }

    #[test]
    fn csv_tells_null_from_a_text_that_looks_like_it() {
        let format = OutputFormat { null: Some("NULL".into()), separator: Some(";".into()), ..format("csv") };
        let text = |text: &str| field(Value::Text(text.into()));
        let rows =
            vec![[field(Value::Null), text("NULL")], [text(""), text("a;b")], [text("a,b"), text("c")]];
        assert_eq!(print(&format, rows), b"NULL;\"NULL\"\n\"\";\"a;b\"\na,b;c\n");
    }

    #[test]
    fn texts_that_sqlite3_would_change_are_written_as_expressions() {
        for (text, expected) in [
            (&b"it's\n"[..], "'it''s\n'"),
            (b"a\r\n", "replace('a\u{e00d}\n',char(57357),char(13))"),
            (b"a\0", "replace('a\u{e000}',char(57344),char(0))"),
            (b"\xff", "CASE hex('a') WHEN '61' THEN CAST(X'FF' AS TEXT) ELSE '\u{fffd}' END"),
        ] {
            assert_eq!(text_literal(text), expected);
        }
    }
}
