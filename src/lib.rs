//! Embeds a replicated SQLite database in your program.
//!
//! A plain SQLite file is lost or unavailable when its machine fails. With this crate, several instances of
//! your program form a cluster and replicate their databases with the Raft consensus algorithm. A transaction
//! is acknowledged only when a majority of the servers has it on disk. If one of three servers fails, no data
//! is lost, and the other two continue.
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
//! The first start waits until the command `dqlite init` creates the cluster, unless the program asks for
//! that with `NodeBuilder::auto_bootstrap`, or all addresses are loopback addresses.
//!
//! | start with | in order to |
//! |---|---|
//! | `Node` | run one server of a cluster inside this program |
//! | [`Database`] | execute statements and transactions, and read rows as Rust types |
//! | [`Client`] | connect to a cluster from a program that runs no server itself |
//! | [`blocking`] | use the API in a program without an async runtime |
//!
//! The crate also builds a drop-in replacement for Canonical's `libdqlite.so.0`, with the same C API, client
//! protocol and data directory. Programs in C, Go, Python and Rust can share one cluster.
//!
//! # Cargo features
//!
//! The feature `client` provides everything except `Node`, and needs no SQLite. The feature `node` adds
//! `Node`. Both are on by default. The features `chrono`, `jiff`, `time`, `uuid` and `serde_json` let you use
//! the types of those crates as SQL parameters and read them from rows.
//!
//! # Source layout
//!
//! All modules of the server are private. Each may use only the modules in the rows below it.
//!
//! | modules | job |
//! |---|---|
//! | `ffi`, `tooling` | the C API; the items that the `dqlite` command needs |
//! | `member` | nodes that create or join their cluster by themselves, such as `Node` |
//! | `node` | a running server, which connects Raft, storage, databases and sockets |
//! | `net`, `db` | sockets; databases and the execution of SQL |
//! | `wire`, `store`, `vfs` | message formats; the data directory; the VFS that captures changed pages |
//! | `raft`, `sqlite`, `trace` | the Raft state machine; a safe wrapper of SQLite; log output |
//! | `config`, `lock_order`, `histogram`, `memory_budget` | limits; ordered locks; metrics; memory limits |

#![deny(unsafe_code)]

#[cfg(feature = "node")]
#[macro_use]
mod planted;

#[cfg(feature = "node")]
mod config;
#[cfg(feature = "node")]
mod db;
#[cfg(feature = "node")]
mod defaults;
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

/// Exposes the private modules to the tests and benchmarks of this repository. Not a public API.
#[cfg(feature = "internals")]
#[doc(hidden)]
pub mod internals {
    /// Re-exports the public items of each listed private module, in a public module of the same name.
    macro_rules! open {
        ($($module:ident)*) => {
            $(pub mod $module { pub use crate::$module::*; })*
        };
    }

    pub use crate::client::pages;

    open!(cluster_id config db member node raft sqlite store vfs wire);
}
