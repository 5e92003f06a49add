//! Certificates and keys as OpenSSL and editors write them. Each kind works, or is refused with its cause.

use std::fs;
use std::process::Command;

use tempfile::TempDir;
use tokio_rustls::rustls::ProtocolVersion;
use tokio_rustls::rustls::version::TLS12;

use super::tests::{connect, read, socket_pair, soon};
use super::*;
use crate::wire::access::Access;
use crate::wire::rights::Rights;

/// Functions for the scripts below. `own NAME [OPTIONS]` makes a certificate that signs itself, and
/// `signed NAME EXTENSIONS [OPTIONS]` one that the authority `ca` signs, with that of the authority after it.
const FUNCTIONS: &str = r#"
    KEY='ec -pkeyopt ec_paramgen_curve:P-256'
    own() {
        n=$1; shift
        openssl req -x509 -newkey $KEY -nodes -days 30 -keyout $n.key -out $n.crt -subj /CN=$n \
            -addext subjectAltName=DNS:$n "$@"
    }
    signed() {
        n=$1; printf "$2\n" > $n.ext; shift 2
        openssl req -newkey $KEY -nodes -keyout $n.key -out $n.csr -subj /CN=$n
        openssl x509 -req -in $n.csr -CA ca.crt -CAkey ca.key -days 60 -extfile $n.ext -out $n.crt "$@"
        cat ca.crt >> $n.crt
    }
    edit() { f=$1; shift; "$@" < $f > edited; mv edited $f; }
    both() { edit a.crt "$@"; edit a.key "$@"; }
"#;

/// Folder with files that a script has made.
struct Made(TempDir);

impl Made {
    fn by(script: &str) -> Made {
        let made = Made(TempDir::new().unwrap());
        made.run(script);
        made
    }

    fn run(&self, script: &str) {
        let mut shell = Command::new("sh");
        let done =
            shell.args(["-ec", &format!("{FUNCTIONS}{script}")]).current_dir(&self.0).output().unwrap();
        assert!(done.status.success(), "{script}: {}", String::from_utf8_lossy(&done.stderr));
    }

    fn load(&self, name: &str) -> Result<Tls, String> {
        let path = |suffix| self.0.path().join(format!("{name}.{suffix}"));
        Tls::load(&path("crt"), &path("key"))
    }

    fn tls(&self, name: &str) -> Tls {
        self.load(name).unwrap()
    }
}

#[tokio::test]
async fn files_in_every_encoding_and_order_work() {
    for script in [
        r"both sed '1s/^/\xef\xbb\xbf/'",
        "both iconv -t UTF-16",
        r"both tr '\n' '\r'",
        "both sed 's/^/    /'",
        r"both tr -d '\n'",
        r"both sed -z 's/\n/\\n/g'",
        r"both sed '1s/^/friendlyName: J\xfcrgen\n/'",
        "edit a.crt openssl x509 -outform DER; edit a.key openssl pkcs8 -topk8 -nocrypt -outform DER",
        "edit a.key openssl ec -outform DER",
        "edit a.crt openssl x509 -addtrust serverAuth",
        "own b; edit a.crt cat b.crt -",
        "own ca; signed a subjectAltName=DNS:a; edit a.crt openssl x509",
        "KEY=rsa:2048; own a; edit a.key openssl rsa -traditional -outform DER",
    ] {
        let tls = Made::by(&format!("own a; {script}")).load("a").unwrap_or_else(|e| panic!("{script}: {e}"));
        assert_eq!(connect(&tls, &tls).await, Ok(Rights::ADMIN), "{script}");
    }
}

#[test]
fn unusable_files_are_refused_with_their_name_and_the_cause() {
    let curve = |name| format!("KEY='ec -pkeyopt ec_paramgen_curve:{name}'; own a");
    for (script, file, cause) in [
        (&*curve("P-521"), "a.key", "on the curve P-521"),
        (&curve("secp256k1"), "a.key", "on the curve secp256k1"),
        (&curve("brainpoolP256r1"), "a.key", "unusual curve"),
        (&curve("P-256 -pkeyopt ec_param_enc:explicit"), "a.key", "explicit parameters"),
        ("KEY=rsa:1024; own a", "a.key", "RSA with 1024 bits"),
        ("KEY=ed448; own a", "a.key", "Ed448"),
        ("edit a.key openssl ec -no_public", "a.key", "lacks its public part"),
        ("edit a.key openssl ec -aes128 -passout pass:abcd", "a.key", "passphrase"),
        ("edit a.key openssl pkcs8 -topk8 -passout pass:abcd -outform DER", "a.key", "passphrase"),
        ("mv a.key b; mv a.crt a.key; mv b a.crt", "a.crt", "swapped"),
        ("cp a.crt a.key", "a.key", "only a certificate"),
        ("cp a.key a.crt", "a.crt", "only a private key"),
        ("edit a.key openssl pkey -pubout", "a.key", "public key"),
        ("own b; cp b.key a.key", "a.key", "not the key of a certificate"),
        ("openssl req -new -key a.key -subj /CN=a -out a.crt", "a.crt", "certificate request"),
        ("edit a.crt openssl pkcs12 -export -inkey a.key -passout pass:", "a.crt", "PKCS#12"),
        ("edit a.crt openssl crl2pkcs7 -nocrl -certfile a.crt -outform DER", "a.crt", "PKCS#7"),
        ("edit a.crt base64", "a.crt", "base64 -d"),
        ("own b; head -n 3 b.crt >> a.crt", "a.crt", "cut off"),
        ("edit a.crt sed 4d", "a.crt", "damaged"),
        (": > a.key", "a.key", "empty"),
        ("echo hello > a.crt", "a.crt", "expected PEM"),
        ("ln -sf /dev/zero a.crt", "a.crt", "larger than"),
    ] {
        let error = Made::by(&format!("own a; {script}")).load("a").err().expect(script);
        assert!(error.contains(file) && error.contains(cause), "{script}: {error}");
    }
}

#[test]
fn the_advised_commands_make_the_files_usable() {
    for (script, password, then) in [
        ("edit a.key openssl pkcs8 -topk8 -passout pass:abcd", "-passin pass:abcd", "mv plain.key a.key"),
        (
            "edit a.crt openssl pkcs12 -export -inkey a.key -passout pass:abcd",
            "-passin pass:abcd",
            "cp both.pem a.crt; cp both.pem a.key",
        ),
        ("edit a.crt openssl crl2pkcs7 -nocrl -certfile a.crt", "", "mv cluster.crt a.crt"),
        ("edit a.crt base64", "> decoded", "mv decoded a.crt"),
    ] {
        let made = Made::by(&format!("own a; {script}"));
        let error = made.load("a").err().unwrap();
        made.run(&format!("{} {password}; {then}", error.split('\'').nth(1).unwrap()));
        made.tls("a");
    }
}

#[tokio::test]
async fn nodes_with_certificates_of_their_own_need_a_common_name_or_rights() {
    let made = Made::by(
        r"own ca; signed one subjectAltName=DNS:db.test,DNS:one; signed two subjectAltName=DNS:DB.test,DNS:two
          signed other subjectAltName=DNS:other; signed host subjectAltName=DNS:host,IP:127.0.0.1
          signed wild 'subjectAltName=DNS:*.x.test,IP:127.0.0.1'
          signed x subjectAltName=DNS:a.x.test,IP:127.0.0.1
          signed client 'subjectAltName=DNS:db.test\nextendedKeyUsage=clientAuth'
          signed same subjectAltName=DNS:ca",
    );
    let [one, two, other, host] = ["one", "two", "other", "host"].map(|name| made.tls(name));
    assert_eq!(connect(&one, &two).await, Ok(Rights::ADMIN));
    assert_eq!(connect(&two, &one).await, Ok(Rights::ADMIN));
    // Neither a client with that name, nor a wildcard, nor what the certificate of a cluster has signed.
    for (server, client) in [("one", "client"), ("x", "wild"), ("ca", "same")] {
        assert_eq!(
            connect(&made.tls(server), &made.tls(client)).await.unwrap_err()[0],
            NO_RIGHTS,
            "{client}"
        );
    }
    one.grants().give("two", Access::ReadOnly.into());
    assert_eq!(connect(&one, &two).await, Ok(Access::ReadOnly.into()));

    one.grants().give("other", Access::Admin.into());
    assert!(connect(&one, &other).await.unwrap_err()[1].contains("of another host"));
    other.grants().give("one", Access::Admin.into());
    assert_eq!(connect(&one, &other).await, Ok(Rights::ADMIN));
    host.grants().give("other", Access::Dump.into());
    assert_eq!(
        connect(&host, &other).await,
        Ok(Access::Dump.into()),
        "the node has the host that was dialed"
    );
}

#[tokio::test]
async fn a_signed_certificate_that_is_refused_gets_its_cause() {
    for (extensions, options, side, cause) in [
        (r"\nextendedKeyUsage=serverAuth", "", 0, "extended key usage"),
        (r"\nextendedKeyUsage=serverAuth", "", 1, "extended key usage"),
        (r"\nbasicConstraints=CA:TRUE", "", 1, "CA:TRUE"),
        ("", "-sha1", 1, "signature of its certificate"),
    ] {
        let made = Made::by(&format!(
            "own ca; for i in a b; do signed $i 'subjectAltName=DNS:db{extensions}' {options}; done"
        ));
        let errors = connect(&made.tls("a"), &made.tls("b")).await.unwrap_err();
        assert!(errors[side].contains(cause), "{extensions}{options}: {errors:?}");
    }
}

#[tokio::test]
async fn both_sides_say_why_a_client_that_is_signed_with_sha_512_is_refused() {
    let made = Made::by("own ca; signed a subjectAltName=DNS:a -sha512");
    let [refused, learned] = connect(&made.tls("ca"), &made.tls("a")).await.unwrap_err();
    assert_eq!(refused, "the signature of its certificate is not supported");
    assert_eq!(learned, "it cannot verify the signature of the certificate of this side");
}

#[tokio::test]
async fn a_side_that_has_only_tls_1_2_is_served_and_reached() {
    let made = Made::by("own a");
    let tls = made.tls("a");
    let RustlsConfigs { client, trust, server, .. } = tls.current();
    let provider = client.crypto_provider().clone();

    let old =
        ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS12]).unwrap();
    let old = old
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(DialedServerVerifier::new(trust.clone(), "")));
    let old =
        TlsConnector::from(Arc::new(old.with_client_cert_resolver(client.client_auth_cert_resolver.clone())));
    let (near, far) = socket_pair().await;
    let both =
        async { tokio::join!(old.connect(trust.server_name.clone(), near), tls.accept(Stream::Tcp(far))) };
    let (near, far) = soon(both).await;
    assert_eq!(near.unwrap().get_ref().1.protocol_version(), Some(ProtocolVersion::TLSv1_2));
    assert_eq!(far.unwrap().1.rights, Rights::ADMIN);

    let old = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS12]).unwrap();
    let old = old.with_client_cert_verifier(trust).with_cert_resolver(server.cert_resolver.clone());
    let (near, far) = socket_pair().await;
    let both = async {
        tokio::join!(tls.connect(near, "a:1"), tokio_rustls::TlsAcceptor::from(Arc::new(old)).accept(far))
    };
    let (near, far) = soon(both).await;
    let mut far = far.unwrap();
    tokio::io::AsyncWriteExt::write_all(&mut far, b"old").await.unwrap();
    assert_eq!(soon(read(&near.unwrap())).await.unwrap(), b"old");
}

#[test]
fn the_warning_begins_14_days_before_the_certificate_or_its_authority_expires() {
    let made = Made::by("own ca; signed a subjectAltName=DNS:a");
    let now = SystemTime::now();
    let hour = Duration::from_secs(3600);
    let warning = |name, hours| made.tls(name).warning(now + hour * hours).unwrap_or_default();
    assert_eq!(warning("ca", 16 * 24 - 1), "");
    assert!(warning("ca", 16 * 24 + 1).contains("ca.crt: the certificate expires on 2"));
    assert!(warning("ca", 16 * 24 + 1).contains("within 14 days"));
    assert!(warning("ca", 30 * 24 + 1).contains("has expired on"));
    assert!(warning("a", 20 * 24).contains("the certificate of the authority expires"));
    assert!(made.tls("a").warning(now - hour).unwrap().contains("not valid before"));
}

#[test]
fn no_damaged_byte_makes_the_reader_panic() {
    let made = Made::by("own a; edit a.crt openssl x509 -outform DER");
    let intact = fs::read(made.0.path().join("a.crt")).unwrap();
    for (position, byte) in
        (0..intact.len()).flat_map(|position| [0, 0x39, 0x82].map(|byte| (position, byte)))
    {
        let mut damaged = intact.clone();
        damaged[position] = byte;
        let kind = x509::Certificate::parse(&damaged).and_then(|certificate| certificate.unsupported_key());
        assert!(kind.is_none_or(|kind| !kind.is_empty()));
        assert!(x509::Certificate::parse(&intact[..position]).is_none());
    }
}
