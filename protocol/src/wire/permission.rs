//! Decides which access right each client request needs, and which parts of the status tables (the SQL tables
//! that describe a node) a client may see.
//!
//! With TLS, a client's certificate determines its rights, which may be limited to some databases. The node
//! calls [`refusal`] for every request before it dispatches the request, so the rules are all in one place. A
//! connection's rights never change while it is open.
//!
//! The rules deny by default. A request that is not listed here needs the right `admin`. A status table or
//! column that is not listed is hidden from clients that are limited to some databases. So a newly added
//! request, table or column is never exposed by mistake.

use super::failure::NOT_PERMITTED;
use super::pages::{Operation, PageRequest};
use super::reads::ReadRequest;
use super::request::{Request, STATUS_TABLES, status_table};
use super::rights::{Right, Rights};

/// The right that a request needs, and the databases for which the client must have that right.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequiredRight<'a> {
    /// The right for at least one database. The request concerns no database, or the database that OPEN has
    /// already checked.
    Somewhere(Right),
    /// The right for the database with this name.
    On(Right, &'a [u8]),
    /// The right for all databases, without a limit to some names.
    Everywhere(Right),
}

/// Returns the right that a request needs. Whether a request's SQL may write is checked later, by the
/// database connection.
fn need(request: &Request) -> RequiredRight<'_> {
    match request {
        Request::Cluster { format } => match status_table(*format).map(|n| part_of(STATUS_TABLES[n])) {
            Some(TablePart::Nothing) => RequiredRight::Everywhere(Right::Dump),
            // An unknown format must not be refused here: clients learn from its failure that the node lacks
            // an extension.
            _ => RequiredRight::Somewhere(Right::Dump),
        },
        // PATIENCE and AGE have no response, so they must never be refused. Every connected client has this
        // lowest right.
        Request::Leader
        | Request::Client { .. }
        | Request::Members
        | Request::Interrupt { .. }
        | Request::Options { .. }
        | Request::Patience { .. }
        | Request::Reads(ReadRequest::Age(_)) => RequiredRight::Somewhere(Right::Dump),
        Request::Describe { .. } | Request::Reads(ReadRequest::Index { .. }) => {
            RequiredRight::Everywhere(Right::Dump)
        }
        Request::Dump { name }
        | Request::Changes { name, .. }
        | Request::Digest { name, .. }
        | Request::BackupStored { name, .. }
        | Request::Reads(ReadRequest::Local { name, .. }) => RequiredRight::On(Right::Dump, name),
        Request::Open { name, .. } => RequiredRight::On(Right::ReadOnly, name),
        Request::Keep(keep) => RequiredRight::On(Right::ReadOnly, &keep.name),
        Request::Prepare { .. }
        | Request::Exec(_)
        | Request::Query(_)
        | Request::Finalize { .. }
        | Request::ExecSql(_)
        | Request::Batch(_)
        | Request::QuerySql(_) => RequiredRight::Somewhere(Right::ReadOnly),
        // OUTCOME names no database. The search for its id checks the rights to the database in which the id
        // is found.
        Request::Outcome(_) => RequiredRight::Somewhere(Right::ReadWrite),
        Request::Pages(PageRequest { name, operation, .. }) => match operation {
            Operation::Version { .. }
            | Operation::Watch { .. }
            | Operation::Read { .. }
            | Operation::Unlock => RequiredRight::On(Right::ReadOnly, name),
            _ => RequiredRight::On(Right::WritePages, name),
        },
        _ => RequiredRight::Everywhere(Right::Admin),
    }
}

impl RequiredRight<'_> {
    fn is_met(self, rights: &Rights) -> bool {
        match self {
            RequiredRight::Somewhere(right) => rights.greatest() >= Some(right),
            RequiredRight::On(right, database) => rights.on(database) >= Some(right),
            RequiredRight::Everywhere(right) => rights.everywhere() >= Some(right),
        }
    }

    /// Returns the text of [`NOT_PERMITTED`], followed by the right that is needed.
    pub fn refusal(self) -> String {
        let (right, place) = match self {
            RequiredRight::Somewhere(right) | RequiredRight::Everywhere(right @ Right::Admin) => {
                (right, String::new())
            }
            RequiredRight::On(right, name) => {
                (right, format!(" for the database {}", String::from_utf8_lossy(name).escape_debug()))
            }
            RequiredRight::Everywhere(right) => (right, " without a limit to databases".into()),
        };
        format!("{}: {}{place}", NOT_PERMITTED.text, needs(right))
    }
}

/// Returns the words with which a refusal names the missing right. The protocol has no field for that right.
fn needs(right: Right) -> String {
    format!("it needs the right {}", right.name())
}

/// Rewrites a text of [`RequiredRight::refusal`] so that it names `right` in place of `read-only`.
pub fn with_needed_right(refusal: &str, right: Right) -> String {
    refusal.replace(&needs(Right::ReadOnly), &needs(right))
}

/// Checks a request against a client's rights. Returns the error text if the request is refused, and `None`
/// if it is allowed.
pub fn refusal(rights: &Rights, request: &Request) -> Option<String> {
    let need = need(request);
    (!need.is_met(rights)).then(|| need.refusal())
}

/// The part of a status table that a client may see if all its rights are limited to some databases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TablePart {
    /// The whole table.
    All,
    /// Only these columns. The other columns are NULL.
    Columns(&'static [&'static str]),
    /// Only the rows in which this column names one of the client's databases.
    RowsBy(&'static str),
    /// Nothing: a query of the table is refused.
    Nothing,
}

/// The columns of `dqlite_status` with which clients find the leader, and backups find their position in the
/// log. Other columns are hidden, because their texts can name databases.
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

/// Returns the part of the status table `table` that a client with limited rights may see.
pub fn part_of(table: &str) -> TablePart {
    match table {
        "dqlite_servers" => TablePart::All,
        "dqlite_status" => TablePart::Columns(POSITION_COLUMNS),
        "dqlite_databases" => TablePart::RowsBy("name"),
        "dqlite_blockers" | "dqlite_connections" | "dqlite_statements" | "dqlite_digests"
        | "dqlite_totals" | "dqlite_backups" => TablePart::RowsBy("database"),
        _ => TablePart::Nothing,
    }
}
