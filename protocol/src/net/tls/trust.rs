//! Rules for the certificate of the other side.
//!
//! | certificate of a client, or of a server that connects | rights |
//! |---|---|
//! | one of the file | all |
//! | signed by one of the file, with a name that was given rights | those |
//! | signed by one of the file, for a server with the first DNS name of the own, signed one | all |
//! | other | none: it is refused |
//!
//! A server is accepted if its certificate is in the file. One that is signed by one of the file needs the
//! first DNS name of the own certificate, which is the rule of go-dqlite, or the host that was dialed, or a
//! name with all rights.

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
use super::refusals::Refusals;
use crate::net::grants::{Grant, Grants};
use crate::wire::rights::Rights;

/// Rules for the certificate of the other side.
#[derive(Debug)]
pub struct Trust {
    /// Certificates of the file. The first is the own one.
    pub certificates: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
    /// First name of the own certificate. Without a name, an address that is sent to nobody.
    pub server_name: ServerName<'static>,
    /// Whether other servers have certificates of their own with the same name. A certificate that signs
    /// itself is that of the whole cluster, and signs only clients.
    pub shares_name: bool,
    grants: Arc<Grants>,
    refusals: Arc<Refusals>,
    provider: Arc<CryptoProvider>,
}

impl Trust {
    /// Creates the rules for the certificates of a file, of which the first is the own one.
    pub fn new(
        certificates: Vec<CertificateDer<'static>>,
        grants: Arc<Grants>,
        refusals: Arc<Refusals>,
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

    /// Checks that a certificate is in the file, or is signed by one of it, and is valid at this time.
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
            // A certificate that signs itself and others breaks the rules for the certificate of a server.
            Err(_) if self.certificates.contains(certificate) => return Ok(()),
            Err(_) if !is_ours => CertificateError::UnknownIssuer,
            Err(Wrong::RequiredEkuNotFoundContext(_)) => CertificateError::InvalidPurpose,
            Err(Wrong::CaUsedAsEndEntity) => {
                other("its certificate has CA:TRUE, which only an authority may have")
            }
            // This error has an alert of its own, from which the other side learns the cause.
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

    /// Returns the rights of a certificate that was checked; `None` if it has none. `others` are the
    /// certificates that came with it.
    pub fn grant(&self, certificate: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> Option<Grant> {
        if self.certificates.contains(certificate) {
            return Some(Grant::ADMIN);
        }
        let parsed = EndEntityCert::try_from(certificate).ok()?;
        // Whoever is accepted as a server gets all requests and all data anyway.
        let is_server = self.shares_name
            && parsed.valid_dns_names().any(|name| name.eq_ignore_ascii_case(&self.server_name.to_str()))
            && self.check(certificate, others, UnixTime::now(), KeyUsage::server_auth()).is_ok();
        let otherwise = if is_server { Rights::ADMIN } else { Rights::default() };
        let grant = self.grants.grant_of(parsed.valid_dns_names(), otherwise);
        grant.rights.greatest().is_some().then_some(grant)
    }

    fn has_name_of_admin(&self, certificate: &EndEntityCert<'_>) -> bool {
        self.grants.grant_of(certificate.valid_dns_names(), Rights::default()).rights == Rights::ADMIN
    }

    /// Tells the operator which names a signed certificate without rights has.
    fn warn_of_names(&self, certificate: &CertificateDer<'_>) {
        let Ok(parsed) = EndEntityCert::try_from(certificate) else { return };
        let names = parsed.valid_dns_names().collect::<Vec<_>>().join(", ");
        let cause = format!(
            "{NO_RIGHTS} (DNS names: {names}). Give one of them rights with --allow NAME=RIGHTS, or with \
             such a line in the file .rights beside the certificate of this node. A server needs NAME=admin"
        );
        self.refusals.warn("a client or server", &cause);
    }
}

/// Rules for the certificate of the server at one address.
#[derive(Debug)]
pub struct Dialed {
    trust: Arc<Trust>,
    host: Option<ServerName<'static>>,
}

impl Dialed {
    /// Creates the rules for the server at `HOST:PORT`.
    pub fn new(trust: Arc<Trust>, address: &str) -> Dialed {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        Dialed { trust, host: ServerName::try_from(host.to_owned()).ok() }
    }
}

impl ServerCertVerifier for Dialed {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.trust.check(certificate, others, now, KeyUsage::server_auth())?;
        // Otherwise every client with a signed certificate could pretend to be a server.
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
