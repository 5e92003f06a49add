//! Answers of a server that waits for its cluster, before its node runs. It refuses each request with the
//! text [`WAITS`], except for CLUSTER in the format [`FOUNDING_FORMAT`]. The answer to that is a list of
//! servers:
//!
//! ```text
//! first entry      a random number of this start in place of the id, and the address of the server
//! other entries    its plan, if it is prepared
//! ```
//!
//! Only a server that has refused with that text gets this request, so C servers never see it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::client::{Role, Server};
use crate::net::framed::{Frame, ReadBuffer, ReadOutcome};
use crate::net::handshakes::Handshakes;
use crate::net::listen::Listener;
use crate::net::stream::Stream;
use crate::net::tls::Tls;
use crate::wire::failure::CODE_NOT_LEADER;
use crate::wire::handshake::Protocol;
use crate::wire::request::Request;
use crate::wire::response::{self, ClusterFormat, ServerEntry};

/// Text of the refusal. Servers of later releases recognise it, so it never changes.
pub const WAITS: &str = "this server has no cluster yet and waits for the other servers";
/// Format of CLUSTER that asks for the state of a waiting server: "founding" in ASCII.
pub const FOUNDING_FORMAT: u64 = u64::from_be_bytes(*b"founding");

/// Number of connections that are served at a time, their time limit, and the size of their largest request.
const CONNECTIONS_MAX: usize = 256;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_SIZE_MAX: u64 = 4096;

/// State of a waiting server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiting {
    /// Number by which a server recognises its own answer, under whatever address it has asked.
    pub nonce: u64,
    /// Address of the server in its cluster.
    pub address: String,
    /// Plan on its disk; empty unless it is prepared.
    pub plan: Vec<Server>,
}

/// Answers all connections.
pub async fn serve(listener: Listener, tls: Option<Arc<Tls>>, own: watch::Receiver<Waiting>) -> Infallible {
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

/// Answers the requests of a connection until it ends.
async fn converse(stream: Stream, own: watch::Receiver<Waiting>) -> Option<Infallible> {
    let mut received = ReadBuffer::new();
    loop {
        match received.next_version() {
            Some(version) => break Protocol::decode(version).map(drop)?,
            None => fill(&stream, &mut received).await?,
        }
    }
    loop {
        if received.peek_header().is_some_and(|header| header.body_size() > REQUEST_SIZE_MAX) {
            return None;
        }
        let Some(Frame { header, body }) = received.next_frame().ok()? else {
            fill(&stream, &mut received).await?;
            continue;
        };
        let mut out = BytesMut::new();
        match Request::decode(header, body).ok()? {
            // A leader sends messages from here on, and expects no answer.
            Request::Connect(_) | Request::ConnectWithId(..) => return None,
            Request::Cluster { format: FOUNDING_FORMAT } => encode(&own.borrow(), &mut out),
            _ => response::failure(&mut out, CODE_NOT_LEADER, WAITS.as_bytes()),
        }
        stream.write_all(&out).await.ok()?;
    }
}

/// Waits for more bytes. Returns `None` at the end of the connection.
async fn fill(stream: &Stream, received: &mut ReadBuffer) -> Option<()> {
    stream.readable().await.ok()?;
    match received.try_fill(stream) {
        Ok(ReadOutcome::Bytes | ReadOutcome::Full) => Some(()),
        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => Some(()),
        Ok(ReadOutcome::Eof | ReadOutcome::EofInFrame) | Err(_) => None,
    }
}

fn encode(own: &Waiting, out: &mut BytesMut) {
    let first = Server { id: own.nonce, address: own.address.clone(), role: Role::Spare };
    let entry = |s: &Server| ServerEntry { id: s.id, address: s.address.clone(), role: s.role as u64 };
    let entries: Vec<_> = [&first].into_iter().chain(&own.plan).map(entry).collect();
    response::servers(out, ClusterFormat::V1, entries);
}
