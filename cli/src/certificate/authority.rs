//! Signs client certificates with the certificate and private key of a cluster, for
//! `dqlite certificate client`.
//!
//! The operator may have created the cluster's files with another tool, such as OpenSSL. This module
//! therefore loads them with the same rustls-based code as a node, so that it accepts the same file formats
//! and key types. The `rcgen` crate builds the new certificate, and a small adapter lets `rcgen` sign with
//! the key that rustls has loaded.
//!
//! This module also needs four fields of the cluster's certificate:
//!
//! * the subject, which becomes the issuer of the new certificate;
//! * the CA flag, without which the certificate may not sign others;
//! * the DNS names, the first of which is repeated in the new certificate;
//! * the key identifier, by which a verifier finds the key that has signed the new certificate.
//!
//! The last three fields are X.509 extensions. This module reads the subject and the extensions directly from
//! their DER encoding (RFC 5280, section 4.1):
//!
//! ```text
//! subject     SEQUENCE OF SET { SEQUENCE { OID, text } }
//! extensions  [3] { SEQUENCE OF SEQUENCE { OID, critical (optional), OCTET STRING { value } } }
//! ```

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use dqlite::tooling::certificates::{Certificate, Element, elements, read};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, DnValue, Issuer, KeyIdMethod, KeyPair, PublicKeyData,
    SignatureAlgorithm, SigningKey,
};
use tokio_rustls::rustls::SignatureScheme;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::sign::{CertifiedKey, Signer};

use super::cannot_sign;

// DER tags.
const BOOLEAN: u8 = 0x01;
const PRINTABLE_STRING: u8 = 0x13;
const TELETEX_STRING: u8 = 0x14;
const IA5_STRING: u8 = 0x16;
const DNS_NAME: u8 = 0x82;
const EXTENSIONS: u8 = 0xa3;

// The DER-encoded object identifiers of the X.509 extensions subjectKeyIdentifier, subjectAltName and
// basicConstraints.
const KEY_IDENTIFIER: &[u8] = b"\x55\x1d\x0e";
const ALTERNATIVE_NAMES: &[u8] = b"\x55\x1d\x11";
const BASIC_CONSTRAINTS: &[u8] = b"\x55\x1d\x13";

/// The signature algorithm for each supported key type, as rustls and as rcgen name it.
static ALGORITHMS: [(SignatureScheme, &SignatureAlgorithm); 4] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
    (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
    (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
    (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
];

/// The cluster's certificate and private key, in their role as the certificate authority for clients.
pub struct Authority {
    /// The DNS names among the certificate's subject alternative names, in their original order.
    pub names: Vec<String>,
    /// The time at which the certificate expires, as Unix time in seconds.
    pub end_s: i64,
    /// The private key, and all certificates in the certificate file. The first certificate belongs to the
    /// key.
    files: Arc<CertifiedKey>,
}

impl Authority {
    /// Loads the certificate and its key. Fails if the certificate has expired at the Unix time `now_s`, or
    /// lacks the flag `CA:TRUE`.
    pub fn read(certificate: &Path, key: &Path, now_s: i64) -> Result<Authority> {
        if !certificate.exists() && !key.exists() {
            bail!(
                "there is no {}. Give the cluster's certificate and key with --cert and --key. For a new \
                 cluster, create these files with `certificate cluster`",
                certificate.display()
            );
        }
        // Use the `ring` provider, which the dqlite library links anyway. `protocol/src/net/tls/mod.rs`
        // explains that choice.
        #[allow(deprecated)]
        let files = read(certificate, key, &ring::default_provider()).map_err(anyhow::Error::msg)?;
        let own = &*files.cert[0];
        let path = certificate.display();
        let end = parse_certificate(own)?.not_after;
        if end.unix_s <= now_s {
            bail!(
                "{path} has expired on {}: renew the cluster's certificate before you sign client \
                 certificates with it",
                end.text
            );
        }
        let constraints = extension(own, BASIC_CONSTRAINTS).map(|value| value.parts()).unwrap_or_default();
        if !constraints.first().is_some_and(|is_ca| is_ca.tag == BOOLEAN && is_ca.content != [0]) {
            bail!(
                "{path} may not sign other certificates, because it lacks CA:TRUE. Use --cert to give the \
                 certificate of the cluster or of its certificate authority"
            );
        }
        let names = extension(own, ALTERNATIVE_NAMES).map(|value| value.parts()).unwrap_or_default();
        let names = names.iter().filter(|name| name.tag == DNS_NAME);
        let names = names.map(|name| String::from_utf8_lossy(name.content).into_owned()).collect();
        Ok(Authority { names, end_s: end.unix_s, files })
    }

    /// Issues a certificate for `key`. Returns PEM text with the new certificate, followed by all
    /// certificates from the cluster's certificate file, which the client must trust.
    pub fn sign(&self, mut params: CertificateParams, key: &KeyPair) -> Result<String> {
        const UNUSUAL: &str = "the subject of the cluster's certificate has repeated or unusual parts: sign \
                               the client with the tool that has made that certificate";
        let own = &*self.files.cert[0];
        let Certificate { subject, key: public, .. } = parse_certificate(own)?;
        let mut issuer = CertificateParams::default();
        issuer.distinguished_name = distinguished_name(subject).context(UNUSUAL)?;
        // While the cluster certificate is being rotated, the old and the new certificate can have the same
        // subject. The key identifier shows a verifier which of the two has signed the client certificate.
        if let Some(identifier) = extension(own, KEY_IDENTIFIER) {
            issuer.key_identifier_method = KeyIdMethod::PreSpecified(identifier.content.to_vec());
            params.use_authority_key_identifier_extension = true;
        }
        let signing_key = ALGORITHMS.iter().find_map(|(scheme, algorithm)| {
            let public = public.parts().get(1)?.content.get(1..)?;
            Some(RustlsSigningKey { signer: self.files.key.choose_scheme(&[*scheme])?, algorithm, public })
        });
        let signing_key = signing_key.context("the key of the cluster cannot sign certificates")?;
        let signed = params.signed_by(key, &Issuer::new(issuer, signing_key)).map_err(cannot_sign)?;
        // Verifiers compare the issuer with the authority's subject byte for byte. rcgen has encoded the name
        // anew, so check that the bytes are unchanged.
        if parse_certificate(signed.der())?.issuer != subject {
            bail!(UNUSUAL);
        }
        let chain = [signed.der()].into_iter().chain(&self.files.cert);
        let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        Ok(chain.map(|der| pem::encode_config(&pem::Pem::new("CERTIFICATE", der.to_vec()), config)).collect())
    }
}

/// Adapts a signing key of rustls to the traits that rcgen needs for signing.
struct RustlsSigningKey<'a> {
    signer: Box<dyn Signer>,
    algorithm: &'static SignatureAlgorithm,
    public: &'a [u8],
}

impl PublicKeyData for RustlsSigningKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.public
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl SigningKey for RustlsSigningKey<'_> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer.sign(message).map_err(|_| rcgen::Error::RingUnspecified)
    }
}

fn parse_certificate(certificate: &[u8]) -> Result<Certificate<'_>> {
    Certificate::parse(certificate).context("the certificate is damaged")
}

/// Returns the value of the extension `oid` in a DER-encoded certificate, or `None` if the certificate has no
/// such extension.
fn extension<'a>(certificate: &'a [u8], oid: &[u8]) -> Option<Element<'a>> {
    let fields = elements(certificate).next()?.parts().first()?.parts();
    let all = fields.iter().find(|field| field.tag == EXTENSIONS)?.parts().first()?.parts();
    let parts =
        all.iter().map(Element::parts).find(|parts| parts.first().is_some_and(|id| id.content == oid))?;
    elements(parts.last()?.content).next()
}

/// Converts the content of a DER-encoded `Name` to rcgen's type. Returns `None` if an attribute is malformed
/// or rcgen cannot represent its text.
fn distinguished_name(encoded: &[u8]) -> Option<DistinguishedName> {
    let mut name = DistinguishedName::new();
    for part in elements(encoded) {
        let [oid, value] = part.parts().first()?.parts()[..] else { return None };
        let oid = yasna::parse_der(oid.whole, |reader| reader.read_oid()).ok()?;
        let text = str::from_utf8(value.content).ok()?;
        let value = match value.tag {
            PRINTABLE_STRING => DnValue::PrintableString(text.try_into().ok()?),
            TELETEX_STRING => DnValue::TeletexString(text.try_into().ok()?),
            IA5_STRING => DnValue::Ia5String(text.try_into().ok()?),
            _ => DnValue::Utf8String(text.to_owned()),
        };
        name.push(DnType::from_oid(oid.components()), value);
    }
    Some(name)
}
