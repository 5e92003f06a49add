//! Decides whether the certificate of a TLS peer is accepted, and which access rights the peer gets.
//!
//! Each node and client has a *certificate file*, with its own certificate and the certificates that it
//! trusts. A valid signature by a trusted certificate is not enough to accept a peer as a server, because
//! clients and servers may have the same issuer. A client with limited rights could then pose as a server,
//! and receive all data. So the rules also look at the DNS names in the peer's certificate. Below, the *local
//! file* is the certificate file of the side that does the checking.
//!
//! A cluster is set up in one of two ways. Either all servers share one self-signed certificate, which also
//! signs the certificates of clients. Or a certificate authority gives each server a certificate of its own,
//! and all of these have the same first DNS name.
//!
//! The *cluster's name* is not configured separately: a node or client assumes that it is the first DNS name
//! of its own certificate. So `dqlite certificate client` writes two names into a client's certificate: first
//! the cluster's name, and then the client's own name, to which the operator gives rights.
//!
//! # Incoming connections
//!
//! The peer may be a client or another server. The first rule that matches applies:
//!
//! 1. If the peer's certificate is itself in the local file, the peer has all rights.
//! 2. If the peer's certificate is not signed by a certificate in the local file, the peer is refused.
//! 3. If the operator has configured rights for DNS names in the peer's certificate, the peer has those
//!    rights. If they are `none`, the peer is refused.
//! 4. If the peer's certificate has the cluster's name and is valid for server authentication, the peer
//!    counts as a server and has all rights. This rule is skipped if the node's own certificate is
//!    self-signed, because all servers then share that certificate and match rule 1.
//! 5. Any other peer is refused.
//!
//! # Outgoing connections
//!
//! The server's certificate is accepted if it is itself in the local file. Otherwise it must be signed by a
//! certificate in that file, and must have one of these names:
//!
//! * the cluster's name, which is what go-dqlite (Canonical's Go library) requires;
//! * the host in the address that was dialed;
//! * a name to which the operator has given all rights.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};
use webpki::{EndEntityCert, KeyUsage};

use super::NO_RIGHTS;
use super::refusals::CertificateWarnings;
use crate::net::grants::{ConnectionGrant, Grants};
use crate::wire::rights::Rights;

/// The rules for a peer's certificate, built from this side's certificate file.
#[derive(Debug)]
pub struct Trust {
    /// The certificates in the file. The first is this side's own.
    pub certificates: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
    /// The first DNS name of this side's certificate. If there is none, this is an IP address, which TLS does
    /// not send as a server name.
    pub server_name: ServerName<'static>,
    /// Whether other servers may have certificates of their own with the name `server_name`. False for a
    /// self-signed certificate, which all servers of the cluster share, and which signs only clients.
    pub shares_name: bool,
    grants: Arc<Grants>,
    refusals: Arc<CertificateWarnings>,
    provider: Arc<CryptoProvider>,
}

impl Trust {
    /// Builds the rules from the certificates of a file. The first certificate must be this side's own.
    pub fn new(
        certificates: Vec<CertificateDer<'static>>,
        grants: Arc<Grants>,
        refusals: Arc<CertificateWarnings>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Trust, String> {
        let unusable = |error| match error {
            webpki::Error::UnsupportedCriticalExtension => {
                "a certificate has a critical extension that is not known".to_owned()
            }
            error => format!("a certificate breaks the rules of X.509: {error}"),
        };
        let own = certificates.first().ok_or("no certificate in this file")?;
        let parsed = EndEntityCert::try_from(own).map_err(unusable)?;
        let name = parsed.valid_dns_names().find_map(|name| ServerName::try_from(name.to_owned()).ok());
        let shares_name = name.is_some() && parsed.issuer() != parsed.subject();
        let server_name = name.unwrap_or_else(|| ServerName::from(IpAddr::from(Ipv4Addr::LOCALHOST)));
        let anchors = certificates
            .iter()
            .map(|certificate| webpki::anchor_from_trusted_cert(certificate).map(|anchor| anchor.to_owned()));
        let anchors = anchors.collect::<Result<_, _>>().map_err(unusable)?;
        Ok(Trust { certificates, anchors, server_name, shares_name, grants, refusals, provider })
    }

    /// Checks that a certificate is valid at `now`, and is either in the file or signed by a certificate in
    /// the file. `others` are the intermediate certificates that came with it.
    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<(), Error> {
        use webpki::Error as Wrong;
        let other = |cause| CertificateError::Other(OtherError(Arc::new(io::Error::other(cause))));
        let parsed = EndEntityCert::try_from(certificate).map_err(|error| match error {
            Wrong::UnsupportedCertVersion => {
                other("its certificate has X.509 version 1, and needs version 3")
            }
            _ => CertificateError::BadEncoding,
        })?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        let verified = parsed.verify_for_usage(algorithms, &self.anchors, others, now, usage, None, None);
        let is_issuer = |anchor: &TrustAnchor<'_>| *anchor.subject == *parsed.issuer();
        let is_ours = parsed.issuer() != parsed.subject() && self.anchors.iter().any(is_issuer);
        let refusal = match verified.map(drop) {
            Ok(()) => return Ok(()),
            Err(Wrong::CertExpired { .. }) => CertificateError::Expired,
            Err(Wrong::CertNotValidYet { .. }) => CertificateError::NotValidYet,
            // A certificate that signs itself and others violates webpki's rules for an end-entity
            // certificate. Being in the file is enough.
            Err(_) if self.certificates.contains(certificate) => return Ok(()),
            Err(_) if !is_ours => CertificateError::UnknownIssuer,
            Err(Wrong::RequiredEkuNotFoundContext(_)) => CertificateError::InvalidPurpose,
            Err(Wrong::CaUsedAsEndEntity) => {
                other("its certificate has CA:TRUE, which only an authority may have")
            }
            // This error has a TLS alert of its own, from which the peer learns the cause.
            Err(
                Wrong::UnsupportedSignatureAlgorithmContext(_)
                | Wrong::UnsupportedSignatureAlgorithmForPublicKeyContext(_),
            ) => CertificateError::UnsupportedSignatureAlgorithmContext {
                signature_algorithm_id: Vec::new(),
                supported_algorithms: Vec::new(),
            },
            Err(_) => CertificateError::UnknownIssuer,
        };
        Err(refusal.into())
    }

    /// Returns the rights of a certificate that has passed [`Trust::check`], or `None` if it has no rights.
    /// `others` are the intermediate certificates that came with it.
    pub fn grant(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
    ) -> Option<ConnectionGrant> {
        if self.certificates.contains(certificate) {
            return Some(ConnectionGrant::ADMIN);
        }
        let parsed = EndEntityCert::try_from(certificate).ok()?;
        // A peer that would be accepted as a server gets all requests and all data anyway, so it may have all
        // rights.
        let is_server = self.shares_name
            && parsed.valid_dns_names().any(|name| name.eq_ignore_ascii_case(&self.server_name.to_str()))
            && self.check(certificate, others, UnixTime::now(), KeyUsage::server_auth()).is_ok();
        let otherwise = if is_server { Rights::ADMIN } else { Rights::default() };
        let grant = self.grants.grant_of(parsed.valid_dns_names(), otherwise);
        grant.rights.greatest().is_some().then_some(grant)
    }

    /// Returns the rights that a peer would now get for `chain`, or `None` if it would be refused.
    pub fn rights_now(&self, chain: &[CertificateDer<'_>]) -> Option<Rights> {
        let (certificate, others) = chain.split_first()?;
        self.check(certificate, others, UnixTime::now(), KeyUsage::client_auth()).ok()?;
        Some(self.grant(certificate, others)?.rights)
    }

    fn has_name_of_admin(&self, certificate: &EndEntityCert<'_>) -> bool {
        self.grants.grant_of(certificate.valid_dns_names(), Rights::default()).rights == Rights::ADMIN
    }

    /// Logs the DNS names of a signed certificate that has no rights, so that the operator can give it some.
    fn warn_of_names(&self, certificate: &CertificateDer<'_>) {
        let Ok(parsed) = EndEntityCert::try_from(certificate) else { return };
        let names = parsed.valid_dns_names().collect::<Vec<_>>().join(", ");
        let cause = format!(
            "{NO_RIGHTS} (DNS names: {names}). Give one of them rights with --allow NAME=RIGHTS, or with \
             such a line in the file .rights beside the certificate of this node. A node needs NAME=admin"
        );
        self.refusals.warn("a client or node", &cause);
    }
}

/// Verifier for the certificate of the server at one address.
#[derive(Debug)]
pub struct DialedServerVerifier {
    trust: Arc<Trust>,
    host: Option<ServerName<'static>>,
}

impl DialedServerVerifier {
    /// Creates the verifier for the server at `address`, which has the form `HOST:PORT`.
    pub fn new(trust: Arc<Trust>, address: &str) -> DialedServerVerifier {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        DialedServerVerifier { trust, host: ServerName::try_from(host.to_owned()).ok() }
    }
}

impl ServerCertVerifier for DialedServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.trust.check(certificate, others, now, KeyUsage::server_auth())?;
        // Without this check of names, every client with a signed certificate could pretend to be a server.
        let is_server = self.trust.certificates.contains(certificate)
            || EndEntityCert::try_from(certificate).is_ok_and(|parsed| {
                let has = |name: &ServerName<'_>| parsed.verify_is_valid_for_subject_name(name).is_ok();
                has(name) || self.host.as_ref().is_some_and(has) || self.trust.has_name_of_admin(&parsed)
            });
        match is_server {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(CertificateError::NotValidForName.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.supported_verify_schemes()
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
        if self.grant(certificate, others).is_none() {
            self.warn_of_names(certificate);
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(
            message,
            certificate,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(
            message,
            certificate,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
