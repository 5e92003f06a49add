//! The VFS, driven as a node drives it, through real SQLite statements.

#![allow(clippy::unwrap_used)] // the tools outside of test functions panic too

mod behaviour;
mod digest;
mod disk_mode;
mod memory;
mod model;
mod readers;
mod revisions;
mod support;
