//! Implements `dqlite restore`, which replaces the whole content of a database in a running cluster.
//!
//! The new content comes from an SQLite file, or from a continuous backup. A state of a backup is first
//! rebuilt in a temporary SQLite file, so every restore into a cluster ends with the same step:
//! [`RestoreDestination`] replaces the content atomically, with the methods of the module
//! [`import`](crate::import). `dqlite database` and `dqlite link --move` use that step too.
//!
//! # Submodules
//!
//! Each module uses only those that are listed after it.
//!
//! * [`command`] runs `dqlite restore`, and [`operands`] interprets its source and destination arguments.
//! * [`point_in_time`] and [`all_databases`] restore one or all databases from a backup instead of a file.
//! * [`temporary_file`] restores a temporary file that the command has downloaded or rebuilt from a backup.
//! * [`destination`] replaces the content of one database.

mod all_databases;
mod command;
mod destination;
mod operands;
mod point_in_time;
pub mod temporary_file;

pub use command::run;
pub use destination::{ExistingContent, RestoreDestination, content_of};
