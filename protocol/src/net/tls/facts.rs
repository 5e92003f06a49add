//! Names and expiry of certificates, for reports. They never decide whether a certificate is accepted.

use std::time::{Duration, SystemTime};

use tokio_rustls::rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

use super::Tls;
use super::credentials::first_to_expire;
use super::x509::Certificate;
use crate::net::grants::Findings;
use crate::net::stream::ShownCertificate;

/// Number of the DNS names of a certificate that reports show.
const NAMES_MAX: usize = 4;

impl Tls {
    /// Returns when the own certificate expires, or one that has signed it if that is earlier.
    pub fn expires_at(&self) -> Option<SystemTime> {
        expires_at(&self.current().trust.certificates)
    }

    /// Returns the rights of this node that have no effect.
    pub fn rights_findings(&self) -> Findings {
        let trust = self.current().trust;
        let mut names = Vec::new();
        for certificate in trust.certificates.iter().filter_map(|der| EndEntityCert::try_from(der).ok()) {
            names.extend(certificate.valid_dns_names().map(str::to_lowercase));
        }
        self.grants.findings(&trust.server_name.to_str().to_lowercase(), &names)
    }

    /// Returns a checksum of the rights that the program has given. Nodes with signed certificates of their
    /// own each give `admin` to the others, so there this right does not count.
    pub fn allow_digest(&self) -> String {
        self.grants.given_digest(!self.current().trust.shares_name)
    }

    /// Removes the name of the cluster from a certificate that has others. Those of clients have it for the
    /// sake of go-dqlite, so it tells nobody apart.
    pub fn omit_cluster_name(&self, certificate: &mut ShownCertificate) {
        let trust = self.current().trust;
        let is_other = |name: &String| !name.eq_ignore_ascii_case(&trust.server_name.to_str());
        if certificate.names.iter().any(is_other) {
            certificate.names.retain(is_other);
        }
    }
}

/// Describes the certificate that the other side has shown, which is the first of the chain.
pub fn shown(chain: &[CertificateDer<'_>]) -> Option<ShownCertificate> {
    let parsed = EndEntityCert::try_from(chain.first()?).ok()?;
    let names = parsed.valid_dns_names().take(NAMES_MAX).map(String::from).collect();
    Some(ShownCertificate { names, expires_at: expires_at(chain)? })
}

fn expires_at(chain: &[CertificateDer<'_>]) -> Option<SystemTime> {
    let all: Vec<_> = chain.iter().filter_map(|der| Certificate::parse(der)).collect();
    let (_, first) = first_to_expire(&all)?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(first.not_after.unix_s.try_into().unwrap_or(0)))
}
