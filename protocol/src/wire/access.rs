//! Rights of a client to all databases. [`super::rights`] has the general form. Without certificates every
//! client has all rights, as in C.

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
}
