//! The TLS handshakes of accepted connections, whose number is limited.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use tokio::sync::oneshot;
use tracing::info;

use super::grants::Grant;
use super::stream::Stream;
use super::tls::Tls;
use crate::config::TLS_HANDSHAKES_MAX;

/// Name of this part in log lines. Those of all our crates begin with `dqlite::`.
const LOG_TARGET: &str = "dqlite::net::listen";

/// Connections whose other side has not shown a certificate yet. Strangers can open any number of them, so
/// there is a limit. Further ones end the oldest: a client with a certificate shows it within milliseconds.
#[derive(Default)]
pub struct Handshakes(VecDeque<oneshot::Sender<()>>);

/// Connection whose other side must show a certificate.
pub struct Handshake {
    stream: Stream,
    tls: Arc<Tls>,
    /// Completed when there are too many.
    ended: oneshot::Receiver<()>,
}

impl Handshakes {
    /// Adds a connection, which the caller must then complete.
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
    /// Returns the encrypted connection and the rights of the other side. Logs why there is none.
    pub async fn complete(self) -> Option<(Stream, Grant)> {
        let address = self.stream.peer_address();
        let accepted = tokio::select! {
            biased;
            accepted = self.tls.accept(self.stream) => accepted,
            _ = self.ended => Err(io::Error::other("too many others have connected since")),
        };
        accepted.inspect_err(|why| info!(target: LOG_TARGET, address, %why, "refused a connection")).ok()
    }
}
