//! Serves the network socket of a new server while that server waits for its cluster, before its Raft node
//! runs.
//!
//! Servers with empty data directories bootstrap a cluster only after each has confirmed that all others are
//! waiting too, and that all have stored the same first Raft configuration (the *plan*). A waiting server has
//! no running node that could answer, so this module provides a minimal server for dqlite's client protocol.
//!
//! The minimal server refuses every request with [`WAITS_FOR_CLUSTER`], by which another server recognizes a
//! waiting server. The one exception lets other servers fetch the plan. It is a CLUSTER request, which
//! normally asks for the list of servers, with the value [`BOOTSTRAP_STATE_FORMAT`] in its `format` field.
//! The response is encoded as an ordinary list of servers, but its entries mean something else:
//!
//! ```text
//! first entry      this server's address, with a random number in place of the id
//! other entries    the plan, if this server has stored one
//! ```
//!
//! The random number is chosen at each start. A server that polls one of its own addresses recognizes itself
//! by that number.
//!
//! Canonical's original C implementation does not know `BOOTSTRAP_STATE_FORMAT`. It never receives that
//! request, because a server sends it only after it has been refused with [`WAITS_FOR_CLUSTER`].

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::client::{Role, Server};
use crate::net::framed::{ProtocolFrame, ReadBuffer, ReadOutcome};
use crate::net::handshakes::Handshakes;
use crate::net::listen::ListeningSocket;
use crate::net::stream::Stream;
use crate::net::tls::Tls;
use crate::wire::failure::WAITS_FOR_CLUSTER;
use crate::wire::handshake::Protocol;
use crate::wire::request::Request;
use crate::wire::response::{self, ClusterFormat, ServerEntry};

/// The format value of a CLUSTER request that asks for the state of a waiting server: "founding" in ASCII.
pub const BOOTSTRAP_STATE_FORMAT: u64 = u64::from_be_bytes(*b"founding");

/// Limits for incoming connections: how many are served at once, how long each may last, and the size of a
/// request in bytes.
const CONNECTIONS_MAX: usize = 256;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_SIZE_MAX: u64 = 4096;

/// The state that a waiting server reports to other servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitingServer {
    /// A random number that is chosen at each start. A server recognizes its own reply by this number,
    /// whichever address it has polled.
    pub nonce: u64,
    /// The address that the server will have in the cluster's configuration.
    pub address: String,
    /// The plan that the server has stored on disk. Empty if the server is not prepared yet.
    pub plan: Vec<Server>,
}

/// Accepts and serves connections until the future is dropped. `own` supplies this server's current state.
pub async fn serve(
    listener: ListeningSocket,
    tls: Option<Arc<Tls>>,
    own: watch::Receiver<WaitingServer>,
) -> Infallible {
    let mut connections = JoinSet::new();
    let mut handshakes = Handshakes::default();
    loop {
        while connections.try_join_next().is_some() || connections.len() >= CONNECTIONS_MAX {
            if connections.len() >= CONNECTIONS_MAX {
                connections.join_next().await;
            }
        }
        let stream = listener.accept().await;
        let own = own.clone();
        match &tls {
            None => connections.spawn(timeout(CONNECTION_TIMEOUT, converse(stream, own))),
            Some(tls) => {
                let handshake = handshakes.add(stream, tls.clone());
                let encrypted = async { converse(handshake.complete().await?.0, own).await };
                connections.spawn(timeout(CONNECTION_TIMEOUT, encrypted))
            }
        };
    }
}

/// Serves the requests of one connection. Returns `None` when the connection ends or must be closed.
async fn converse(stream: Stream, own: watch::Receiver<WaitingServer>) -> Option<Infallible> {
    let mut received = ReadBuffer::new();
    let version = loop {
        match received.next_version() {
            Some(version) => break version,
            None => fill(&stream, &mut received).await?,
        }
    };
    Protocol::decode(version)?;
    loop {
        if received.peek_header().is_some_and(|header| header.body_size() > REQUEST_SIZE_MAX) {
            return None;
        }
        let Some(ProtocolFrame { header, body }) = received.next_frame().ok()? else {
            fill(&stream, &mut received).await?;
            continue;
        };
        let mut out = BytesMut::new();
        match Request::decode(header, body).ok()? {
            // CONNECT comes from a running Raft node, which will send Raft messages and expects no response.
            // Close the connection.
            Request::Connect(_) | Request::ConnectWithId(..) => return None,
            Request::Cluster { format: BOOTSTRAP_STATE_FORMAT } => encode(&own.borrow(), &mut out),
            _ => response::failure(&mut out, WAITS_FOR_CLUSTER.code, WAITS_FOR_CLUSTER.text.as_bytes()),
        }
        stream.write_all(&out).await.ok()?;
    }
}

/// Waits for more bytes and appends them to `received`. Returns `None` if the connection has ended.
async fn fill(stream: &Stream, received: &mut ReadBuffer) -> Option<()> {
    stream.readable().await.ok()?;
    match received.try_fill(stream) {
        Ok(ReadOutcome::Bytes | ReadOutcome::Full) => Some(()),
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => Some(()),
        Ok(ReadOutcome::Eof | ReadOutcome::EofInFrame) | Err(_) => None,
    }
}

fn encode(own: &WaitingServer, out: &mut BytesMut) {
    let first = Server { id: own.nonce, address: own.address.clone(), role: Role::Spare };
    let entry = |s: &Server| ServerEntry { id: s.id, address: s.address.clone(), role: s.role as u64 };
    let entries: Vec<_> = [&first].into_iter().chain(&own.plan).map(entry).collect();
    response::servers(out, ClusterFormat::V1, entries);
}
