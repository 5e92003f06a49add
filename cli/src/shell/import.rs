//! `.import`: adds the rows of a CSV file to a table, in the manner of sqlite3.
//!
//! sqlite3 imports a file in one transaction. A cluster would refuse a large one, and other writers would
//! wait for its end. So the rows are committed in many short transactions, unless the user has opened one.

use std::fs::File;
use std::path::{Path, PathBuf};

use csv::ByteRecord;
use dqlite::{Error, params};
use rusqlite::types::ValueRef;

use super::Failure;
use super::statements::Connection;
use crate::cluster::arguments::explain;
use crate::import::rows::to_value;
use crate::import::rows::{Batch, Inserter};
use crate::output::progress::Progress;
use crate::quoting::identifier;

/// Largest number of rows in a transaction. Each can need a statement of its own.
const ROWS_MAX: usize = 5000;
/// Size in bytes of the rows from which a transaction ends.
const SIZE_MAX: usize = 1 << 20;
const USAGE: &str = "use: .import [--csv] [--skip LINES] FILE TABLE";

/// Arguments of the command.
#[derive(Debug, PartialEq, Eq)]
struct Arguments {
    path: PathBuf,
    table: String,
    /// Number of lines at the beginning of the file that are no rows.
    skipped: usize,
}

/// CSV file from which rows are read.
struct Source {
    reader: csv::Reader<File>,
    name: String,
    /// Size of the file in bytes.
    size: u64,
    /// Number of columns of the table.
    columns: usize,
}

/// Rows of a transaction, with their lines in the file.
struct Rows {
    batch: Batch,
    lines: Vec<u64>,
}

impl Arguments {
    fn parse(line: &str) -> Option<Arguments> {
        let (mut skipped, mut names) = (0, Vec::new());
        let mut words = words(line).into_iter().skip(1);
        while let Some(word) = words.next() {
            match word.trim_start_matches('-') {
                "csv" if word.starts_with('-') => {}
                "skip" if word.starts_with('-') => skipped = words.next()?.parse().ok()?,
                _ => names.push(word),
            }
        }
        let [path, table] = <[String; 2]>::try_from(names).ok()?;
        Some(Arguments { path: path.into(), table, skipped })
    }
}

/// Returns the words of a command. One in quotes can have spaces.
fn words(line: &str) -> Vec<String> {
    let (mut words, mut rest) = (Vec::new(), line.trim_start());
    while let Some(first) = rest.chars().next() {
        let (word, behind) = match first {
            '"' | '\'' => rest[1..].split_once(first).unwrap_or((&rest[1..], "")),
            _ => rest.split_once(char::is_whitespace).unwrap_or((rest, "")),
        };
        words.push(word.to_owned());
        rest = behind.trim_start();
    }
    words
}

impl Connection {
    /// Adds the rows of a file to a table, which is created if it does not exist.
    pub async fn import(&mut self, line: &str) -> Result<(), Failure> {
        let arguments = Arguments::parse(line).ok_or_else(|| USAGE.to_owned())?;
        let table = &arguments.table;
        let mut source = Source::open(&arguments.path, arguments.skipped)?;
        let sql = "SELECT name FROM pragma_table_info(?)";
        source.columns = self.texts(sql, &params![table]).await?.len();
        if source.columns == 0 {
            let names = source.header()?;
            source.columns = names.len();
            self.create(table, &names).await?;
        }
        let inserter = Inserter::of_all_columns(table, source.columns);
        let mut progress = Progress::new(&format!("importing {table}"), true);
        let mut refused = 0;
        loop {
            let rows = source.read()?;
            let Some(first) = rows.lines.first() else { break };
            let written = self.write(&inserter, &rows.batch).await;
            let problems = written.map_err(|error| source.explain(*first, error))?;
            refused += problems.len();
            for (row, reason) in problems {
                eprintln!("{}:{}: not imported: {reason}", source.name, rows.lines[row]);
            }
            progress.update(source.reader.position().byte(), source.size);
        }
        match refused {
            0 => Ok(()),
            _ => Err(format!("{refused} rows of {} were not imported. All others were", source.name).into()),
        }
    }

    async fn create(&mut self, table: &str, names: &[String]) -> Result<(), Failure> {
        let columns: Vec<String> = names.iter().map(|name| format!("{} TEXT", identifier(name))).collect();
        let sql = format!("CREATE TABLE {}({})", identifier(table), columns.join(", "));
        match &mut self.transaction {
            Some(open) => open.execute(&sql, params![]).await?,
            None => self.database.execute(&sql, params![]).await?,
        };
        Ok(())
    }

    /// Inserts rows, and commits them unless a transaction is open. Returns those that the table refuses.
    async fn write(&mut self, inserter: &Inserter, rows: &Batch) -> Result<Vec<(usize, String)>, Failure> {
        match &mut self.transaction {
            Some(open) => inserter.insert_accepted(open, rows).await,
            None => {
                let insert = |mut own| async move { inserter.insert_accepted(&mut own, rows).await };
                self.database.transaction(insert).await
            }
        }
    }
}

impl Source {
    fn open(path: &Path, skipped: usize) -> Result<Source, Failure> {
        let name = path.display().to_string();
        let file = File::open(path).map_err(|error| format!("{name}: {error}"))?;
        let size = file.metadata().map_or(0, |file| file.len());
        let reader = csv::ReaderBuilder::new().has_headers(false).flexible(true).from_reader(file);
        let mut source = Source { reader, name, size, columns: 0 };
        for _ in 0..skipped {
            source.next(&mut ByteRecord::new())?;
        }
        Ok(source)
    }

    fn next(&mut self, record: &mut ByteRecord) -> Result<bool, Failure> {
        Ok(self.reader.read_byte_record(record).map_err(|error| format!("{}: {error}", self.name))?)
    }

    /// Reads the names of the columns. Those that occur twice get their position, as in sqlite3.
    fn header(&mut self) -> Result<Vec<String>, Failure> {
        let mut record = ByteRecord::new();
        if !self.next(&mut record)? {
            return Err(format!("{} is empty, so the new table would have no columns", self.name).into());
        }
        let names: Vec<_> = record.iter().map(|name| String::from_utf8_lossy(name).into_owned()).collect();
        let is_single =
            |name: &String| names.iter().filter(|one| one.eq_ignore_ascii_case(name)).count() == 1;
        let unique = names.iter().enumerate().map(|(index, name)| match is_single(name) {
            true if !name.is_empty() => name.clone(),
            _ => format!("{name}_{}", index + 1),
        });
        Ok(unique.collect())
    }

    /// Reads the rows of the next transaction, or none at the end.
    fn read(&mut self) -> Result<Rows, Failure> {
        let mut rows = Rows { batch: Batch::default(), lines: Vec::new() };
        let mut record = ByteRecord::new();
        while rows.batch.count < ROWS_MAX && rows.batch.size < SIZE_MAX && self.next(&mut record)? {
            let (line, found) = (record.position().map_or(0, csv::Position::line), record.len());
            if found != self.columns {
                let reaction =
                    if found < self.columns { "the others are NULL" } else { "the last are ignored" };
                eprintln!("{}:{line}: {found} values for {} columns: {reaction}", self.name, self.columns);
            }
            let values =
                (0..self.columns).map(|column| record.get(column).map_or(ValueRef::Null, ValueRef::Text));
            rows.batch.push(values.map(to_value));
            rows.lines.push(line);
        }
        Ok(rows)
    }

    /// Describes an error after which the import ends. `first` is the line from which rows are missing.
    fn explain(&self, first: u64, failure: Failure) -> Failure {
        let Failure::Client(error) = failure else { return failure };
        let (name, reason) = (&self.name, explain(&error));
        let state = match error {
            Error::Unknown(_) => format!("Some rows from line {first} on may be imported: look at the data"),
            _ => format!("The rows from line {first} on are missing"),
        };
        Failure::Text(format!("{name}: {reason}. {state}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_those_of_sqlite3() {
        let parsed = |line| Arguments::parse(line).map(|found| (found.path, found.table, found.skipped));
        let expected = |skipped| Some(("a b.csv".into(), "t".into(), skipped));
        assert_eq!(parsed(".import 'a b.csv' t"), expected(0));
        assert_eq!(parsed(".import --csv --skip 2 \"a b.csv\" t"), expected(2));
        for wrong in [".import a.csv", ".import a b c", ".import --skip x a b", ".import a b --skip"] {
            assert_eq!(parsed(wrong), None, "{wrong}");
        }
    }
}
