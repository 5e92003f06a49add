//! Opens and manages the network connections of nodes and clients, with or without TLS.
//!
//! The protocol messages themselves are encoded in [`crate::wire`]. This module moves their bytes.
//!
//! | module | job |
//! |---|---|
//! | [`addr`] | parses numeric addresses |
//! | [`resolver`] | looks up host names in the background, and caches the results |
//! | [`connect`] | opens a connection, with TCP or with a callback that the library's user supplies |
//! | [`stream`] | reads and writes a TCP, Unix or TLS socket |
//! | [`framed`] | splits the received bytes into protocol frames |
//! | [`caller`] | a minimal client, with which a node sends requests to other servers |
//! | [`tls`] | loads and checks certificates, and performs TLS handshakes |
//! | `encrypted` | a TLS connection after its handshake |
//! | [`handshakes`] | limits the number of unfinished TLS handshakes |
//! | [`grants`] | maps the names in client certificates to access rights |
//! | [`text`] | converts certificate files and server lists to UTF-8, in case they were saved on Windows |
//!
//! Without the Cargo feature `tls`, a stub that refuses to load certificates replaces [`tls`].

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
