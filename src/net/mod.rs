//! Sockets: listening, connections between servers, and the division of byte streams into frames and
//! messages. This module knows neither consensus nor SQL.

pub mod addr;
#[cfg(feature = "node")]
pub mod advertised;
pub mod caller;
#[cfg(feature = "node")]
pub mod client_socket;
pub mod connect;
#[cfg(feature = "tls")]
mod encrypted;
pub mod framed;
#[cfg(feature = "node")]
pub mod http;
#[cfg(feature = "node")]
pub mod listen;
#[cfg(feature = "node")]
mod outbox;
#[cfg(feature = "node")]
pub mod peer;
#[cfg(feature = "node")]
pub mod receive;
pub mod resolver;
pub mod stream;
pub mod text;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg(all(feature = "node", not(feature = "tls")))]
#[path = "no_tls.rs"]
pub mod tls;
