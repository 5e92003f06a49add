//! Sockets of a node: listening, and connections between servers. This module knows neither consensus nor
//! SQL.

pub mod advertised;
pub mod client_socket;
pub mod difference;
pub mod http;
pub mod listen;
mod outbox;
pub mod peer;
pub mod receive;

pub use dqlite_protocol::net::*;
