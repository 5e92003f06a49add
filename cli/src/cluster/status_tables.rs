//! Fetches the status tables of servers, prints them, and extracts diagnoses from them for `dqlite status`.
//!
//! Each server describes its own state in read-only SQL tables, such as `dqlite_status` (one row about the
//! server) and `dqlite_connections` (one row for each client). A server answers queries for these tables by
//! itself, so they are available even while the cluster has no leader.
//!
//! [`collect`] fetches one table from several servers in parallel. It returns a separate result for each
//! server: either the rows, or an error, for example if the server does not respond or is too old to have
//! that table. So one failed server does not hide the rows of the other servers. [`print()`] prints these
//! results as they are, for `dqlite status --table`. Most other functions turn particular columns into
//! messages for the normal output of `dqlite status`, for example about damaged files.

use std::collections::HashMap;

use dqlite::{Client, Row, Value};
use serde::{Serialize, Serializer};

use crate::cluster::arguments::explain_read;
use crate::cluster::survey::NoAnswer;
use crate::output::table::aligned;
use crate::output::{CommandOutcome, print_json, printable};

/// The status tables, as `--table` names them. Their SQL names have the prefix `dqlite_`.
pub const TABLES: [&str; 10] = [
    "status",
    "servers",
    "connections",
    "databases",
    "digests",
    "statements",
    "latency",
    "events",
    "blockers",
    "totals",
];

/// Maximum number of servers that are queried at the same time.
const ASKED_AT_ONCE: usize = 16;

/// One status table of one server.
pub struct FetchedTable {
    /// Address of the server.
    pub address: String,
    /// The rows of the table, or the reason why the server has not sent them.
    pub rows: Result<Vec<Row>, NoAnswer>,
}

/// One server's explanation of why the cluster has no leader.
#[derive(Serialize)]
pub struct NoLeaderExplanation {
    /// Address of the server.
    pub address: String,
    /// The explanation, as complete sentences.
    pub text: String,
}

/// Fetches `table`, which is one of [`TABLES`], from each of the servers. The reports are in the order of
/// `addresses`.
pub async fn collect(client: &Client, addresses: Vec<String>, table: &str) -> Vec<FetchedTable> {
    let mut reports = Vec::new();
    for some in addresses.chunks(ASKED_AT_ONCE) {
        let ask = |address: &String| {
            let client = client.clone();
            let address = address.clone();
            let table = format!("dqlite_{table}");
            tokio::spawn(async move { client.status_of(&address, &table).await })
        };
        for (address, asked) in some.iter().zip(some.iter().map(ask).collect::<Vec<_>>()) {
            let rows = match asked.await {
                Ok(Ok(rows)) => Ok(rows),
                Ok(Err(dqlite::Error::Sql(_))) => Err(NoAnswer("its release has no such table".into())),
                Ok(Err(error)) => Err(NoAnswer(explain_read(&error))),
                Err(error) => Err(NoAnswer(format!("internal error: {error}"))),
            };
            reports.push(FetchedTable { address: address.clone(), rows });
        }
    }
    reports
}

fn cells(row: &Row) -> impl Iterator<Item = (String, Value)> {
    let value = |column| row.get(column).unwrap_or(Value::Null);
    row.columns().enumerate().map(move |(column, name)| (name.into_owned(), value(column)))
}

/// Returns the column names and values of a row as text for people. Leaves out the `id_text` columns, which
/// only repeat ids for scripts.
fn shown_cells(row: &Row) -> impl Iterator<Item = (String, String)> {
    let cells = cells(row).filter(|(name, _)| !name.ends_with("id_text"));
    cells.map(|(name, value)| (printable(&name), shown(&value)))
}

fn shown(value: &Value) -> String {
    match value {
        // A negative value is a server id above `i64::MAX`, because no other column can exceed the range of
        // SQLite's integers.
        Value::Integer(number) => number.cast_unsigned().to_string(),
        Value::Text(text) => printable(text),
        _ => "-".into(),
    }
}

/// Prints the tables as text or as JSON. Returns [`CommandOutcome::Bad`] if any server has not sent its
/// table.
pub fn print(reports: &[FetchedTable], is_json: bool) -> CommandOutcome {
    match is_json {
        true => print_json(&reports.iter().map(json).collect::<Vec<_>>()),
        false => print!("{}", text(reports)),
    }
    if reports.iter().all(|report| report.rows.is_ok()) { CommandOutcome::Good } else { CommandOutcome::Bad }
}

/// Returns the text in `column` of each server's `dqlite_status` table, by server address.
pub fn texts_of(reports: &[FetchedTable], column: &str) -> HashMap<String, String> {
    let text = |report: &FetchedTable| Some((report.address.clone(), text_of(report, column)?));
    reports.iter().filter_map(text).collect()
}

/// Returns the text in `column` of a `dqlite_status` table. Returns `None` if the value is NULL, the server's
/// release lacks the column, or the server has not responded.
pub fn text_of(report: &FetchedTable, column: &str) -> Option<String> {
    report.rows.as_ref().ok()?.first()?.get(column).ok()
}

/// Returns whether the number in `column` of a `dqlite_status` table is not zero. Returns `None` in the same
/// cases as [`text_of`].
pub fn is_set(report: &FetchedTable, column: &str) -> Option<bool> {
    report.rows.as_ref().ok()?.first()?.get::<i64>(column).ok().map(|number| number != 0)
}

/// Returns whether a `dqlite_status` table says that the server's disk is full.
pub fn has_full_disk(report: &FetchedTable) -> bool {
    is_set(report, "disk_full").unwrap_or(false)
}

/// Returns a problem for each server that has set aside committed log entries because a later leader lacked
/// them. `reports` are the `dqlite_status` tables.
pub fn lost_commits(reports: &[FetchedTable]) -> Vec<String> {
    let problem = |report: &FetchedTable| {
        let directories = text_of(report, "lost_commits")?;
        Some(format!(
            "Acknowledged writes may be lost: {} had committed entries that a leader lacked, and keeps them \
             in {directories}. To read them and end this alarm, move the named directories out of the node's \
             data directory, and see \"Lost commits\" in recovery.md.",
            report.address
        ))
    };
    reports.iter().filter_map(problem).collect()
}

/// Returns the problems and the warnings about damaged files in the servers' data directories. Damage is only
/// a warning once the server has replaced the files. `reports` are the `dqlite_status` tables.
pub fn damaged_files(reports: &[FetchedTable]) -> (Vec<String>, Vec<String>) {
    let mut problems = Vec::new();
    let mut warnings = Vec::new();
    for report in reports {
        let Some(damage) = text_of(report, "last_damage") else { continue };
        // Releases without the column `unreplaced_files` say only in the text whether the file was replaced.
        let is_open = is_set(report, "unreplaced_files").unwrap_or_else(|| !damage.starts_with("replaced: "));
        let text = format!("{} has found damage, so check its disk. The file is {damage}.", report.address);
        if is_open { problems.push(text) } else { warnings.push(text) }
    }
    (problems, warnings)
}

/// Returns a problem for each server whose certificate, key or rights file was changed to something that the
/// server cannot use. `reports` are the `dqlite_status` tables.
pub fn unusable_files(reports: &[FetchedTable]) -> Vec<String> {
    let problem = |report: &FetchedTable| {
        let reason = text_of(report, "unusable_file")?;
        Some(format!(
            "{} cannot load a changed certificate, key or rights file, and keeps using the old content of \
             that file. Correct the file, or the node's next start will fail: {reason}",
            report.address
        ))
    };
    reports.iter().filter_map(problem).collect()
}

/// Returns a warning if the servers have loaded different SQLite extensions. This is not counted as a
/// problem, because a rolling restart that adds an extension passes through this state. `reports` are the
/// `dqlite_status` tables.
pub fn different_extensions(reports: &[FetchedTable]) -> Option<String> {
    let names = |report: &FetchedTable| text_of(report, "extensions");
    let known: Vec<_> = reports.iter().filter_map(|report| Some((&report.address, names(report)?))).collect();
    let (_, first) = known.first()?;
    known.iter().any(|(_, names)| names != first).then(|| {
        let each = known.iter().map(|(address, names)| {
            format!("{address} has {}", if names.is_empty() { "none" } else { names })
        });
        let each = each.collect::<Vec<_>>().join("; ");
        format!("The servers have different SQLite extensions, so SQL may fail with another leader: {each}")
    })
}

/// Returns the numbers in `column` of the `dqlite_servers` tables in `reports`, by server id.
pub fn numbers_by_id(reports: &[FetchedTable], column: &str) -> HashMap<u64, u64> {
    let entry = |row: &Row| {
        let [id, number] = ["id", column].map(|name| row.get::<i64>(name).ok().map(i64::cast_unsigned));
        Some((id?, number?))
    };
    reports.iter().filter_map(|report| report.rows.as_ref().ok()).flatten().filter_map(entry).collect()
}

/// Returns what each server says about the missing leader, such as whom it has asked for votes and what they
/// replied. `reports` are the `dqlite_status` tables.
pub fn explanations(reports: &[FetchedTable]) -> Vec<NoLeaderExplanation> {
    let explain = |report: &FetchedTable| {
        let sentences =
            ["belief", "asked", "answers", "heard", "waits_for"].map(|name| text_of(report, name));
        let text = sentences.into_iter().flatten().collect::<Vec<_>>().join(" ");
        (!text.is_empty()).then(|| NoLeaderExplanation { address: report.address.clone(), text })
    };
    reports.iter().filter_map(explain).collect()
}

/// Formats the tables as text. A table with a single row is printed with one line for each column.
fn text(reports: &[FetchedTable]) -> String {
    let one = |FetchedTable { address, rows }: &FetchedTable| {
        let address = printable(address);
        let rows = match rows {
            Ok(rows) => rows,
            Err(NoAnswer(reason)) => return format!("{address} does not answer: {}\n", printable(reason)),
        };
        let lines = match &rows[..] {
            [] => return format!("{address}: nothing\n"),
            [row] => aligned(shown_cells(row).map(|(name, value)| vec![format!("  {name}"), value])),
            [first, ..] => {
                let heading = shown_cells(first).map(|(name, _)| name.to_uppercase()).collect();
                let rows = rows.iter().map(|row| shown_cells(row).map(|(_, value)| value).collect());
                let lines = aligned([heading].into_iter().chain(rows));
                lines.lines().map(|line| format!("  {line}\n")).collect()
            }
        };
        format!("{address}\n{lines}")
    };
    reports.iter().map(one).collect::<Vec<_>>().join("\n")
}

#[derive(Serialize)]
struct ReportJson<'a> {
    address: &'a str,
    error: Option<&'a String>,
    rows: Option<Vec<TableRowJson<'a>>>,
}

/// Serializes a row as a JSON object, with the columns in the order in which the server has sent them.
struct TableRowJson<'a>(&'a Row);

impl Serialize for TableRowJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let value = |value| match value {
            Value::Integer(number) => number.cast_unsigned().into(),
            Value::Text(text) => text.into(),
            _ => serde_json::Value::Null,
        };
        serializer.collect_map(cells(self.0).map(|(name, cell)| (name, value(cell))))
    }
}

fn json(FetchedTable { address, rows }: &FetchedTable) -> ReportJson<'_> {
    let error = rows.as_ref().err().map(|NoAnswer(reason)| reason);
    ReportJson {
        address,
        error,
        rows: rows.as_ref().ok().map(|rows| rows.iter().map(TableRowJson).collect()),
    }
}
