//! Types and methods that programs call.

pub mod c_session;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod connection;
mod database;
pub(crate) mod export;
mod migration;
#[cfg(target_os = "linux")]
pub mod page_copy;
pub(crate) mod reads;
pub(crate) mod stream;
pub(crate) mod transaction;
pub(crate) mod watch;
