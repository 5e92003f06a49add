//! Notices when a node stops trusting the certificate of an open connection.
//!
//! TLS checks a certificate only in the handshake, and a connection can last for months. A stolen key would
//! thus keep its access after the operator has replaced the cluster's certificate. And a client with an
//! expired certificate would fail only at the next change of leader, which is the worst moment. So the node
//! repeats the check of the handshake when its certificate file changes, and when the peer's certificate
//! expires.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::sync::watch;
use tokio::time::sleep;
use tokio_rustls::rustls::pki_types::CertificateDer;

use super::reporting::expires_at;
use super::trust::Trust;
use crate::wire::rights::Rights;

/// The certificates that a peer has presented, and the rules by which the node currently judges them.
#[derive(Debug, Clone)]
pub struct TrustWatch {
    pub(super) chain: Arc<[CertificateDer<'static>]>,
    pub(super) trust: watch::Receiver<Arc<Trust>>,
}

impl TrustWatch {
    /// Completes when a new handshake with the same certificates would no longer give the peer `rights`.
    pub async fn withdrawn(mut self, rights: &Rights) {
        // A certificate is still valid during the second at which it expires.
        let invalid_at = expires_at(&self.chain).and_then(|end| end.checked_add(Duration::from_secs(1)));
        loop {
            let left = invalid_at.and_then(|end| end.duration_since(SystemTime::now()).ok());
            tokio::select! {
                Ok(()) = self.trust.changed() => {}
                () = sleep(left.unwrap_or_default()), if left.is_some() => {}
                else => pending().await,
            }
            let trust = self.trust.borrow_and_update().clone();
            if trust.rights_now(&self.chain).as_ref() != Some(rights) {
                return;
            }
        }
    }
}
