//! Serves the network socket of a new server while that server waits for its cluster, before its Raft node
//! runs.
//!
//! Servers with empty data directories bootstrap a cluster only after each has confirmed that all others are
//! waiting too, and that all have stored the same first Raft configuration (the *plan*). A waiting server has
//! no running node that could answer, so this module provides a minimal server for dqlite's client protocol.
//!
//! The minimal server refuses every request with [`WAITS_FOR_CLUSTER`], by which another server recognizes a
//! waiting server. One exception lets other servers fetch the plan. It is a CLUSTER request, which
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
//!
//! Two further formats serve `dqlite init`, and need the right `admin`. [`PROPOSAL_FORMAT`] only reads, and
//! [`PERMIT_FORMAT`] also permits the bootstrap. The response to both is a [`Proposal`]. Its first entry has
//! the reason in place of an address, and the other entries are the plan.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::client::{Role, Server};
use crate::net::framed::{ProtocolFrame, ReadBuffer, ReadOutcome};
use crate::net::handshakes::Handshakes;
use crate::net::listen::ListeningSocket;
use crate::net::stream::Stream;
use crate::net::tls::Tls;
use crate::wire::failure::{NOT_PERMITTED, WAITS_FOR_CLUSTER};
use crate::wire::handshake::Protocol;
use crate::wire::permission::RequiredRight;
use crate::wire::request::Request;
use crate::wire::response::{self, ClusterFormat, ServerEntry};
use crate::wire::rights::Right;

/// The format value of a CLUSTER request that asks for the state of a waiting server: "founding" in ASCII.
pub const BOOTSTRAP_STATE_FORMAT: u64 = u64::from_be_bytes(*b"founding");
/// The format value of a CLUSTER request that asks for the [`Proposal`] of a waiting server.
pub const PROPOSAL_FORMAT: u64 = u64::from_be_bytes(*b"proposal");
/// The format value of a CLUSTER request that permits a waiting server to store its plan.
pub const PERMIT_FORMAT: u64 = u64::from_be_bytes(*b"initiate");

/// Maximum number of addresses in [`WaitingState::callers`].
const CALLERS_MAX: usize = 8;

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

/// What a waiting server has concluded from its last poll.
#[derive(Debug, Clone)]
pub struct Proposal {
    /// Why the server waits.
    pub reason: String,
    /// The plan with which the server would bootstrap. Empty unless all listed servers wait too.
    pub plan: Vec<Server>,
}

/// The state that the polling loop of a waiting server shares with the connections that it accepts.
pub struct WaitingState {
    /// The reply to other waiting servers.
    pub own: WaitingServer,
    /// The reply to `dqlite init` and to health checks.
    pub proposal: Proposal,
    /// Whether `dqlite init` has permitted the bootstrap. The next poll uses the permission up, so that a
    /// command that has failed or was interrupted cannot create a cluster at some later time.
    pub is_permitted: bool,
    /// Addresses of the running nodes that have most recently connected to send Raft messages.
    pub callers: VecDeque<String>,
}

impl WaitingState {
    /// Returns the state of a server before its first poll.
    pub fn new(own: WaitingServer) -> WaitingState {
        let proposal = Proposal { reason: "it has not asked the other nodes yet".into(), plan: Vec::new() };
        WaitingState { own, proposal, is_permitted: false, callers: VecDeque::new() }
    }

    fn note_caller(&mut self, address: String) {
        self.callers.retain(|known| *known != address);
        self.callers.push_front(address);
        self.callers.truncate(CALLERS_MAX);
    }
}

/// Accepts and serves connections until the future is dropped.
pub async fn serve(
    listener: ListeningSocket,
    tls: Option<Arc<Tls>>,
    state: Arc<Mutex<WaitingState>>,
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
        let state = state.clone();
        match &tls {
            None => connections.spawn(timeout(CONNECTION_TIMEOUT, converse(stream, true, state))),
            Some(tls) => {
                let handshake = handshakes.add(stream, tls.clone());
                let encrypted = async {
                    let (stream, grant) = handshake.complete().await?;
                    converse(stream, grant.rights.everywhere() >= Some(Right::Admin), state).await
                };
                connections.spawn(timeout(CONNECTION_TIMEOUT, encrypted))
            }
        };
    }
}

/// Serves the requests of one connection. Returns `None` when the connection ends or must be closed.
async fn converse(stream: Stream, is_admin: bool, state: Arc<Mutex<WaitingState>>) -> Option<Infallible> {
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
            Request::Connect(caller) | Request::ConnectWithId(caller, _) => {
                if is_admin {
                    state.lock().note_caller(String::from_utf8_lossy(&caller.address).into());
                }
                return None;
            }
            Request::Cluster { format: BOOTSTRAP_STATE_FORMAT } => {
                let own = &state.lock().own;
                encode(own.nonce, &own.address, &own.plan, &mut out);
            }
            Request::Cluster { format: PROPOSAL_FORMAT | PERMIT_FORMAT } if !is_admin => {
                let refusal = RequiredRight::Everywhere(Right::Admin).refusal();
                response::failure(&mut out, NOT_PERMITTED.code, refusal.as_bytes());
            }
            Request::Cluster { format: format @ (PROPOSAL_FORMAT | PERMIT_FORMAT) } => {
                let mut state = state.lock();
                state.is_permitted |= format == PERMIT_FORMAT;
                encode(0, &state.proposal.reason, &state.proposal.plan, &mut out);
            }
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

/// Encodes a list of servers that has `number` and `text` in its first entry, followed by `plan`.
fn encode(number: u64, text: &str, plan: &[Server], out: &mut BytesMut) {
    let first = Server { id: number, address: text.into(), role: Role::Spare };
    let entry = |s: &Server| ServerEntry { id: s.id, address: s.address.clone(), role: s.role as u64 };
    let entries: Vec<_> = [&first].into_iter().chain(plan).map(entry).collect();
    response::servers(out, ClusterFormat::V1, entries);
}
