//! Implements `dqlite link`, which lets an unmodified SQLite application use a database of a cluster.
//!
//! The command writes a *[link file]* at the path where the application expects its SQLite file. A link file
//! is a small text file that names a database and the servers of its cluster. If the application has loaded
//! dqlite's SQLite extension, opening that path connects it to the replicated database.
//!
//! * [`create`] has the command's arguments, and the basic form that only writes a link file.
//! * [`move_in`] implements `--move`, which first copies an existing SQLite file into the cluster.
//!   [`locked_file`] locks that file meanwhile.
//! * [`move_back`] implements `--move-back`, which replaces a link file with an SQLite file that has the
//!   database's content.
//! * [`show`] implements `--show`, which prints what a link file says.
//! * [`parameters`] builds the URI that a link file contains, and [`cluster_id`] adds the cluster's id to it.
//! * [`writing`] writes a link file atomically, and [`access`] preserves the owner and permissions of the
//!   replaced file.
//!
//! [link file]: ../../../docs/internals/glossary.md#link-file

mod access;
mod cluster_id;
pub mod create;
mod locked_file;
mod move_back;
mod move_in;
pub mod parameters;
mod show;
mod writing;
