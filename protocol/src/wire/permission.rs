//! Decision about what a client may ask and see. Whatever is not named here needs the greatest rights, so a
//! new request, table or column is never open by mistake.

use super::failure::NOT_PERMITTED;
use super::pages::{Operation, PageRequest};
use super::reads::ReadRequest;
use super::request::{Request, STATUS_TABLES, status_table};
use super::rights::{Right, Rights};

/// Rights that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need<'a> {
    /// This right to any database. The request is about none, or about the one that OPEN has checked.
    Somewhere(Right),
    /// This right to the database with this name.
    On(Right, &'a [u8]),
    /// This right without a limit to databases.
    Everywhere(Right),
}

/// Returns what a request needs. Whether its SQL writes is a question for the database connection.
fn need(request: &Request) -> Need<'_> {
    match request {
        Request::Cluster { format } => match status_table(*format).map(|n| part_of(STATUS_TABLES[n])) {
            Some(TablePart::Nothing) => Need::Everywhere(Right::Dump),
            // Clients learn from the failure for an unknown format that the node lacks an extension.
            _ => Need::Somewhere(Right::Dump),
        },
        // PATIENCE and AGE have no response, so they must never be refused.
        Request::Leader
        | Request::Client { .. }
        | Request::Members
        | Request::Interrupt { .. }
        | Request::Options { .. }
        | Request::Patience { .. }
        | Request::Reads(ReadRequest::Age(_)) => Need::Somewhere(Right::Dump),
        Request::Describe { .. } | Request::Reads(ReadRequest::Index { .. }) => Need::Everywhere(Right::Dump),
        Request::Dump { name }
        | Request::Changes { name, .. }
        | Request::ChangesWith { name, .. }
        | Request::Digest { name, .. }
        | Request::BackupStored { name, .. }
        | Request::Reads(ReadRequest::Local { name, .. }) => Need::On(Right::Dump, name),
        Request::Open { name, .. } => Need::On(Right::ReadOnly, name),
        Request::Keep(keep) => Need::On(Right::ReadOnly, &keep.name),
        Request::Prepare { .. }
        | Request::Exec(_)
        | Request::Query(_)
        | Request::Finalize { .. }
        | Request::ExecSql(_)
        | Request::Batch(_)
        | Request::QuerySql(_) => Need::Somewhere(Right::ReadOnly),
        // A ticket names no database. The search for it checks the one that it finds.
        Request::Outcome(_) => Need::Somewhere(Right::ReadWrite),
        Request::Pages(PageRequest { name, operation, .. }) => match operation {
            Operation::Version { .. }
            | Operation::Watch { .. }
            | Operation::Read { .. }
            | Operation::Unlock => Need::On(Right::ReadOnly, name),
            _ => Need::On(Right::WritePages, name),
        },
        _ => Need::Everywhere(Right::Admin),
    }
}

impl Need<'_> {
    fn is_met(self, rights: &Rights) -> bool {
        match self {
            Need::Somewhere(right) => rights.greatest() >= Some(right),
            Need::On(right, database) => rights.on(database) >= Some(right),
            Need::Everywhere(right) => rights.everywhere() >= Some(right),
        }
    }

    /// Returns the text of [`NOT_PERMITTED`], followed by the right that is needed.
    pub fn refusal(self) -> String {
        let (right, place) = match self {
            Need::Somewhere(right) | Need::Everywhere(right @ Right::Admin) => (right, String::new()),
            Need::On(right, name) => {
                (right, format!(" for the database {}", String::from_utf8_lossy(name).escape_debug()))
            }
            Need::Everywhere(right) => (right, " without a limit to databases".into()),
        };
        format!("{}: it needs the right {}{place}", NOT_PERMITTED.text, right.name())
    }
}

/// Returns the text of the refusal if a client with these rights may not send this request.
pub fn refusal(rights: &Rights, request: &Request) -> Option<String> {
    let need = need(request);
    if need.is_met(rights) {
        return None;
    }
    // Clients of 0.1.0 compare the whole text of these refusals, and go another way or name the right.
    let is_compared = match request {
        Request::Open { name, .. } | Request::Pages(PageRequest { name, .. }) => rights.on(name).is_some(),
        Request::Outcome(_) => true,
        _ => false,
    };
    Some(if is_compared { NOT_PERMITTED.text.into() } else { need.refusal() })
}

/// Part of a table about the node that a client sees if all its rights are limited to databases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TablePart {
    /// The whole table.
    All,
    /// These columns. The others are NULL.
    Columns(&'static [&'static str]),
    /// The rows in which this column has one of its databases.
    RowsBy(&'static str),
    /// Nothing: the table is refused.
    Nothing,
}

/// Columns of `dqlite_status` by which clients find the leader, and backups their place in the log. The texts
/// of other columns can name databases.
const POSITION_COLUMNS: &[&str] = &[
    "id",
    "id_text",
    "address",
    "role",
    "state",
    "term",
    "leader_id",
    "leader_id_text",
    "leader_address",
    "last_index",
    "stored_index",
    "commit_index",
    "applied_index",
    "snapshot_index",
    "uptime_ms",
    "version",
    "sqlite_version",
    "cluster_id",
    "cluster_id_state",
];

/// Returns the part of the table with this name.
pub fn part_of(table: &str) -> TablePart {
    match table {
        "dqlite_servers" => TablePart::All,
        "dqlite_status" => TablePart::Columns(POSITION_COLUMNS),
        "dqlite_databases" => TablePart::RowsBy("name"),
        "dqlite_blockers" | "dqlite_connections" | "dqlite_statements" | "dqlite_digests"
        | "dqlite_totals" => TablePart::RowsBy("database"),
        _ => TablePart::Nothing,
    }
}
