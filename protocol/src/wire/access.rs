//! Defines [`Access`], the four levels of access that a TLS client can have to all databases of a cluster.
//!
//! Not every client should be able to change data or membership. A backup job, for example, only needs to
//! copy databases. So an operator grants a level to the DNS name in a client's certificate: `dump` (copy
//! databases), `read-only`, `read-write` or `admin`. To grant access to only some databases, use
//! [`super::rights`] instead.
//!
//! Without TLS, every client has all rights, as in [C dqlite] (Canonical's original implementation).
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

/// A level of access to all databases, which a node grants to a DNS name in a client's certificate. Each
/// level includes the levels before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// The client may copy databases, as a backup does, and may list the servers of the cluster.
    Dump = 0,
    /// The client may also read databases with SQL.
    ReadOnly = 1,
    /// The client may also write to databases with SQL.
    ReadWrite = 2,
    /// The client may do everything, including changing the cluster's membership and acting as one of its
    /// servers.
    Admin = 3,
}

impl Access {
    /// All levels, from the lowest to the highest.
    pub const ALL: [Access; 4] = [Access::Dump, Access::ReadOnly, Access::ReadWrite, Access::Admin];

    /// Returns the name that users write: `dump`, `read-only`, `read-write` or `admin`.
    pub fn name(self) -> &'static str {
        match self {
            Access::Dump => "dump",
            Access::ReadOnly => "read-only",
            Access::ReadWrite => "read-write",
            Access::Admin => "admin",
        }
    }

    /// Returns the level with this name, or `None` if the name is unknown.
    pub fn from_name(name: &str) -> Option<Access> {
        Access::ALL.into_iter().find(|access| access.name() == name)
    }
}
