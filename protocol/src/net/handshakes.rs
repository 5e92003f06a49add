//! Limits the number of accepted connections that are still in their TLS handshake.
//!
//! Until a peer has presented its certificate, it could be anybody who can reach the node's port. Such peers
//! could exhaust the node's memory and descriptors by opening many connections and staying silent. So at most
//! `TLS_HANDSHAKES_MAX` handshakes run at a time.
//!
//! At the limit, a new connection closes the oldest unfinished handshake. Refusing the new connection instead
//! would let silent peers lock everybody out. A legitimate client finishes its handshake within milliseconds,
//! so it is unlikely to be the oldest.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use tokio::sync::oneshot;
use tracing::info;

use super::grants::ConnectionGrant;
use super::stream::Stream;
use super::tls::Tls;
use crate::config::TLS_HANDSHAKES_MAX;

/// Target of this module's log lines. The targets of all our crates begin with `dqlite::`.
const LOG_TARGET: &str = "dqlite::net::listen";

/// The unfinished TLS handshakes of accepted connections, oldest first. Dropping a sender cancels its
/// handshake.
#[derive(Default)]
pub struct Handshakes(VecDeque<oneshot::Sender<()>>);

/// An accepted connection whose peer has yet to present a certificate.
pub struct Handshake {
    stream: Stream,
    tls: Arc<Tls>,
    /// Completes when this handshake must yield to newer connections.
    ended: oneshot::Receiver<()>,
}

impl Handshakes {
    /// Registers an accepted connection, and cancels the oldest handshake if there are too many. The caller
    /// must then run [`Handshake::complete`].
    pub fn add(&mut self, stream: Stream, tls: Arc<Tls>) -> Handshake {
        if self.0.len() >= TLS_HANDSHAKES_MAX {
            self.0.retain(|handshake| !handshake.is_closed());
        }
        if self.0.len() >= TLS_HANDSHAKES_MAX {
            self.0.pop_front();
        }
        let (handshake, ended) = oneshot::channel();
        self.0.push_back(handshake);
        Handshake { stream, tls, ended }
    }
}

impl Handshake {
    /// Performs the handshake. Returns the encrypted connection and the peer's rights, or logs the reason for
    /// a failure and returns `None`.
    pub async fn complete(self) -> Option<(Stream, ConnectionGrant)> {
        let address = self.stream.peer_address();
        let accepted = tokio::select! {
            biased;
            accepted = self.tls.accept(self.stream) => accepted,
            _ = self.ended => Err(io::Error::other("too many others have connected since")),
        };
        accepted.inspect_err(|why| info!(target: LOG_TARGET, address, %why, "refused a connection")).ok()
    }
}
