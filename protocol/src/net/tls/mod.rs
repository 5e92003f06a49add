//! Sets up mutual TLS for the connections between servers, and between clients and servers.
//!
//! Both sides of a connection present a certificate. The configuration consists of the same two files that
//! programs based on go-dqlite (Canonical's Go client library) use, and of an optional third file:
//!
//! ```text
//! cluster.crt     this side's certificate, and the certificates that it trusts
//! cluster.key     private key of this side's certificate
//! cluster.rights  access rights of clients, for a node only; see `net::grants`
//! ```
//!
//! TLS 1.3 is preferred, and TLS 1.2 is accepted as in go-dqlite. Sessions are never resumed, so the peer's
//! certificate is checked for every connection. Resumption would save no round trip in TLS 1.3.
//!
//! The files are read again when they change, so a certificate can be replaced without a restart. To do that,
//! all servers first trust both the old and the new certificate, then present the new one, and finally stop
//! trusting the old one. If the changed files cannot be used, the old configuration stays in force.
//!
//! `credentials` parses the certificate and key files, and `trust` decides which peers are accepted.
//! `withdrawal` repeats that decision for open connections. `refusals` limits the rate of warnings.
//! `reporting` and `x509` extract names and dates for messages.

pub mod credentials;
mod refusals;
pub(super) mod reporting;
mod trust;
mod withdrawal;
pub mod x509;

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::server::{Acceptor, ClientHello, NoServerSessionStorage};
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, ClientConnection, Connection, Error, NamedGroup,
    ServerConfig,
};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};
use tracing::{info, warn};

use super::encrypted::Encrypted;
use super::grants::{ConnectionGrant, Grants, rights_path};
use super::stream::Stream;
use crate::config::{PEER_CONNECT_TIMEOUT_MS, TLS_FILES_CHECK_MS};
use crate::wire::rights::GIVES_NO_RIGHTS;
use refusals::CertificateWarnings;
use trust::{DialedServerVerifier, Trust};
pub use withdrawal::TrustWatch;

/// Target of this module's log lines. The targets of all our crates begin with `dqlite::`.
const LOG_TARGET: &str = "dqlite::net::tls";

/// Timeout for the TLS handshake of an accepted connection, in milliseconds.
const TLS_HANDSHAKE_MS: u64 = 5000;

/// Maximum time for which a refused connection stays open so that the peer can read the reason, in
/// milliseconds.
const REFUSAL_DRAIN_MS: u64 = 1000;

/// Time before a certificate's expiry at which a node starts to warn, in seconds. This is enough to get a new
/// certificate even over holidays.
const EXPIRY_NOTICE_S: i64 = 14 * 86_400;

/// Paths of the certificate file and of the key file.
struct TlsFilePaths {
    certificate: PathBuf,
    key: PathBuf,
}

impl TlsFilePaths {
    /// Returns a fingerprint of both files' metadata, which changes whenever a file is modified or replaced.
    fn fingerprint(&self) -> TlsFilesFingerprint {
        [&self.certificate, &self.key].map(|path| {
            let metadata = std::fs::metadata(path).ok()?;
            Some((metadata.ino(), metadata.size(), metadata.mtime(), metadata.mtime_nsec()))
        })
    }
}

/// Inode, size and modification time of each of the two files, or `None` for a missing file.
type TlsFilesFingerprint = [Option<(u64, u64, i64, i64)>; 2];

/// A TLS configuration: this side's certificate and key, and the rules for accepting a peer's certificate.
pub struct Tls {
    files: TlsFilePaths,
    grants: Arc<Grants>,
    refusals: Arc<CertificateWarnings>,
    state: Mutex<TlsState>,
    /// Publishes the certificate file to the open connections, once the file has stopped changing.
    settled: watch::Sender<Arc<Trust>>,
}

struct TlsState {
    loaded: RustlsConfigs,
    /// Metadata of the files from which `loaded` was read.
    stamp: TlsFilesFingerprint,
    /// Metadata of changed files that cannot be used, and the reason.
    refused: Option<(TlsFilesFingerprint, String)>,
    checked: Instant,
    /// What the previous call of [`Tls::apply_to_open_connections`] has found.
    seen: Arc<Trust>,
}

impl TlsState {
    fn refusal_of(&self, stamp: TlsFilesFingerprint) -> Option<&String> {
        let (refused, reason) = self.refused.as_ref()?;
        (*refused == stamp).then_some(reason)
    }
}

/// The rustls configurations that were built from one version of the files.
#[derive(Clone)]
struct RustlsConfigs {
    /// Configuration for accepted connections, without P-384 for the key exchange.
    server: Arc<ServerConfig>,
    /// Configuration for accepted connections whose client prefers P-384.
    server_with_p384: Arc<ServerConfig>,
    /// Configuration for outgoing connections. Each connection gets a copy with a verifier for its address.
    client: Arc<ClientConfig>,
    trust: Arc<Trust>,
}

impl Tls {
    /// Loads the certificate file and the key file. An error names the file that cannot be used.
    pub fn load(certificate: &Path, key: &Path) -> Result<Tls, String> {
        Tls::with_grants(certificate, key, Grants::default())
    }

    /// Loads the files like [`Tls::load`], and also the node's rights file beside the certificate.
    pub fn load_for_node(certificate: &Path, key: &Path) -> Result<Tls, String> {
        let grants = Grants::with_file(rights_path(&absolute(certificate)))?;
        Tls::with_grants(certificate, key, grants)
    }

    fn with_grants(certificate: &Path, key: &Path, grants: Grants) -> Result<Tls, String> {
        let files = TlsFilePaths { certificate: certificate.to_owned(), key: key.to_owned() };
        let grants = Arc::new(grants);
        let refusals = Arc::default();
        let stamp = files.fingerprint();
        let loaded = RustlsConfigs::read(&files, &grants, &refusals)?;
        let files = TlsFilePaths { certificate: absolute(certificate), key: absolute(key) };
        let seen = loaded.trust.clone();
        let settled = watch::Sender::new(seen.clone());
        let state = TlsState { loaded, stamp, refused: None, checked: Instant::now(), seen };
        Ok(Tls { files, grants, refusals, state: Mutex::new(state), settled })
    }

    /// Applies the certificate file and the rights file to open connections, once two consecutive calls have
    /// found the file unchanged. A node calls this periodically. Returns the reason if the rights file cannot
    /// be used.
    pub fn apply_to_open_connections(&self) -> Option<String> {
        let trust = self.current().trust;
        let before = std::mem::replace(&mut self.state.lock().seen, trust.clone());
        if Arc::ptr_eq(&before, &trust) && !Arc::ptr_eq(&self.settled.borrow(), &trust) {
            self.settled.send_replace(trust);
        }
        self.grants.apply_to_open_connections()
    }

    /// Returns the table of rights for peers whose certificates are signed by a certificate in this side's
    /// file.
    pub fn grants(&self) -> &Grants {
        &self.grants
    }

    /// Returns a warning if this side's certificate is not valid at `now`, or expires soon.
    pub fn warning(&self, now: SystemTime) -> Option<String> {
        let now_s = now.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs().try_into().ok()?;
        let warning =
            credentials::validity_warning(&self.current().trust.certificates, now_s, EXPIRY_NOTICE_S)?;
        Some(format!("{}: {warning}", self.files.certificate.display()))
    }

    /// Returns why the certificate, key or rights file that is now on disk is not in use. The same problem
    /// would prevent a restart.
    pub fn unusable_file(&self) -> Option<String> {
        self.current();
        let stamp = self.files.fingerprint();
        let refusal = self.state.lock().refusal_of(stamp).cloned();
        refusal.or_else(|| self.grants.problem())
    }

    /// Returns the current configuration, after reading the files again if they have changed. If the new
    /// files cannot be used, the old configuration stays in force, because an operator may be replacing the
    /// files one after the other.
    fn current(&self) -> RustlsConfigs {
        self.grants.refresh();
        let mut state = self.state.lock();
        if state.checked.elapsed() >= Duration::from_millis(TLS_FILES_CHECK_MS) {
            state.checked = Instant::now();
            let stamp = self.files.fingerprint();
            if stamp != state.stamp {
                match RustlsConfigs::read(&self.files, &self.grants, &self.refusals) {
                    Ok(loaded) => {
                        let file = self.files.certificate.display();
                        info!(target: LOG_TARGET, %file, "new certificate in use");
                        state.loaded = loaded;
                        state.stamp = stamp;
                        state.refused = None;
                    }
                    Err(error) if state.refusal_of(stamp).is_none() => {
                        let text = "cannot use the new certificate, the old one stays in use";
                        warn!(target: LOG_TARGET, %error, "{text}");
                        state.refused = Some((stamp, error));
                    }
                    Err(_) => {}
                }
            }
        }
        state.loaded.clone()
    }

    /// Performs the server side of the handshake on an accepted connection. Returns the encrypted connection
    /// and the peer's rights. A Unix socket, which connects only within this process, stays unencrypted and
    /// gets all rights.
    pub async fn accept(&self, stream: Stream) -> io::Result<(Stream, ConnectionGrant)> {
        let address = stream.peer_address();
        let Stream::Tcp(socket) = stream else { return Ok((stream, ConnectionGrant::ADMIN)) };
        // Subscribe first, so that a change of the file during the handshake is not missed.
        let trust = self.settled.subscribe();
        let loaded = self.current();
        let accepting = async {
            let mut hello = LazyConfigAcceptor::new(Acceptor::default(), Stream::Tcp(socket));
            let begun = (&mut hello).await.map_err(|error| (error, hello.take_io()))?;
            let server = loaded.server_for(&begun.client_hello());
            begun.into_stream(server).into_fallible().await.map_err(|(error, socket)| (error, Some(socket)))
        };
        let accepted = timeout(Duration::from_millis(TLS_HANDSHAKE_MS), accepting).await;
        let (socket, connection) = match accepted.map_err(|_| io::Error::other("it was silent"))? {
            Ok(accepted) => accepted.into_inner(),
            Err((error, socket)) => return Err(self.refuse(socket, &address, error).await),
        };
        let chain: Arc<[_]> = connection.peer_certificates().unwrap_or_default().into();
        let grant = chain.split_first().and_then(|(own, others)| loaded.trust.grant(own, others));
        let grant = grant.ok_or_else(|| io::Error::other(NO_RIGHTS))?;
        Ok((encrypted(socket, connection.into()), grant.while_trusted(TrustWatch { chain, trust })))
    }

    /// Handles a failed handshake. Lets the peer read the TLS alert, and logs a warning if a certificate is
    /// the cause. Returns the error with a text for operators.
    async fn refuse(&self, socket: Option<Stream>, address: &str, error: io::Error) -> io::Error {
        let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
        // `Trust` has already warned about a certificate without rights, because only `Trust` knows the
        // certificate's names.
        let was_told = cause == Some(&CertificateError::ApplicationVerificationFailure.into());
        let is_refusal = matches!(cause, Some(Error::InvalidCertificate(_) | Error::AlertReceived(_)));
        let error = explained(error);
        if is_refusal && !was_told {
            self.refusals.warn(address, &error.to_string());
        }
        // Without TLS or with TLS 1.3, the peer sends its first request before it reads. If the socket were
        // closed by then, the connection would be reset, and the peer would never read the alert.
        let Some(mut socket) = socket else { return error };
        let discard = async {
            socket.shutdown().await?;
            while socket.read(&mut [0; 512]).await? > 0 {}
            io::Result::Ok(())
        };
        let _ = timeout(Duration::from_millis(REFUSAL_DRAIN_MS), discard).await;
        error
    }

    /// Performs the client side of the handshake on `socket`, which is connected to the server at `address`.
    pub async fn connect(&self, socket: TcpStream, address: &str) -> io::Result<Stream> {
        let (client, server_name) = self.client(address);
        let limit = Duration::from_millis(PEER_CONNECT_TIMEOUT_MS);
        let connected = TlsConnector::from(client).connect(server_name, Stream::Tcp(socket));
        let connected = timeout(limit, connected).await;
        let connected = connected.map_err(|_| io::ErrorKind::TimedOut)?.map_err(explained)?;
        let (socket, connection) = connected.into_inner();
        Ok(encrypted(socket, connection.into()))
    }

    /// Creates the TLS state for a connection to the server at `address`, for a caller that does its own I/O.
    pub fn begin(&self, address: &str) -> io::Result<ClientConnection> {
        let (client, server_name) = self.client(address);
        ClientConnection::new(client, server_name).map_err(io::Error::other)
    }

    /// Returns the configuration for a connection to the server at `address`, and the server name to send in
    /// the handshake.
    fn client(&self, address: &str) -> (Arc<ClientConfig>, ServerName<'static>) {
        let RustlsConfigs { client, trust, .. } = self.current();
        let mut client = ClientConfig::clone(&client);
        client
            .dangerous()
            .set_certificate_verifier(Arc::new(DialedServerVerifier::new(trust.clone(), address)));
        (Arc::new(client), trust.server_name.clone())
    }
}

impl RustlsConfigs {
    fn read(
        files: &TlsFilePaths,
        grants: &Arc<Grants>,
        refusals: &Arc<CertificateWarnings>,
    ) -> Result<RustlsConfigs, String> {
        // The alternative provider, aws-lc-rs, has post-quantum key exchange. But it takes minutes to
        // compile, and does not support all of Debian's architectures.
        #[allow(deprecated)]
        let mut provider = ring::default_provider();
        // A client offers a key share for the first group, so put X25519 first. P-384 would cost each side
        // milliseconds.
        provider.kx_groups.sort_by_key(|group| group.name() != NamedGroup::X25519);
        let provider = Arc::new(provider);
        let own = credentials::read(&files.certificate, &files.key, &provider)?;
        let trust = Trust::new(own.cert.clone(), grants.clone(), refusals.clone(), provider.clone());
        let trust = Arc::new(trust.map_err(|cause| format!("{}: {cause}", files.certificate.display()))?);
        let own = Arc::new(SingleCertAndKey::from(own));
        let server_with = |provider| {
            let server = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
            let server = server.map_err(|error| error.to_string())?;
            let mut server = server.with_client_cert_verifier(trust.clone()).with_cert_resolver(own.clone());
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
            Ok::<_, String>(Arc::new(server))
        };
        let mut without_p384 = CryptoProvider::clone(&provider);
        without_p384.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        let server = server_with(Arc::new(without_p384))?;
        let server_with_p384 = server_with(provider.clone())?;
        let client = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let client = client.map_err(|error| error.to_string())?.dangerous();
        let client =
            client.with_custom_certificate_verifier(Arc::new(DialedServerVerifier::new(trust.clone(), "")));
        let mut client = client.with_client_cert_resolver(own);
        client.resumption = Resumption::disabled();
        Ok(RustlsConfigs { server, server_with_p384, client: Arc::new(client), trust })
    }

    /// Returns the configuration that leads to the key exchange which the client prefers. If P-384 is
    /// enabled, rustls demands it from every client that supports it, at the cost of another round trip.
    fn server_for(&self, hello: &ClientHello<'_>) -> Arc<ServerConfig> {
        let known = &self.server_with_p384.crypto_provider().kx_groups;
        let mut offered = hello.named_groups().unwrap_or_default().iter();
        match offered.find(|name| known.iter().any(|group| group.name() == **name)) {
            Some(NamedGroup::secp384r1) => self.server_with_p384.clone(),
            _ => self.server.clone(),
        }
    }
}

/// Returns an absolute path, which stays valid if the host application changes its working directory before
/// the file is read again.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Builds the encrypted stream after a handshake. Handshakes run over a [`Stream`] and not directly over
/// tokio's socket, because that socket writes with `writev`, which can raise SIGPIPE.
fn encrypted(stream: Stream, connection: Connection) -> Stream {
    let Stream::Tcp(socket) = stream else { unreachable!("handshakes begin with a TCP socket") };
    Stream::Tls(Encrypted::new(socket, connection))
}

const NO_RIGHTS: &str = "no name in its certificate has rights here";

/// Replaces a rustls error by an error with a text for operators. In these texts, "it" is the peer.
pub fn explained(error: io::Error) -> io::Error {
    let text = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidMessage(_)) => "it does not encrypt: it needs a certificate of this cluster",
        Some(Error::NoCertificatesPresented) => "it has no certificate",
        Some(Error::InvalidCertificate(wrong)) => match wrong {
            CertificateError::Expired => "its certificate has expired",
            CertificateError::NotValidYet => "its certificate is not valid yet: compare the clocks",
            CertificateError::UnknownIssuer => {
                "its certificate does not belong to this cluster: the file of certificates on this side has \
                 neither that one nor the one of its authority"
            }
            CertificateError::NotValidForName => {
                "its certificate is that of a client, or of another host: it has neither the first DNS \
                 name of the certificate of this side, nor the host of its address, nor a name with the \
                 rights admin. Nodes with different names need --allow NAME=admin for each other"
            }
            CertificateError::InvalidPurpose => {
                "the extended key usage of its certificate forbids this: a node needs serverAuth and \
                 clientAuth"
            }
            CertificateError::UnsupportedSignatureAlgorithmContext { .. } => {
                "the signature of its certificate is not supported: the authority must sign with SHA-256 or \
                 SHA-384, and a key for RSA, Ed25519, or the curve P-256 or P-384"
            }
            CertificateError::Other(cause) => return io::Error::other(cause.to_string()),
            CertificateError::ApplicationVerificationFailure => NO_RIGHTS,
            _ => return error,
        },
        Some(Error::AlertReceived(alert)) => match alert {
            AlertDescription::CertificateExpired => {
                "it refuses the certificate of this side, which has expired"
            }
            AlertDescription::UnknownCA => "it refuses the certificate of this side, which it does not know",
            AlertDescription::AccessDenied => &format!(
                "it {GIVES_NO_RIGHTS}: for a client, copy cluster.rights to every node, beside the \
                     node's certificate. That file needs a line NAME=RIGHTS for the client, as `dqlite \
                     certificate client --database` writes it, and the nodes read it without a restart. A \
                     node needs the certificate of the cluster, and not that of a client"
            ),
            AlertDescription::DecryptError => {
                "it cannot verify the signature of the certificate of this side: an authority with a key on \
                 a curve must sign with SHA-256 or SHA-384, not with SHA-512 or SHA-1. Sign it again, as \
                 with openssl x509 -sha256"
            }
            AlertDescription::UnsupportedCertificate => {
                "it refuses the extended key usage of the certificate of this side: a node needs \
                 serverAuth and clientAuth, a client clientAuth"
            }
            AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
                "it refuses the certificate of this side, and says why in its own errors or log"
            }
            AlertDescription::ProtocolVersion => "it supports neither TLS 1.2 nor TLS 1.3",
            _ => return error,
        },
        Some(Error::PeerIncompatible(cause)) => {
            let text =
                format!("it has no TLS 1.2 or 1.3 with ciphers and keys that this side has ({cause:?})");
            return io::Error::other(text);
        }
        Some(_) => return error,
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "it closed the connection instead of encrypting: it has probably no certificate"
        }
        None => return error,
    };
    io::Error::other(text)
}

#[cfg(test)]
#[path = "mod_test.rs"]
mod tests;

#[cfg(test)]
#[path = "kinds_test.rs"]
mod kinds_tests;
