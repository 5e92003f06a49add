//! Rights of a client, and the requests that need them. Without certificates every client has all rights, as
//! in C.

use super::request::Request;

/// Rights of a client, which are bound to a name in its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Copy databases with DUMP and CHANGES, and see the servers of the cluster.
    Dump = 0,
    /// Also read databases with SQL.
    ReadOnly = 1,
    /// Also write to databases.
    ReadWrite = 2,
    /// Everything: also change the cluster, and be one of its servers.
    Admin = 3,
}

impl Access {
    /// All rights, from the least to the greatest.
    pub const ALL: [Access; 4] = [Access::Dump, Access::ReadOnly, Access::ReadWrite, Access::Admin];

    /// Returns the name for users: admin, read-write, read-only or dump.
    pub fn name(self) -> &'static str {
        match self {
            Access::Dump => "dump",
            Access::ReadOnly => "read-only",
            Access::ReadWrite => "read-write",
            Access::Admin => "admin",
        }
    }

    /// Returns the rights with this name, or `None` if it is unknown.
    pub fn from_name(name: &str) -> Option<Access> {
        Access::ALL.into_iter().find(|access| access.name() == name)
    }

    /// Whether a client with these rights may send this request. Whether the SQL in it writes is another
    /// question, which the database connection answers.
    #[doc(hidden)]
    pub fn permits(self, request: &Request) -> bool {
        let required = match request {
            Request::Leader
            | Request::Client { .. }
            | Request::Cluster { .. }
            | Request::Members
            | Request::Describe { .. }
            | Request::Interrupt { .. }
            | Request::Changes { .. }
            | Request::Digest { .. }
            | Request::BackupStored { .. }
            | Request::Options { .. }
            | Request::Patience { .. }
            | Request::Reads(_)
            | Request::Dump { .. } => Access::Dump,
            Request::Outcome(_) => Access::ReadWrite,
            Request::Pages(request) if request.writes() => Access::Admin,
            Request::Open { .. }
            | Request::Pages(_)
            | Request::Prepare { .. }
            | Request::Exec(_)
            | Request::Query(_)
            | Request::Finalize { .. }
            | Request::ExecSql(_)
            | Request::QuerySql(_) => Access::ReadOnly,
            Request::Connect(_)
            | Request::ConnectWithId(..)
            | Request::Add(_)
            | Request::Moves(..)
            | Request::Assign { .. }
            | Request::Remove { .. }
            | Request::Transfer { .. }
            | Request::EndTransaction { .. }
            | Request::Weight { .. } => Access::Admin,
        };
        self >= required
    }
}
