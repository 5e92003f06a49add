//! Extracts information from TLS certificates, so that a node can show it to operators.
//!
//! Operators need to see when the node's certificate expires, and which DNS names are in the certificate of
//! each connected client. Those names matter because operators grant and revoke access rights by name.
//!
//! This module also supplies certificate names to the check for revocations that do not work. For example,
//! revoking a name has no effect if the client's certificate is itself in the node's file of trusted
//! certificates, because such a certificate always has all rights.
//!
//! The functions here only report. They never decide whether a certificate is accepted; the module `trust`
//! does that.

use std::time::{Duration, SystemTime};

use tokio_rustls::rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

use super::Tls;
use super::credentials::first_to_expire;
use super::x509::Certificate;
use crate::net::grants::RightsFindings;
use crate::net::stream::ShownCertificate;

/// Maximum number of a certificate's DNS names that reports show.
const NAMES_MAX: usize = 4;

impl Tls {
    /// Returns the earliest expiry of this side's certificate and of its issuers.
    pub fn expires_at(&self) -> Option<SystemTime> {
        expires_at(&self.current().trust.certificates)
    }

    /// Returns messages about this node's access rights that do not have the intended effect.
    pub fn rights_findings(&self) -> RightsFindings {
        let trust = self.current().trust;
        let mut names = Vec::new();
        for certificate in trust.certificates.iter().filter_map(|der| EndEntityCert::try_from(der).ok()) {
            names.extend(certificate.valid_dns_names().map(str::to_lowercase));
        }
        self.grants.findings(&trust.server_name.to_str().to_lowercase(), &names)
    }

    /// Returns a checksum of the rights that were set with `--allow` or through the API, for comparison
    /// between nodes. If nodes have individual signed certificates, each node gives `admin` to all nodes but
    /// itself, so that right is left out.
    pub fn allow_digest(&self) -> String {
        self.grants.given_digest(!self.current().trust.shares_name)
    }

    /// Removes the cluster's DNS name from the description of a peer's certificate, if the certificate has
    /// other names. Every client certificate carries that name because go-dqlite needs it, so the name
    /// identifies nobody.
    pub fn omit_cluster_name(&self, certificate: &mut ShownCertificate) {
        let trust = self.current().trust;
        let is_other = |name: &String| !name.eq_ignore_ascii_case(&trust.server_name.to_str());
        if certificate.names.iter().any(is_other) {
            certificate.names.retain(is_other);
        }
    }
}

/// Returns the names and the expiry of the certificate that a peer has presented, which is the first in
/// `chain`.
pub fn shown(chain: &[CertificateDer<'_>]) -> Option<ShownCertificate> {
    let parsed = EndEntityCert::try_from(chain.first()?).ok()?;
    let names = parsed.valid_dns_names().take(NAMES_MAX).map(String::from).collect();
    Some(ShownCertificate { names, expires_at: expires_at(chain)? })
}

pub(super) fn expires_at(chain: &[CertificateDer<'_>]) -> Option<SystemTime> {
    let all: Vec<_> = chain.iter().filter_map(|der| Certificate::parse(der)).collect();
    let (_, first) = first_to_expire(&all)?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(first.not_after.unix_s.try_into().unwrap_or(0)))
}
