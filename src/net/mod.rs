//! Provides the network layer of a node: its listening sockets, and its connections to clients and to other
//! servers.
//!
//! This layer moves bytes and messages, and contains no Raft or SQL logic. As in Canonical's original C
//! implementation, a connection between two servers carries Raft messages in one direction only. So each
//! server opens its own connection to each peer, and responses travel on a different connection than their
//! requests.
//!
//! | module | job |
//! |---|---|
//! | [`listen`] | binds the listening socket and accepts connections |
//! | [`peer`], `outbox` | connect to other servers, and queue and send Raft messages to them |
//! | [`reconnect`] | decides how soon a server that has closed its connection is dialled again |
//! | [`receive`] | reads Raft messages from a connection that another server has opened |
//! | [`difference`] | carries a snapshot transfer that sends only the pages that a follower lacks |
//! | [`client_socket`] | wraps a client's socket so that it can be busy-polled |
//! | [`advertised`] | validates and resolves server addresses that may contain host names |
//! | [`http`] | serves metrics and health checks |
//!
//! The module also re-exports `dqlite_protocol::net`, which has the parts that nodes share with clients:
//! addresses, name resolution, dialing, TLS and framing.

pub mod advertised;
pub mod client_socket;
pub mod difference;
pub mod http;
pub mod listen;
mod outbox;
pub mod peer;
pub mod receive;
pub mod reconnect;

pub use dqlite_protocol::net::*;
