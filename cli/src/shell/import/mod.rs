//! Implements the SQL shell's `.import FILE TABLE`, which adds the rows of a CSV file to a table.
//!
//! The command works like `.import` in SQLite's `sqlite3` shell. If the table does not exist, it is created
//! with the column names from the file's first row. The separator (comma, tab, semicolon or `|`) is detected
//! automatically. The file is streamed, so memory use depends on the longest row, but not on the size of the
//! file.
//!
//! # Why the file is read twice
//!
//! The rows are committed in many short transactions, so that a large import does not block other writers for
//! long. An import that stops halfway therefore leaves rows in the table, and repeating the import would
//! insert those rows again. To avoid this for problems in the file, a first pass reads the whole file and
//! writes nothing. If that pass finds, for example, an invalid character in line 90,000, the table is
//! untouched, and the user can simply repeat the command with `--encoding`.
//!
//! A pipe can be read only once, so it gets no first pass. If the import of a pipe stops, the error message
//! says which rows were imported.
//!
//! # Submodules
//!
//! * `layout` detects the separator, and title lines above the data.
//! * `records` parses the text into rows and fields.
//! * `writer` inserts the rows and commits the transactions.

mod layout;
mod records;
mod writer;

use std::collections::HashMap;
use std::fs::File;
use std::io::Seek;

use anyhow::{Context, Result, anyhow, bail};
use dqlite::{Error, Value, params};

use super::output::OutputMode;
use super::screen::warn;
use super::statements::Shell;
use super::text::{FileEncoding, LineProblem, TextReader};
use super::words::unescaped;
use crate::failure::SqlWorkError;
use crate::interruption::Leftover;
use crate::output::progress::{ProgressLine, counted};
use crate::quoting::identifier;
use layout::Layout;
use records::{CsvReader, CsvRecord, NO_SEPARATOR, Quotes};
use writer::{ImportBatch, ImportWriter};

/// The maximum number of rows in one batch, which is normally one transaction. The limit keeps the
/// transaction short even if each row needs a statement of its own.
const ROWS_MAX: usize = 5000;
/// A batch also ends as soon as its rows reach this size in bytes.
const SIZE_MAX: usize = 1 << 20;
const USAGE: &str = "use: .import [--csv] [--separator CHARACTER|none] [--encoding NAME] \
                     [--quotes double|backslash|none] [--skip LINES] [--skip-empty] [--no-title] \
                     [--schema NAME] FILE TABLE";

/// The arguments of `.import`, combined with the shell's settings.
#[derive(Debug, Default)]
struct CsvImportOptions {
    path: String,
    table: String,
    schema: Option<String>,
    encoding: FileEncoding,
    separator: Option<u8>,
    /// The separator that `--csv`, the shell's output mode or the file extension `.tsv` suggests. Unlike
    /// `separator`, this is only a preference: detection picks another separator that clearly fits better.
    likely_separator: Option<u8>,
    quotes: Quotes,
    /// The number of records to skip at the start of the file (`--skip`).
    skipped: usize,
    /// Whether to omit rows whose values are all empty (`--skip-empty`).
    skips_empty: bool,
    has_no_title: bool,
}

impl CsvImportOptions {
    /// Applies the command's arguments, `words`, on top of the defaults in `self`.
    fn parse(mut self, words: &[&str]) -> Result<CsvImportOptions> {
        let mut words = words.iter().copied();
        let mut names = Vec::new();
        while let Some(word) = words.next() {
            let mut value = || words.next().context(USAGE);
            match word.strip_prefix('-').map(|option| option.trim_start_matches('-')) {
                Some("csv") => self.likely_separator = Some(b','),
                Some("separator") => self.separator = Some(separator(&unescaped(value()?))?),
                Some("encoding") => self.encoding = FileEncoding::parse(value()?)?,
                Some("quotes") => {
                    self.quotes = match value()? {
                        "double" => Quotes::Double,
                        "backslash" => Quotes::Backslash,
                        "none" => Quotes::None,
                        _ => bail!(USAGE),
                    }
                }
                Some("skip") => self.skipped = value()?.parse().map_err(|_| anyhow!(USAGE))?,
                Some("skip-empty") => self.skips_empty = true,
                Some("no-title") => self.has_no_title = true,
                Some("schema") => self.schema = Some(value()?.to_owned()),
                _ => names.push(word.to_owned()),
            }
        }
        [self.path, self.table] = <[String; 2]>::try_from(names).map_err(|_| anyhow!(USAGE))?;
        if self.path.to_ascii_lowercase().ends_with(".tsv") {
            self.likely_separator.get_or_insert(b'\t');
        }
        Ok(self)
    }

    fn describe(&self, problem: &LineProblem) -> String {
        format!("{}:{}: {}", self.path, problem.line, problem.text)
    }
}

fn separator(text: &str) -> Result<u8> {
    match text.as_bytes() {
        b"none" => Ok(NO_SEPARATOR),
        b"tab" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err(anyhow!(
            "{text:?} cannot separate the values of a file: --separator takes one ASCII character"
        )),
    }
}

/// Reads the data rows of a CSV file, after the skipped lines and the header. Values keep their spaces, and
/// quoted values keep their line breaks.
struct CsvRows<'a> {
    records: CsvReader<'a>,
    options: &'a CsvImportOptions,
    /// The row with the column names, if the table is new. Empty if the table exists.
    header: CsvRecord,
    columns: usize,
    /// If there were rows whose values are all empty: the line of the first such row, and the number of such
    /// rows.
    empty: Option<(u64, u64)>,
    /// The number of rows that were rejected because they have more values than the table has columns.
    too_long: u64,
}

impl<'a> CsvRows<'a> {
    /// Consumes the skipped lines and, for a new table, the header row. `columns` is the number of columns of
    /// the table, or 0 if the table is new.
    fn new(
        text: TextReader<'a>,
        options: &'a CsvImportOptions,
        layout: &Layout,
        columns: usize,
    ) -> Result<Self, LineProblem> {
        let mut records = CsvReader::new(text, layout.separator, options.quotes);
        for _ in 0..layout.skipped {
            match records.next()? {
                // Malformed quotes in a skipped line do not matter, unless an open quote has swallowed
                // further lines, which may be data.
                Some(CsvRecord { flaw: Some(flaw), has_several_lines: true, .. }) => return Err(flaw),
                Some(_) => {}
                None => break,
            }
        }
        let mut source =
            CsvRows { records, options, header: CsvRecord::default(), columns, empty: None, too_long: 0 };
        if columns == 0 {
            let text = "the file is empty, so the new table would have no columns".into();
            source.header = source.next()?.ok_or(LineProblem { line: 1, text })?;
            source.columns = source.header.fields.len();
        }
        Ok(source)
    }

    /// Returns the next row, or `None` at the end of the file. In a table with one column, an empty line is a
    /// row with an empty value. In other tables, empty lines are skipped.
    fn next(&mut self) -> Result<Option<CsvRecord>, LineProblem> {
        while let Some(mut record) = self.records.next()? {
            if let Some(flaw) = record.flaw.take() {
                return Err(flaw);
            }
            let is_empty = record.filled() == 0;
            if record.is_blank() && self.columns != 1 || is_empty && self.options.skips_empty {
                continue;
            }
            if record.fields.is_empty() {
                record.fields.push(Vec::new());
            }
            if is_empty {
                self.empty.get_or_insert((record.line, 0)).1 += 1;
            }
            return Ok(Some(record));
        }
        Ok(None)
    }

    /// Performs the first pass: reads all rows, and fails at the first problem. Returns the number of columns
    /// up to the last column that has a name or a value in any row. `size` is the file's size, for the
    /// progress line.
    async fn check(mut self, size: u64) -> Result<usize, LineProblem> {
        let mut progress = ProgressLine::new(&format!("checking {}", self.options.path), true);
        let mut width = self.header.width();
        let mut position = 0;
        while let Some(record) = self.next()? {
            width = width.max(record.width());
            if position != self.records.text.position {
                position = self.records.text.position;
                progress.update(position, size);
                // Yield, so that the shell can notice Ctrl-C during a long pass.
                tokio::task::yield_now().await;
            }
        }
        Ok(width)
    }

    /// Returns the column names for a new table. As in `sqlite3`, duplicate names get their position as a
    /// suffix: the header `a,b,a` gives `a_1`, `b` and `a_3`. An empty name gets such a suffix too.
    fn names(&self) -> Result<Vec<String>, LineProblem> {
        let name =
            |bytes: &Vec<u8>| String::from_utf8(bytes.clone()).ok().filter(|name| !name.contains('\0'));
        let names: Option<Vec<String>> = self.header.fields.iter().take(self.columns).map(name).collect();
        let text = "a column name is not UTF-8 text: specify the encoding of the file with --encoding".into();
        let names = names.ok_or(LineProblem { line: self.header.line, text })?;
        let mut counts = HashMap::new();
        for name in &names {
            *counts.entry(name.to_ascii_lowercase()).or_insert(0) += 1;
        }
        let unique = names.iter().enumerate().map(|(index, name)| match counts[&name.to_ascii_lowercase()] {
            1 if !name.is_empty() => name.clone(),
            _ => format!("{name}_{}", index + 1),
        });
        Ok(unique.collect())
    }

    /// Appends the next batch of rows to `rows`, or nothing at the end of the file. A short row is padded
    /// with NULL, and a row with surplus values is rejected, each with a warning. After an error, `rows`
    /// still holds the rows before the error.
    fn read(&mut self, rows: &mut ImportBatch) -> Result<(), LineProblem> {
        let mut size = 0;
        while rows.lines.len() < ROWS_MAX
            && size < SIZE_MAX
            && let Some(record) = self.next()?
        {
            let line = record.line;
            let found = record.fields.len();
            let columns = self.columns;
            let path = &self.options.path;
            if record.width() > columns {
                warn(&format!("{path}:{line}: not imported: {found} values for {columns} columns"));
                self.too_long += 1;
                continue;
            }
            if found < columns {
                warn(&format!(
                    "{path}:{line}: {found} values for {columns} columns: the remaining columns are NULL"
                ));
            }
            size += 8 * columns + record.fields.iter().map(Vec::len).sum::<usize>();
            let values = record.fields.into_iter().map(to_value).chain(std::iter::repeat(Value::Null));
            rows.values.extend(values.take(columns));
            rows.lines.push(line);
        }
        Ok(())
    }
}

/// Converts a field to a parameter value. A field that contains NUL or is not UTF-8 becomes a blob, which the
/// writer converts back to text in SQL.
fn to_value(field: Vec<u8>) -> Value {
    match String::from_utf8(field) {
        Ok(text) if !text.contains('\0') => Value::Text(text),
        Ok(text) => Value::Blob(text.into_bytes().into()),
        Err(error) => Value::Blob(error.into_bytes().into()),
    }
}

impl Shell {
    /// Implements `.import` with the arguments `words`: adds the rows of a file to a table, and creates the
    /// table if it does not exist.
    pub async fn import(&mut self, words: &[&str]) -> Result<(), SqlWorkError> {
        let options = self.import_options(words)?;
        let unreadable = || options.path.clone();
        let untouched = |problem| anyhow!("{}. Nothing was imported", options.describe(&problem));
        let file = File::open(&options.path).with_context(unreadable)?;
        let found = file.metadata().with_context(unreadable)?;
        let (table, columns) = self.find_table(&options).await?;
        let mut text = TextReader::new(&file, options.encoding).map_err(untouched)?;
        let layout = layout::find(&mut text, &options, &columns).map_err(untouched)?;
        let mut source = CsvRows::new(text, &options, &layout, columns.len()).map_err(untouched)?;
        if found.is_file() {
            let width = source.check(found.len()).await.map_err(untouched)?;
            (&file).rewind().with_context(unreadable)?;
            let text = TextReader::new(&file, options.encoding).map_err(untouched)?;
            source = CsvRows::new(text, &options, &layout, columns.len()).map_err(untouched)?;
            // If every line ends with separators, do not create empty columns for them. But never reduce the
            // table to one column, because empty lines would then count as rows.
            if columns.is_empty() && width > 1 {
                source.columns = source.columns.min(width);
            }
        }
        let mut remedy = "To continue, import only the missing rows".to_owned();
        if columns.is_empty() {
            remedy += &format!(". To begin again, drop the new table {table}");
            let names = source.names().map_err(untouched)?;
            let columns: Vec<_> = names.iter().map(|name| format!("{} TEXT", identifier(name))).collect();
            self.connection
                .execute(&format!("CREATE TABLE {table}({})", columns.join(", ")), params![])
                .await?;
        }
        for remark in &layout.remarks {
            warn(&options.describe(remark));
        }
        self.copy_rows(source, &table, found.len(), &remedy).await
    }

    fn import_options(&self, words: &[&str]) -> Result<CsvImportOptions> {
        let likely_separator = match self.format.mode {
            OutputMode::Csv => Some(b','),
            OutputMode::Tabs => Some(b'\t'),
            _ => None,
        };
        let mut options =
            CsvImportOptions { encoding: self.encoding, likely_separator, ..CsvImportOptions::default() }
                .parse(words)?;
        let names_format =
            options.separator.is_some() || words.iter().any(|word| ["--csv", "-csv"].contains(word));
        if let Some(text) = &self.format.separator
            && !names_format
        {
            options.separator = Some(separator(text)?);
        }
        match self.format.row_separator.as_deref() {
            Some(text) if !names_format && !["\n", "\r\n", "\r"].contains(&text) => Err(anyhow!(
                ".import needs line breaks between rows, but .separator has set the row separator to {text:?}"
            )),
            _ => Ok(options),
        }
    }

    /// Returns the quoted name of the target table for use in SQL, and the names of its columns. The list of
    /// columns is empty if the table does not exist.
    async fn find_table(
        &mut self,
        options: &CsvImportOptions,
    ) -> Result<(String, Vec<String>), SqlWorkError> {
        let schema = options.schema.as_ref().map(|name| format!("{}.", identifier(name))).unwrap_or_default();
        let table = identifier(&options.table);
        let columns = match &options.schema {
            Some(schema) => {
                self.texts("SELECT name FROM pragma_table_info(?, ?)", &params![options.table, schema]).await
            }
            None => self.texts("SELECT name FROM pragma_table_info(?)", &params![options.table]).await,
        };
        Ok((format!("{schema}{table}"), columns?))
    }

    /// Inserts all rows of `source` into `table`, batch by batch. `size` is the file's size, for the progress
    /// line. `remedy` is the advice to print if the import stops after some of the rows are committed.
    async fn copy_rows(
        &mut self,
        mut source: CsvRows<'_>,
        table: &str,
        size: u64,
        remedy: &str,
    ) -> Result<(), SqlWorkError> {
        let options = source.options;
        let is_nested = self.connection.is_in_transaction();
        let path = &options.path;
        let mut progress = ProgressLine::new(&format!("importing {path}"), true);
        let mut writer = ImportWriter::new(&mut self.connection, path, table, source.columns);
        let failure = loop {
            let mut rows = ImportBatch::default();
            let read = source.read(&mut rows);
            if let Some(&line) = rows.lines.first().filter(|_| !is_nested && !writer.is_deferred()) {
                self.left = Some(Leftover::new(format!(
                    "{path} is imported above line {line}. Some later rows may have been imported too, so \
                     check the table. {remedy}"
                )));
            }
            if let Err(failure) = writer.write(&rows).await {
                break Some(failure);
            } else if let Err(problem) = read {
                if !writer.is_deferred() {
                    return Err(
                        anyhow!("{}. The rows above were imported", options.describe(&problem)).into()
                    );
                }
                break Some(anyhow!("line {}: {}", problem.line, problem.text).into());
            } else if rows.lines.is_empty() {
                break writer.finish().err();
            }
            progress.update(source.records.text.position, size);
        };
        drop(progress);
        if let Some(failure) = failure {
            writer.abandon().await;
            let first = writer.open_line;
            let state = match failure {
                _ if is_nested => "The import is not complete".into(),
                SqlWorkError::Client(Error::Unknown(_)) => {
                    format!("Some rows from line {first} on may be imported, so check the table. {remedy}")
                }
                _ => format!("The rows from line {first} on are missing. {remedy}"),
            };
            return Err(anyhow!("{path}: {}. {state}", failure.to_string().trim_end_matches('.')).into());
        }
        if let Some((line, count)) = source.empty {
            let rows = counted(count, "row");
            warn(&format!(
                "{path}:{line}: {rows} with only empty values imported. --skip-empty leaves them out"
            ));
        }
        match (writer.refused + source.too_long, writer.stored_with_error) {
            (0, 0) => Ok(()),
            (0, count) => {
                Err(anyhow!("all rows of {path} were imported, but a trigger failed for {count}").into())
            }
            (1, _) => Err(anyhow!("1 row of {path} was not imported. All others were").into()),
            (count, _) => Err(anyhow!("{count} rows of {path} were not imported. All others were").into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_those_of_sqlite3() {
        let parsed = |line: &str| CsvImportOptions::default().parse(&line.split(' ').collect::<Vec<_>>());
        let options = parsed("--csv -skip 2 a.csv --separator \\t t").unwrap();
        let CsvImportOptions { path, table, skipped, separator, .. } = options;
        assert_eq!((&*path, &*table, skipped, separator), ("a.csv", "t", 2, Some(b'\t')));
        for wrong in
            ["a.csv", "a b c", "--skip x a b", "a b --skip", "--separator ab a b", "--encoding x a b"]
        {
            assert!(parsed(wrong).is_err(), "{wrong}");
        }
    }
}
