//! Client of a cluster. Finds the leader, sends SQL to it, and finds the next one if it changes. Programs use
//! it through the crate `dqlite`, which exports the public API. The rest changes without notice.
//!
//! A folder imports only from those below it:
//!
//! ```text
//! api         Client, Database, Transaction, Connection, the C client: thin users of `execution`
//! execution   the one path of a statement: run it, retry it, settle a lost commit
//! routing     which server gets it: leader, follower reads, pool
//! transport   connection to one server, on the async runtime of the caller
//! rules       framing, backoff, silence and outcomes, without input and output
//! values      values, rows, errors, SQL text
//! ```
//!
//! `pages` is the client for programs with their own SQLite. It stands beside `execution`, and has blocking
//! sockets of its own.

#![forbid(unsafe_code)]

mod api;
pub mod blocking;
mod config;
mod execution;
#[doc(hidden)]
pub mod link_file;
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

// For the node, the C API and the program.
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub use api::page_copy;
#[doc(hidden)]
pub use {
    api::c_session,
    routing::{census, server_list},
    rules::certificate,
    transport::WaitingStream,
    values::{Cell, sql},
};
