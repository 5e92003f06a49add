//! Connections: addresses, host names, dialing, TLS, and the division of byte streams into frames.

pub mod addr;
pub mod caller;
pub mod connect;
#[cfg(feature = "tls")]
mod encrypted;
pub mod framed;
pub mod grants;
pub mod handshakes;
pub mod resolver;
pub mod stream;
pub mod text;
#[cfg(feature = "tls")]
pub mod tls;
#[cfg(not(feature = "tls"))]
#[path = "no_tls.rs"]
pub mod tls;
