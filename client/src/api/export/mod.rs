//! Exports the content of a database from a running cluster, for backups and caches.
//!
//! An export has two steps. `dump` downloads the whole database as an SQLite file, together with its position
//! in the Raft log. `changes` then streams the pages that each later transaction has written. Applying these
//! pages in order keeps the exported file up to date without downloading the database again.

pub(crate) mod changes;
pub(crate) mod dump;
