//! Content of a database for backups and caches: a copy, and the changes after it.

pub(crate) mod changes;
pub(crate) mod dump;
