//! Implements `dqlite status --table`, which prints one status table of every server, with all its columns.

use anyhow::Result;
use dqlite::{Client, Error, Row, Value};
use serde::{Serialize, Serializer};

use super::snapshot::addresses_to_ask;
use crate::cluster::arguments::{ClusterArguments, explain_read};
use crate::cluster::survey::SurveyedMember;
use crate::cluster::tables::ask_each;
use crate::output::table::aligned;
use crate::output::{CommandOutcome, print_json, printable};

/// The status tables, as `--table` names them. Their SQL names have the prefix `dqlite_`.
pub const TABLES: [&str; 11] = [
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
    "backups",
];

/// One status table of one server.
struct FetchedTable {
    address: String,
    /// The rows of the table, or the reason why the server has not sent them.
    rows: Result<Vec<Row>, String>,
}

/// Prints `table`, which is one of [`TABLES`]. The outcome is bad if any server has not sent its table, or if
/// the servers belong to several clusters.
pub async fn print(cluster: &ClusterArguments, table: &str, is_json: bool) -> Result<CommandOutcome> {
    let client = cluster.client()?;
    let survey = cluster.survey(&client).await?;
    let answering = addresses_to_ask(&survey, |member| member.answer.is_ok());
    let ask = |client, address| fetch(client, address, format!("dqlite_{table}"));
    let mut tables = ask_each(&cluster.with_short_timeout(&client), &answering, ask).await;
    // A server that has not answered the survey is not asked again, because that would take another timeout.
    for (position, SurveyedMember { server, answer, .. }) in survey.members.iter().enumerate() {
        if let Err(reason) = answer {
            let rows = Err(reason.to_string());
            tables.insert(position, FetchedTable { address: server.address.clone(), rows });
        }
    }
    let split = survey.split();
    match &split {
        Some(split) if is_json => eprintln!("{}", printable(split)),
        Some(split) => println!("{}\n", printable(split)),
        None => {}
    }
    match is_json {
        true => print_json(&tables.iter().map(json).collect::<Vec<_>>()),
        false => print!("{}", text(&tables)),
    }
    let is_complete = split.is_none() && tables.iter().all(|table| table.rows.is_ok());
    Ok(if is_complete { CommandOutcome::Good } else { CommandOutcome::Bad })
}

async fn fetch(client: Client, address: String, table: String) -> FetchedTable {
    let rows = client.status_of(&address, &table).await.map_err(|error| match error {
        Error::Sql(_) => "its release has no such table".into(),
        error => explain_read(&error),
    });
    FetchedTable { address, rows }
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

/// Formats the tables as text. A table with a single row is printed with one line for each column.
fn text(reports: &[FetchedTable]) -> String {
    let one = |FetchedTable { address, rows }: &FetchedTable| {
        let address = printable(address);
        let rows = match rows {
            Ok(rows) => rows,
            Err(reason) => return format!("{address} does not answer: {}\n", printable(reason)),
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
    ReportJson {
        address,
        error: rows.as_ref().err(),
        rows: rows.as_ref().ok().map(|rows| rows.iter().map(TableRowJson).collect()),
    }
}
