//! Tables that servers have about themselves, for `dqlite status --table`. Needs no leader.

use std::collections::HashMap;

use dqlite::{Client, Row, Value};

use crate::cluster::arguments::explain_read;
use crate::output::Outcome;
use crate::output::json::Json;
use crate::output::table::aligned;

/// Names of the tables as arguments, without the prefix that they have in SQL.
pub const TABLES: [&str; 8] =
    ["status", "servers", "connections", "databases", "digests", "statements", "latency", "events"];

/// Table of one server, or the reason why it does not send it.
pub struct Report {
    /// Address of the server.
    pub address: String,
    /// Content of the table.
    pub rows: Result<Vec<Row>, String>,
}

/// Asks servers for one of [`TABLES`].
pub async fn collect(client: &Client, addresses: Vec<String>, table: &str) -> Vec<Report> {
    let mut reports = Vec::new();
    for address in addresses {
        let rows = client.status_of(&address, &format!("dqlite_{table}")).await;
        let rows = rows.map_err(|error| match error {
            dqlite::Error::Sql(_) => "its release has no such table".into(),
            error => explain_read(&error),
        });
        reports.push(Report { address, rows });
    }
    reports
}

fn cells(row: &Row) -> impl Iterator<Item = (String, Value)> {
    let value = |column| row.get(column).unwrap_or(Value::Null);
    row.columns().enumerate().map(move |(column, name)| (name.into_owned(), value(column)))
}

fn shown(value: &Value) -> String {
    match value {
        // Only ids can exceed the range of SQLite's integers.
        Value::Integer(number) => number.cast_unsigned().to_string(),
        Value::Text(text) => text.clone(),
        _ => "-".into(),
    }
}

/// Prints the tables. Fails if a server has sent none.
pub fn print(reports: &[Report], is_json: bool) -> Outcome {
    match is_json {
        true => println!("{}", json(reports)),
        false => print!("{}", text(reports)),
    }
    if reports.iter().all(|report| report.rows.is_ok()) { Outcome::Good } else { Outcome::Bad }
}

/// Returns the versions of servers by their addresses, from the tables `status`.
pub fn versions(reports: &[Report]) -> HashMap<String, String> {
    let version = |Report { address, rows }: &Report| {
        Some((address.clone(), rows.as_ref().ok()?.first()?.get("version").ok()?))
    };
    reports.iter().filter_map(version).collect()
}

/// Returns how many entries servers lack, by their ids, from the table `servers` of the leader.
pub fn lags(reports: &[Report]) -> HashMap<u64, u64> {
    let lag = |row: &Row| {
        let [id, lag] = ["id", "lag"].map(|name| row.get::<i64>(name).ok().map(i64::cast_unsigned));
        Some((id?, lag?))
    };
    reports.iter().filter_map(|report| report.rows.as_ref().ok()).flatten().filter_map(lag).collect()
}

/// Returns what servers say about their leader, by the tables `status`, with the addresses of the servers.
pub fn explanations(reports: &[Report]) -> Vec<(String, String)> {
    let explain = |Report { address, rows }: &Report| {
        let row = rows.as_ref().ok()?.first()?;
        let sentences =
            ["belief", "asked", "answers", "heard", "waits_for"].map(|name| row.get::<String>(name));
        let text = sentences.into_iter().flatten().collect::<Vec<_>>().join(" ");
        (!text.is_empty()).then(|| (address.clone(), text))
    };
    reports.iter().filter_map(explain).collect()
}

/// Returns the tables as text. One with a single row has a line for each column.
fn text(reports: &[Report]) -> String {
    let one = |Report { address, rows }: &Report| {
        let rows = match rows {
            Ok(rows) => rows,
            Err(reason) => return format!("{address} does not answer: {reason}\n"),
        };
        let lines = match &rows[..] {
            [] => return format!("{address}: nothing\n"),
            [row] => aligned(cells(row).map(|(name, value)| vec![format!("  {name}"), shown(&value)])),
            [first, ..] => {
                let heading = cells(first).map(|(name, _)| name.to_uppercase()).collect();
                let rows = rows.iter().map(|row| cells(row).map(|(_, value)| shown(&value)).collect());
                let lines = aligned([heading].into_iter().chain(rows));
                lines.lines().map(|line| format!("  {line}\n")).collect()
            }
        };
        format!("{address}\n{lines}")
    };
    reports.iter().map(one).collect::<Vec<_>>().join("\n")
}

/// Returns the tables as JSON.
fn json(reports: &[Report]) -> Json {
    let value = |value| match value {
        Value::Integer(number) => Json::Number(number.cast_unsigned()),
        Value::Text(text) => Json::Text(text),
        _ => Json::Null,
    };
    let row = |row| Json::Row(cells(row).map(|(name, cell)| (name, value(cell))).collect());
    let reports = reports.iter().map(|Report { address, rows }| {
        let error = rows.as_ref().err().cloned();
        let rows = rows.as_ref().ok().map(|rows| Json::List(rows.iter().map(row).collect()));
        Json::Object(vec![
            ("address", address.clone().into()),
            ("error", error.into()),
            ("rows", rows.unwrap_or(Json::Null)),
        ])
    });
    Json::List(reports.collect())
}
