//! Copies the content of an ordinary SQLite file into a database of a running cluster.
//!
//! Two commands do this. `dqlite load` adds the file's tables and rows to a database that other clients keep
//! using. `dqlite restore` atomically replaces the whole content of a database. That command is in the module
//! [`restore`](crate::restore), and uses the submodules here.
//!
//! The data can travel in two ways:
//!
//! * **As pages.** The command uploads the file's raw pages. The copy is exact, and the servers need not
//!   understand the schema. But pages can only replace a whole database, and a leader that runs [C dqlite]
//!   (Canonical's original implementation) does not accept them.
//! * **As SQL.** Where pages are not possible, the command sends CREATE and INSERT statements, which every
//!   release of dqlite understands. SQL can alter data silently, for example by converting the type of a
//!   value. So the command reads everything back and compares it with the file.
//!
//! # Submodules
//!
//! * [`load`] runs `dqlite load`, and [`plan`] records its progress, so that an interrupted load can resume.
//!   [`load_report`] prints its result.
//! * [`existing_tables`] inspects the tables to which a load adds rows, and [`full_text`] rebuilds their
//!   full-text indexes.
//! * [`source`] opens, checks and reads the file. [`schema`] and [`tokens`] analyse its schema.
//! * [`pages`] uploads the file as pages.
//! * [`ddl`] sends the CREATE statements, and [`rows`] sends the INSERT statements.
//! * [`exact_reads`] reads the database back, [`compare`] compares it with the file, and [`fingerprint`]
//!   hashes rows for that comparison.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

pub mod compare;
pub mod ddl;
pub mod exact_reads;
mod existing_tables;
pub mod fingerprint;
pub mod full_text;
pub mod load;
mod load_report;
pub mod pages;
mod plan;
pub mod rows;
pub mod schema;
pub mod source;
pub mod tokens;

pub use pages::{HeaderPage, ImportOptions, may_have_c_server};
