//! Replicated SQLite inside your program. A transaction is acknowledged only when a majority of the servers
//! has it on disk. If one of them fails, no data is lost, and the others continue.
//!
//! ```no_run
//! # #[cfg(feature = "node")]
//! # async fn example(name: &str) -> Result<(), Box<dyn std::error::Error>> {
//! use dqlite::{Node, params};
//!
//! let servers = ["10.0.0.1:9001", "10.0.0.2:9001", "10.0.0.3:9001"];
//! let node = Node::builder("/var/lib/myapp", servers[0]).cluster(servers).start().await?;
//! let db = node.database("app");
//! db.execute("INSERT INTO visits(at, who) VALUES (datetime(), ?)", params![name]).await?;
//! let visits: Vec<(String, String)> = db.query_as("SELECT at, who FROM visits", params![]).await?;
//! node.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! | begin with | for |
//! |---|---|
//! | `Node` | a server of a cluster, which runs inside this program |
//! | [`Database`] | SQL, from a node or a client: statements, rows as Rust types, transactions |
//! | [`Client`] | the databases of a cluster, from a program without a server |
//! | [`blocking`] | programs without an async runtime |
//!
//! The feature `client` has everything except `Node`, and needs no SQLite. The feature `node` adds it. Both
//! are on by default. The features `chrono`, `jiff`, `time`, `uuid` and `serde_json` make the types of these
//! crates parameters and values of rows.
//!
//! The crate also builds a drop-in replacement for Canonical's `libdqlite.so.0`, with the same C API, client
//! protocol and data directory. Programs in C, Go, Python and Rust can share one cluster.

#![deny(unsafe_code)]

#[cfg(feature = "node")]
#[macro_use]
mod planted;

#[cfg(feature = "node")]
mod config;
#[cfg(feature = "node")]
mod db;
#[cfg(feature = "node")]
#[allow(unsafe_code)]
mod ffi;
#[cfg(feature = "node")]
mod histogram;
#[cfg(feature = "node")]
mod lock_order;
#[cfg(feature = "node")]
mod member;
#[cfg(feature = "node")]
mod memory_budget;
#[cfg(feature = "node")]
mod net;
#[cfg(feature = "node")]
mod node;
#[cfg(feature = "node")]
mod raft;
#[cfg(feature = "node")]
#[allow(unsafe_code)]
mod sqlite;
#[cfg(feature = "node")]
mod store;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod tooling;
#[cfg(feature = "node")]
mod trace;
#[cfg(feature = "node")]
#[allow(unsafe_code)]
mod vfs;
#[cfg(feature = "node")]
mod wire;

#[cfg(feature = "client")]
use dqlite_client as client;
#[cfg(feature = "node")]
use dqlite_protocol::{cluster_id, codec, digest, host, sql_tokens, terminal, wal_index};

#[cfg(feature = "serde_json")]
pub use client::Json;
#[cfg(feature = "client")]
pub use client::{
    Batch, BatchError, BatchResult, Cause, Change, Changes, Client, ClientBuilder, ColumnIndex, Connection,
    Database, Dialer, Dump, DumpPiece, Error, Executed, MemoryStore, Metadata, MigrationError, NamedParams,
    Params, Position, ReadMode, Role, Row, RowStream, Server, ServerStore, ServerView, SqlError, ToValue,
    Transaction, Transport, Value, Watch, YamlStore,
};
#[cfg(feature = "client")]
pub use client::{blocking, named_params, params};
#[cfg(feature = "node")]
pub use member::app::{Event, Events, Node, NodeBuilder, NodeError};
#[cfg(feature = "node")]
pub use node::{Access, Rights};

/// Modules of the library, for the tests and measurements of this repository only.
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod internals {
    /// Opens private modules: their public items become accessible.
    macro_rules! open {
        ($($module:ident)*) => {
            $(pub mod $module { pub use crate::$module::*; })*
        };
    }

    pub use crate::client::pages;

    open!(cluster_id config db member node raft sqlite store vfs wire);
}
