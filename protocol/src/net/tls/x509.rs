//! Parses the parts of an X.509 certificate that rustls does not expose: its version, its validity dates, and
//! the type of its key.
//!
//! These facts make messages specific, such as "expires on 2030-01-31" or "RSA with 1024 bits is not
//! supported". They never decide whether a peer's certificate is accepted; rustls and webpki do that. A
//! minimal DER reader is therefore enough:
//!
//! ```text
//! Certificate     SEQUENCE { TBSCertificate, ... }                                  RFC 5280, 4.1
//! TBSCertificate  SEQUENCE { [0] version (absent in version 1), serial, signature algorithm, issuer,
//!                            SEQUENCE { not before, not after }, subject, public key, ... }
//! ```

/// Tag of an INTEGER.
pub const INTEGER: u8 = 0x02;
/// Tag of an OCTET STRING.
pub const OCTETS: u8 = 0x04;
/// Tag of an OBJECT IDENTIFIER.
pub const OID: u8 = 0x06;
/// Tag of a SEQUENCE.
pub const SEQUENCE: u8 = 0x30;
const BITS: u8 = 0x03;
const UTC_TIME: u8 = 0x17;
const VERSION: u8 = 0xa0;

// Object identifiers of keys and curves: RFC 3279, 4055, 5480, 5639 and 8410.
const RSA: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01";
const RSA_PSS: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a";
const DSA: &[u8] = b"\x2a\x86\x48\xce\x38\x04\x01";
const EC: &[u8] = b"\x2a\x86\x48\xce\x3d\x02\x01";
const ED25519: &[u8] = b"\x2b\x65\x70";
const ED448: &[u8] = b"\x2b\x65\x71";
const P256: &[u8] = b"\x2a\x86\x48\xce\x3d\x03\x01\x07";
const P384: &[u8] = b"\x2b\x81\x04\x00\x22";
const P521: &[u8] = b"\x2b\x81\x04\x00\x23";
const SECP256K1: &[u8] = b"\x2b\x81\x04\x00\x0a";

/// One DER element, which consists of a tag, a length and content.
#[derive(Debug, Clone, Copy)]
pub struct Element<'a> {
    /// The tag, which gives the type of the element.
    pub tag: u8,
    /// The bytes after the tag and the length.
    pub content: &'a [u8],
    /// Bytes of the whole element.
    pub whole: &'a [u8],
}

/// Iterates over the consecutive DER elements in `bytes`. Stops before the first malformed element.
pub fn elements(mut bytes: &[u8]) -> impl Iterator<Item = Element<'_>> {
    std::iter::from_fn(move || {
        let (tag, length, header) = match *bytes {
            [tag, length @ 0..=0x7f, ..] => (tag, usize::from(length), 2),
            [tag, 0x81, length, ..] => (tag, usize::from(length), 3),
            [tag, 0x82, high, low, ..] => (tag, usize::from(u16::from_be_bytes([high, low])), 4),
            _ => return None,
        };
        let (whole, rest) = bytes.split_at_checked(header + length)?;
        bytes = rest;
        Some(Element { tag, content: &whole[header..], whole })
    })
}

impl<'a> Element<'a> {
    /// Parses the content of a sequence into its elements.
    pub fn parts(&self) -> Vec<Element<'a>> {
        elements(self.content).collect()
    }
}

/// A point in time from a certificate.
#[derive(Debug)]
pub struct CertificateTime {
    /// Seconds since the Unix epoch.
    pub unix_s: i64,
    /// The time for messages, as in "2030-01-31 12:00 UTC".
    pub text: String,
}

/// The fields of a certificate that messages need.
#[derive(Debug)]
pub struct Certificate<'a> {
    /// Whether the certificate has version 3, the only one with extensions.
    pub is_version_3: bool,
    /// DER-encoded name of the issuer.
    pub issuer: &'a [u8],
    /// DER-encoded name of the subject.
    pub subject: &'a [u8],
    /// Start of the validity period.
    pub not_before: CertificateTime,
    /// End of the validity period.
    pub not_after: CertificateTime,
    /// The public key with its algorithm (`SubjectPublicKeyInfo`).
    pub key: Element<'a>,
}

impl<'a> Certificate<'a> {
    /// Parses a DER-encoded certificate. Returns `None` if it is malformed.
    pub fn parse(bytes: &'a [u8]) -> Option<Certificate<'a>> {
        let fields = elements(bytes).next()?.parts().first()?.parts();
        let version = fields.first().filter(|first| first.tag == VERSION);
        let [_, _, issuer, validity, subject, key, ..] = fields[usize::from(version.is_some())..] else {
            return None;
        };
        let [not_before, not_after] = validity.parts()[..] else { return None };
        Some(Certificate {
            is_version_3: version.is_some_and(|version| version.content == [INTEGER, 1, 2]),
            issuer: issuer.content,
            subject: subject.content,
            not_before: moment(not_before)?,
            not_after: moment(not_after)?,
            key,
        })
    }

    /// Describes the type of the certificate's key if rustls cannot sign with such a key.
    pub fn unsupported_key(&self) -> Option<String> {
        let [algorithm, Element { tag: BITS, content: [0, key @ ..], .. }] = self.key.parts()[..] else {
            return None;
        };
        let algorithm = algorithm.parts();
        let curve = algorithm.get(1).filter(|curve| curve.tag == OID).map(|curve| curve.content);
        let kind = match (algorithm.first()?.content, curve) {
            (ED25519, _) => return None,
            (RSA, _) => {
                let modulus = elements(key).next()?.parts().first()?.content;
                let bits = 8 * modulus.iter().skip_while(|byte| **byte == 0).count();
                return (!(2048..=4096).contains(&bits)).then(|| format!("RSA with {bits} bits"));
            }
            (EC, Some(P256 | P384)) if key.first() == Some(&4) => return None,
            (EC, Some(P256 | P384)) => "a compressed point of a curve",
            (EC, Some(P521)) => "on the curve P-521",
            (EC, Some(SECP256K1)) => "on the curve secp256k1",
            (EC, Some(_)) => "on an unusual curve",
            (EC, None) => "on a curve with explicit parameters instead of a name",
            (RSA_PSS, _) => "restricted to RSA-PSS",
            (DSA, _) => "for DSA",
            (ED448, _) => "for Ed448",
            _ => "for an unknown algorithm",
        };
        Some(kind.into())
    }
}

/// Parses a time of the form `YYMMDDHHMMSSZ` or `YYYYMMDDHHMMSSZ`.
fn moment(time: Element<'_>) -> Option<CertificateTime> {
    let digits = time.content.strip_suffix(b"Z").filter(|digits| digits.iter().all(u8::is_ascii_digit))?;
    let pairs =
        digits.as_chunks::<2>().0.iter().map(|pair| i64::from((pair[0] - b'0') * 10 + (pair[1] - b'0')));
    let mut numbers: Vec<i64> = pairs.collect();
    if time.tag == UTC_TIME {
        numbers.insert(0, if *numbers.first()? < 50 { 20 } else { 19 });
    }
    let [century, year, month, day, hour, minute, second] = numbers[..] else { return None };
    let year = century * 100 + year;
    // Years begin in March here, so that a leap day is the last day of its year.
    let (years, months) = if month <= 2 { (year - 1, month + 9) } else { (year, month - 3) };
    let days = years * 365 + years / 4 - years / 100 + years / 400 + (153 * months + 2) / 5 + day - 719_469;
    Some(CertificateTime {
        unix_s: ((days * 24 + hour) * 60 + minute) * 60 + second,
        text: format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02} UTC"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_times_are_converted() {
        let seconds = |tag, text: &str| {
            moment(Element { tag, content: text.as_bytes(), whole: &[] }).map(|moment| moment.unix_s)
        };
        assert_eq!(seconds(UTC_TIME, "700101000000Z"), Some(0));
        assert_eq!(seconds(UTC_TIME, "000229120000Z"), Some(951_825_600));
        assert_eq!(seconds(0x18, "99991231235959Z"), Some(253_402_300_799));
        assert_eq!(seconds(UTC_TIME, "0002291200Z"), None);
    }
}
