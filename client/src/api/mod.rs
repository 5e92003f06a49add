//! Defines the types and methods through which applications send SQL to a cluster.
//!
//! These modules check the arguments of a call and convert its results. The module `execution` runs the
//! statements and retries them after a failover.
//!
//! | module | purpose |
//! |---|---|
//! | `client` | builds a `Client`, the entry point of the API |
//! | `cluster` | lists, adds and removes servers, and changes their roles |
//! | `promotion` | waits for a new voter for as long as it is loading data |
//! | `database` | runs statements on a `Database`, with a pooled connection for each call |
//! | `transaction` | keeps a `Transaction` open across several calls |
//! | `connection` | provides a `Connection`, which keeps settings and temporary tables between calls |
//! | `stream` | reads a large result row by row |
//! | `reads` | sends reads to followers instead of the leader |
//! | `watch` | waits for the next commit to a database |
//! | `migration` | applies numbered schema migrations |
//! | `export` | downloads a database and the later changes to it, for backups |
//! | `page_copy` | uploads the pages of an SQLite file, for the `dqlite` command |
//! | `c_session` | provides blocking prepare/step calls, on which the C API of the client is built |

pub mod c_session;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod connection;
mod database;
pub(crate) mod export;
mod migration;
#[cfg(target_os = "linux")]
pub mod page_copy;
mod promotion;
pub(crate) mod reads;
pub(crate) mod stream;
pub(crate) mod transaction;
pub(crate) mod watch;
