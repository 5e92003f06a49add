//! Encrypted connections, between servers and to clients, with the two files of go-dqlite's programs. Both
//! sides show a certificate.
//!
//! ```text
//! cluster.crt   certificates, PEM: the first is the own one, and all are accepted from others
//! cluster.key   key of the first certificate, PEM
//! ```
//!
//! | certificate of the other side | rights |
//! |---|---|
//! | one of the file | all |
//! | signed by one of the file | those that were given to a name in it; without any, it is refused |
//! | other | none: it is refused |
//!
//! A server is accepted if its certificate is in the file, or is signed by one of the file and has the first
//! name of the own certificate. This is the rule of go-dqlite.
//!
//! The files are read again when they have changed. To replace the certificate of a cluster, its servers
//! first accept both certificates, then show the new one, and then accept only this one.
//!
//! The certificate is checked for each connection, because sessions are never resumed.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, TrustAnchor, UnixTime};
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    AlertDescription, CertificateError, ClientConfig, Connection, DigitallySignedStruct, DistinguishedName,
    Error, ServerConfig, SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use webpki::{EndEntityCert, KeyUsage};

use super::encrypted::Encrypted;
use super::stream::Stream;
use crate::config::{PEER_CONNECT_TIMEOUT_MS, TLS_FILES_CHECK_MS, TLS_HANDSHAKE_MS};
use crate::wire::access::Access;

/// Paths of the certificates and of the key.
struct Files {
    certificate: PathBuf,
    key: PathBuf,
}

impl Files {
    /// Returns the state of both files on disk, which is another one after every change.
    fn stamp(&self) -> Stamp {
        [&self.certificate, &self.key].map(|path| {
            let metadata = std::fs::metadata(path).ok()?;
            Some((metadata.ino(), metadata.size(), metadata.mtime(), metadata.mtime_nsec()))
        })
    }
}

/// Inode, size and time of modification of both files.
type Stamp = [Option<(u64, u64, i64, i64)>; 2];

/// Rights of the names in certificates.
type Rights = Arc<Mutex<BTreeMap<String, Access>>>;

/// Certificate of this side, and the rules for the other.
pub struct Tls {
    files: Files,
    rights: Rights,
    state: Mutex<TlsState>,
}

struct TlsState {
    loaded: Loaded,
    /// Files from which `loaded` was read.
    stamp: Stamp,
    /// Changed files that cannot be used.
    refused: Option<Stamp>,
    checked: Instant,
}

/// Content of the files.
#[derive(Clone)]
struct Loaded {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    trust: Arc<Trust>,
}

impl Tls {
    /// Reads the files. The error names the one that cannot be used.
    pub fn load(certificate: &Path, key: &Path) -> Result<Tls, String> {
        let files = Files { certificate: certificate.to_owned(), key: key.to_owned() };
        let (rights, stamp) = (Rights::default(), files.stamp());
        let loaded = Loaded::read(&files, &rights)?;
        let state = TlsState { loaded, stamp, refused: None, checked: Instant::now() };
        Ok(Tls { files, rights, state: Mutex::new(state) })
    }

    /// Gives rights to certificates that contain this DNS name and are signed by one of the file. Applies to
    /// new connections.
    pub fn grant(&self, name: &str, access: Access) {
        self.rights.lock().insert(name.to_lowercase(), access);
    }

    /// Returns the content of the files, which are read again if they have changed. If the new ones cannot be
    /// used, the old ones stay in force: somebody may be replacing one after the other.
    fn current(&self) -> Loaded {
        let mut state = self.state.lock();
        if state.checked.elapsed() >= Duration::from_millis(TLS_FILES_CHECK_MS) {
            state.checked = Instant::now();
            let stamp = self.files.stamp();
            if stamp != state.stamp {
                match Loaded::read(&self.files, &self.rights) {
                    Ok(loaded) => {
                        tracing::info!(file = %self.files.certificate.display(), "new certificate in use");
                        (state.loaded, state.stamp, state.refused) = (loaded, stamp, None);
                    }
                    Err(error) if state.refused != Some(stamp) => {
                        tracing::warn!(%error, "cannot use the new certificate, the old one stays in use");
                        state.refused = Some(stamp);
                    }
                    Err(_) => {}
                }
            }
        }
        state.loaded.clone()
    }

    /// Performs the handshake with a client or server that has connected. Returns the encrypted connection
    /// and the rights of the other side. A connection within this process needs no encryption.
    pub async fn accept(&self, stream: Stream) -> io::Result<(Stream, Access)> {
        let Stream::Tcp(socket) = stream else { return Ok((stream, Access::Admin)) };
        let Loaded { acceptor, trust, .. } = self.current();
        let limit = Duration::from_millis(TLS_HANDSHAKE_MS);
        let accepted = timeout(limit, acceptor.accept(socket)).await;
        let accepted = accepted.map_err(|_| io::Error::other("it was silent"))?.map_err(explained)?;
        let (socket, connection) = accepted.into_inner();
        let certificate = connection.peer_certificates().and_then(<[_]>::first);
        let access = certificate.and_then(|certificate| trust.access(certificate));
        let access = access.ok_or_else(|| io::Error::other(NO_RIGHTS))?;
        Ok((Stream::Tls(Encrypted::new(socket, Connection::Server(connection))), access))
    }

    /// Performs the handshake with a server to which this side has connected.
    pub async fn connect(&self, socket: TcpStream) -> io::Result<Stream> {
        let Loaded { connector, trust, .. } = self.current();
        let limit = Duration::from_millis(PEER_CONNECT_TIMEOUT_MS);
        let connected = timeout(limit, connector.connect(trust.server_name.clone(), socket)).await;
        let connected = connected.map_err(|_| io::ErrorKind::TimedOut)?.map_err(explained)?;
        let (socket, connection) = connected.into_inner();
        Ok(Stream::Tls(Encrypted::new(socket, Connection::Client(connection))))
    }
}

impl Loaded {
    fn read(files: &Files, rights: &Rights) -> Result<Loaded, String> {
        let failed = |path: &Path, error: &dyn Display| format!("{}: {error}", path.display());
        let wrong = |error: Error| match error {
            Error::InconsistentKeys(_) => failed(&files.key, &"not the key of the first certificate"),
            error => failed(&files.certificate, &error),
        };
        let certificates: Result<Vec<_>, _> =
            CertificateDer::pem_file_iter(&files.certificate).and_then(Iterator::collect);
        let certificates = certificates.map_err(|error| failed(&files.certificate, &error))?;
        let key = PrivateKeyDer::from_pem_file(&files.key).map_err(|error| failed(&files.key, &error))?;
        // The alternative, aws-lc-rs, has post-quantum key exchange, but takes minutes to compile, and does
        // not support all processors of Debian.
        #[allow(deprecated)]
        let provider = Arc::new(ring::default_provider());
        let trust = Trust::new(certificates, rights.clone(), provider.clone());
        let trust = Arc::new(trust.map_err(|error| failed(&files.certificate, &error))?);
        let server =
            ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions();
        let server = server.and_then(|config| {
            let config = config.with_client_cert_verifier(trust.clone());
            config.with_single_cert(trust.certificates.clone(), key.clone_key())
        });
        let mut server = server.map_err(wrong)?;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let client = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let client = client.and_then(|config| {
            let config = config.dangerous().with_custom_certificate_verifier(trust.clone());
            config.with_client_auth_cert(trust.certificates.clone(), key)
        });
        let mut client = client.map_err(wrong)?;
        client.resumption = Resumption::disabled();
        let (acceptor, connector) = (Arc::new(server).into(), Arc::new(client).into());
        Ok(Loaded { acceptor, connector, trust })
    }
}

/// Rules for the certificate of the other side.
#[derive(Debug)]
struct Trust {
    /// Certificates of the file. The first is the own one.
    certificates: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
    /// First name of the own certificate. Without a name, an address that is sent to nobody.
    server_name: ServerName<'static>,
    rights: Rights,
    provider: Arc<CryptoProvider>,
}

impl Trust {
    fn new(
        certificates: Vec<CertificateDer<'static>>,
        rights: Rights,
        provider: Arc<CryptoProvider>,
    ) -> Result<Trust, String> {
        let own = certificates.first().ok_or("no certificate in this file")?;
        let parsed = EndEntityCert::try_from(own).map_err(|error| error.to_string())?;
        let name = parsed.valid_dns_names().find_map(|name| ServerName::try_from(name.to_owned()).ok());
        let server_name = name.unwrap_or_else(|| ServerName::from(IpAddr::from(Ipv4Addr::LOCALHOST)));
        let anchors = certificates
            .iter()
            .map(|certificate| webpki::anchor_from_trusted_cert(certificate).map(|anchor| anchor.to_owned()));
        let anchors = anchors.collect::<Result<_, _>>().map_err(|error| error.to_string())?;
        Ok(Trust { certificates, anchors, server_name, rights, provider })
    }

    /// Checks that a certificate is in the file, or is signed by one of it, and is valid at this time.
    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<(), Error> {
        let parsed = EndEntityCert::try_from(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        let verified =
            parsed.verify_for_usage(algorithms, &self.anchors, others, now, usage, None, None).map(drop);
        match verified {
            Err(webpki::Error::CertExpired { .. }) => Err(CertificateError::Expired.into()),
            Err(webpki::Error::CertNotValidYet { .. }) => Err(CertificateError::NotValidYet.into()),
            // A certificate that signs itself and others breaks the rules for the certificate of a server.
            Err(_) if self.certificates.contains(certificate) => Ok(()),
            Err(_) => Err(CertificateError::UnknownIssuer.into()),
            Ok(()) => Ok(()),
        }
    }

    /// Returns the greatest rights of a certificate that was checked; `None` if it has none.
    fn access(&self, certificate: &CertificateDer<'_>) -> Option<Access> {
        if self.certificates.contains(certificate) {
            return Some(Access::Admin);
        }
        let (parsed, rights) = (EndEntityCert::try_from(certificate).ok()?, self.rights.lock());
        parsed.valid_dns_names().filter_map(|name| rights.get(&name.to_lowercase())).max().copied()
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(certificate, others, now, KeyUsage::server_auth())?;
        // Otherwise every client with a signed certificate could pretend to be a server.
        let is_server = self.certificates.contains(certificate)
            || EndEntityCert::try_from(certificate)
                .is_ok_and(|parsed| parsed.verify_is_valid_for_subject_name(name).is_ok());
        match is_server {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(CertificateError::NotValidForName.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for Trust {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(certificate, others, now, KeyUsage::client_auth())?;
        match self.access(certificate) {
            Some(_) => Ok(ClientCertVerified::assertion()),
            None => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls12_signature(self, message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(self, message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ServerCertVerifier::supported_verify_schemes(self)
    }
}

const NO_RIGHTS: &str = "no name in its certificate has rights here";

/// Returns an error with a text for operators. "It" is the other side.
pub(super) fn explained(error: io::Error) -> io::Error {
    let text = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidMessage(_)) => "it does not encrypt: it needs a certificate of this cluster",
        Some(Error::NoCertificatesPresented) => "it has no certificate",
        Some(Error::InvalidCertificate(wrong)) => match wrong {
            CertificateError::Expired => "its certificate has expired",
            CertificateError::NotValidYet => "its certificate is not valid yet: compare the clocks",
            CertificateError::UnknownIssuer => "its certificate does not belong to this cluster",
            CertificateError::NotValidForName => "its certificate is that of a client",
            CertificateError::ApplicationVerificationFailure => NO_RIGHTS,
            _ => return error,
        },
        Some(Error::AlertReceived(alert)) => match alert {
            AlertDescription::CertificateExpired => {
                "it refuses the certificate of this side, which has expired"
            }
            AlertDescription::UnknownCA => "it refuses the certificate of this side, which it does not know",
            AlertDescription::AccessDenied => "it gives no rights to the certificate of this side",
            _ => return error,
        },
        Some(_) => return error,
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "it closed the connection instead of encrypting: it has probably no certificate"
        }
        None => return error,
    };
    io::Error::other(text)
}

#[cfg(test)]
#[path = "tls_test.rs"]
mod tests;
