//! Connects an application to a dqlite cluster, which replicates SQLite databases with Raft.
//!
//! Only the Raft leader accepts writes, and the leader can change at any time. The client hides this from the
//! application: it finds the leader, sends SQL to it, and moves on to the next leader after a failover. A
//! failed call is retried only if the call has certainly committed nothing.
//!
//! Applications use this crate through the crate `dqlite`, which re-exports the public API. Everything that
//! `dqlite` does not re-export may change without notice.
//!
//! # The SQL client
//!
//! The SQL client sends statements, which a server executes. It consists of layers, and each layer imports
//! only from the layers below it:
//!
//! ```text
//! api         defines what applications call: Client, Database, Transaction, Connection
//! execution   runs a statement, retries it, and finds out whether a commit without a response has succeeded
//! routing     chooses the server (the leader, or a follower for reads) and pools the connections
//! transport   talks to one server, on the async runtime of the caller
//! rules       makes the decisions that need no I/O: whether a response has arrived completely, when to
//!             retry, when to look for a new leader, and what to report if a response was lost
//! values      defines values, rows and errors, and classifies SQL text
//! ```
//!
//! `blocking` wraps the SQL client for applications without an async runtime. The client's C API is built on
//! `api::c_session`. `config` has the client's defaults and limits.
//!
//! # The page client
//!
//! A [page client] runs its own SQLite and exchanges database pages, not SQL, with the cluster. This lets an
//! unmodified SQLite application use a cluster.
//!
//! * `pages` fetches, caches and commits the pages. It shares `rules` and the search for the leader with the
//!   SQL client, but has blocking sockets of its own.
//! * `main_file` presents these pages to SQLite as a database file with a write-ahead log.
//! * `link_file` parses the small text files that stand in place of an SQLite file and name a database in a
//!   cluster. `link_target` follows such a file to its database. `link_marker` and `link_report` help
//!   `dqlite run --lock` to notice that a link was replaced or does not work. `local_files` says which
//!   ordinary SQLite files an application under that command may write.
//!
//! [page client]: ../../docs/internals/glossary.md#page-client

#![forbid(unsafe_code)]

mod api;
pub mod blocking;
mod config;
mod execution;
#[doc(hidden)]
pub mod link_file;
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub mod link_marker;
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub mod link_report;
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub mod link_target;
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub mod local_files;
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub mod main_file;
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub mod pages;
mod routing;
mod rules;
mod transport;
mod values;

use dqlite_protocol::{cluster_id, codec, host, net, sql_tokens, wire};

pub use api::client::{Client, ClientBuilder};
pub use api::cluster::{Metadata, ServerView};
pub use api::connection::Connection;
pub use api::export::changes::Changes;
pub use api::export::dump::{Dump, DumpPiece};
pub use api::reads::ReadMode;
pub use api::stream::RowStream;
pub use api::transaction::Transaction;
pub use api::watch::Watch;
pub use routing::Database;
pub use routing::server_list::store::{MemoryStore, ServerStore, YamlStore};
pub use transport::{Dialer, Transport};
#[cfg(feature = "serde_json")]
pub use values::Json;
pub use values::{
    Batch, BatchError, BatchResult, Cause, ColumnIndex, Error, Executed, MigrationError, NamedParams, Params,
    Row, Server, SqlError, ToValue, Value,
};
pub use wire::changes::{Change, Position};
pub use wire::role::Role;

// The items below are not public API. The node, the C API and the `dqlite` command use them.
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub use api::page_copy;
#[doc(hidden)]
pub use {
    api::c_session,
    routing::{cluster_choice, server_list},
    rules::certificate,
    transport::WaitingStream,
    values::{WireCell, sql},
};
