//! Loads this side's TLS certificates and private key from their files.
//!
//! Operators produce these files with many different tools, and a bare "invalid certificate" would leave them
//! guessing. So this module accepts DER, and PEM in UTF-8 or UTF-16 with any text around it. It also
//! recognises common formats that it cannot use, such as PKCS#12 archives and encrypted keys. Each error
//! names the file, the cause and, where possible, a command that produces a usable file.
//!
//! The module also words the warning for a certificate that has expired or is about to expire.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;

use super::x509::{Certificate, INTEGER, OCTETS, OID, SEQUENCE, elements};
use crate::net::text;

/// Maximum size of a file. The bundle of all public certificate authorities has a fifth of this size.
const FILE_BYTES_MAX: u64 = 1 << 20;

const SUPPORTED_KEYS: &str = "use the curve P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";

/// One object that was found in a certificate or key file.
enum CredentialItem {
    Certificate(CertificateDer<'static>),
    Key(PrivateKeyDer<'static>),
    /// Something that cannot be used. The text describes it and the remedy, with `FILE` in place of the path.
    Other(&'static str),
}

const ENCRYPTED: CredentialItem = CredentialItem::Other(
    "the key is encrypted with a passphrase, for which a node cannot ask: decrypt it with 'openssl pkey -in \
     FILE -out plain.key'",
);
const PKCS12: CredentialItem = CredentialItem::Other(
    "this is a PKCS#12 archive: convert it with 'openssl pkcs12 -in FILE -nodes -out both.pem', which then \
     is both certificate and key",
);
const PKCS7: CredentialItem = CredentialItem::Other(
    "this is a PKCS#7 bundle: convert it with 'openssl pkcs7 -print_certs -in FILE -out cluster.crt', and \
     -inform DER if it is binary",
);
const REQUEST: CredentialItem =
    CredentialItem::Other("this is a certificate request, which an authority has yet to sign");
const PUBLIC_KEY: CredentialItem = CredentialItem::Other("this is a public key");
const DAMAGED: CredentialItem = CredentialItem::Other(
    "the PEM is damaged or cut off: copy it again, from its BEGIN line to its END line",
);

/// Reads the certificate file and the key file. In the result, the certificate that matches the key comes
/// first, wherever it is in its file.
pub fn read(certificate: &Path, key: &Path, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>, String> {
    let in_certificate = items(certificate)?;
    let in_key = items(key)?;
    let mut chain = certificates(&in_certificate);
    if chain.is_empty() && first_key(&in_certificate).is_some() && !certificates(&in_key).is_empty() {
        let certificate = certificate.display();
        let key = key.display();
        return Err(format!(
            "certificate and key are swapped: {certificate} is the key, {key} the certificate"
        ));
    }
    if chain.is_empty() {
        return Err(missing(certificate, "certificate", &in_certificate));
    }
    let private = first_key(&in_key).ok_or_else(|| missing(key, "private key", &in_key))?;
    let facts: Option<Vec<_>> = chain.iter().map(|der| Certificate::parse(der)).collect();
    let facts = facts.ok_or_else(|| about(certificate, "a certificate in this file is damaged"))?;
    let signer = provider.key_provider.load_private_key(private.clone_key()).map_err(|_| {
        about(
            key,
            &match facts[0].unsupported_key() {
                Some(kind) => {
                    format!("the key of the certificate is {kind}, which is not supported: {SUPPORTED_KEYS}")
                }
                None => format!(
                    "the key is damaged, lacks its public part, or is not supported: {SUPPORTED_KEYS}"
                ),
            },
        )
    })?;
    let public = signer.public_key();
    let own =
        facts.iter().position(|facts| public.as_ref().is_none_or(|public| **public == *facts.key.whole));
    let own =
        own.ok_or_else(|| about(key, &format!("not the key of a certificate in {}", certificate.display())))?;
    if !facts[own].is_version_3 {
        let cause = "the certificate has X.509 version 1, and version 3 is needed: make it again with a \
                     DNS name (openssl req -addext subjectAltName=DNS:NAME, or openssl x509 -extfile)";
        return Err(about(certificate, cause));
    }
    chain[..=own].rotate_right(1);
    Ok(Arc::new(CertifiedKey::new(chain, signer)))
}

fn about(path: &Path, cause: &str) -> String {
    format!("{}: {cause}", path.display())
}

fn certificates(items: &[CredentialItem]) -> Vec<CertificateDer<'static>> {
    let certificate = |item: &CredentialItem| match item {
        CredentialItem::Certificate(certificate) => Some(certificate.clone()),
        _ => None,
    };
    items.iter().filter_map(certificate).collect()
}

fn first_key(items: &[CredentialItem]) -> Option<&PrivateKeyDer<'static>> {
    items.iter().find_map(|item| match item {
        CredentialItem::Key(key) => Some(key),
        _ => None,
    })
}

/// Returns the error message for a file that lacks the `wanted` object. The message says what the file
/// contains instead.
fn missing(path: &Path, wanted: &str, items: &[CredentialItem]) -> String {
    let other = items.iter().find(|item| matches!(item, CredentialItem::Other(_)));
    let instead = match other.or(items.first()) {
        Some(CredentialItem::Other(text)) => text.replace("FILE", &path.display().to_string()),
        Some(CredentialItem::Certificate(_)) => "it has only a certificate".into(),
        Some(CredentialItem::Key(_)) => "it has only a private key".into(),
        None => "expected PEM, which has a line that begins with -----BEGIN, or DER".into(),
    };
    about(path, &format!("no {wanted} in this file: {instead}"))
}

fn items(path: &Path) -> Result<Vec<CredentialItem>, String> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    match read.map_err(|error| about(path, &error.to_string()))? as u64 {
        0 => return Err(about(path, "the file is empty")),
        1..=FILE_BYTES_MAX => {}
        _ => return Err(about(path, "the file is larger than 1 MiB, so it is no certificate or key")),
    }
    // The text around PEM may have any encoding.
    let text = text::decode(&bytes).unwrap_or_else(|| String::from_utf8_lossy(&bytes).into_owned());
    if text.starts_with("LS0tLS1CRUdJTi") {
        let path = path.display();
        return Err(format!(
            "{path}: the PEM is encoded in base64 once more: decode it with 'base64 -d {path}'"
        ));
    }
    let mut items = Vec::new();
    for section in text.split("-----BEGIN ").skip(1) {
        // A damaged section is an error, because silently dropping a certificate would lock its owner out.
        items.extend(pem_item(section).map_err(|()| missing(path, "complete content", &[DAMAGED]))?);
    }
    if items.is_empty() {
        let sequences = elements(&bytes).take_while(|element| element.tag == SEQUENCE);
        items.extend(sequences.filter_map(|element| der_item(element.whole)));
    }
    Ok(items)
}

/// Parses one PEM section, given the text after "-----BEGIN ". Returns `None` for a section that is
/// irrelevant here, such as EC PARAMETERS.
fn pem_item(section: &str) -> Result<Option<CredentialItem>, ()> {
    let (label, rest) = section.split_once("-----").ok_or(())?;
    let (body, _) = rest.split_once("-----END ").ok_or(())?;
    Ok(Some(match label {
        _ if label == "ENCRYPTED PRIVATE KEY" || body.contains("Proc-Type:") => ENCRYPTED,
        // In a TRUSTED CERTIFICATE, OpenSSL's trust settings follow the certificate, so take only the first
        // element.
        "CERTIFICATE" | "X509 CERTIFICATE" | "TRUSTED CERTIFICATE" => {
            CredentialItem::Certificate(elements(&base64(body)?).next().ok_or(())?.whole.to_vec().into())
        }
        "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" | "DSA PRIVATE KEY" => {
            CredentialItem::Key(PrivateKeyDer::try_from(base64(body)?).map_err(drop)?)
        }
        "OPENSSH PRIVATE KEY" => {
            CredentialItem::Other("this is a key for SSH, and not that of a certificate")
        }
        "CERTIFICATE REQUEST" | "NEW CERTIFICATE REQUEST" => REQUEST,
        "PUBLIC KEY" | "RSA PUBLIC KEY" => PUBLIC_KEY,
        "PKCS7" => PKCS7,
        _ => return Ok(None),
    }))
}

/// Decodes the base64 body of a PEM section. Tolerates the indentation that YAML adds, and the escaped line
/// ends of JSON and of environment variables.
fn base64(body: &str) -> Result<Vec<u8>, ()> {
    let digits: String = body.replace("\\n", "").replace("\\r", "").split_whitespace().collect();
    let plain = format!("-----BEGIN CERTIFICATE-----\n{digits}\n-----END CERTIFICATE-----\n");
    CertificateDer::from_pem_slice(plain.as_bytes()).map(|bytes| bytes.to_vec()).map_err(drop)
}

/// Recognises what a DER sequence contains by the tags of its first elements.
fn der_item(bytes: &[u8]) -> Option<CredentialItem> {
    if Certificate::parse(bytes).is_some() {
        return Some(CredentialItem::Certificate(bytes.to_vec().into()));
    }
    let parts = elements(bytes).next()?.parts();
    Some(match parts.iter().map(|part| part.tag).collect::<Vec<_>>()[..] {
        [INTEGER, ..] if parts[0].content == [3] => PKCS12,
        [INTEGER, ..] => CredentialItem::Key(PrivateKeyDer::try_from(bytes.to_vec()).ok()?),
        [OID, ..] => PKCS7,
        [SEQUENCE, OCTETS] => ENCRYPTED,
        [SEQUENCE, _] => PUBLIC_KEY,
        [SEQUENCE, SEQUENCE, _] => REQUEST,
        _ => return None,
    })
}

/// Follows the chain of issuers from the first certificate in `all`. Returns the certificate in that chain
/// that expires first, with its position in the chain.
pub(super) fn first_to_expire<'a>(all: &'a [Certificate<'a>]) -> Option<(usize, &'a Certificate<'a>)> {
    // During a renewal, the file has two CA certificates with the same name. Use the one that expires later.
    let issuer = |signed: &&Certificate<'_>| {
        let named =
            all.iter().filter(|other| signed.issuer != signed.subject && other.subject == signed.issuer);
        named.max_by_key(|other| other.not_after.unix_s)
    };
    let used = std::iter::successors(all.first(), issuer).take(all.len());
    used.enumerate().min_by_key(|(_, certificate)| certificate.not_after.unix_s)
}

/// Returns a warning if this side's certificate is not valid at the Unix time `now_s`, or if it or one of its
/// issuers has expired or expires within `notice_s` seconds.
pub fn validity_warning(chain: &[CertificateDer<'_>], now_s: i64, notice_s: i64) -> Option<String> {
    const DAY_S: i64 = 86_400;
    let all: Vec<_> = chain.iter().filter_map(|der| Certificate::parse(der)).collect();
    let (position, first) = first_to_expire(&all)?;
    let which = if position == 0 { "the certificate" } else { "the certificate of the authority" };
    let begin = &all.first()?.not_before;
    let Certificate { not_after: end, .. } = first;
    let remedy = "replace the files on all nodes and clients; a running node reads them again";
    match end.unix_s - now_s {
        ..0 => Some(format!("{which} has expired on {}, so new connections fail: {remedy}", end.text)),
        _ if now_s < begin.unix_s => {
            Some(format!("the certificate is not valid before {}: compare the clocks", begin.text))
        }
        0..DAY_S => Some(format!("{which} expires on {}, within a day: {remedy}", end.text)),
        left_s if left_s < notice_s => {
            Some(format!("{which} expires on {}, within {} days: {remedy}", end.text, left_s / DAY_S + 1))
        }
        _ => None,
    }
}
