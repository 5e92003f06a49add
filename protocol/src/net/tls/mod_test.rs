use std::fs;
use std::io::Write;

use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_rustls::rustls::HandshakeKind;

use super::*;
use crate::config::TLS_HANDSHAKES_MAX;
use crate::net::framed::TryRead;
use crate::net::handshakes::Handshakes;
use crate::wire::access::Access;
use crate::wire::rights::Rights;

/// Longest wait for an event that must happen.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Writes the certificates of these names into one file, and the key of the first into another.
fn write(directory: &Path, names: &[&str]) -> [PathBuf; 2] {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/node/tls");
    let read = |file: String| fs::read(source.join(file)).unwrap();
    let certificates: Vec<u8> = names.iter().flat_map(|name| read(format!("{name}.crt"))).collect();
    let files = [directory.join("cluster.crt"), directory.join("cluster.key")];
    fs::write(&files[0], certificates).unwrap();
    fs::write(&files[1], read(format!("{}.key", names[0]))).unwrap();
    files
}

fn tls(names: &[&str]) -> Tls {
    let directory = TempDir::new().unwrap();
    let [certificate, key] = write(directory.path(), names);
    Tls::load(&certificate, &key).unwrap()
}

pub(super) async fn soon<F: Future>(future: F) -> F::Output {
    timeout(TIMEOUT, future).await.expect("nothing happened")
}

pub(super) async fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (near, listener.accept().await.unwrap().0)
}

/// Reads until something arrives or the connection ends.
pub(super) async fn read(stream: &Stream) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    loop {
        stream.readable().await?;
        match stream.try_read(&mut bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            read => return read.map(|_| bytes),
        }
    }
}

/// Connects a client to a server. Returns the rights of the client, or the errors of server and client
/// without their remedies.
pub(super) async fn connect(server: &Tls, client: &Tls) -> Result<Rights, [String; 2]> {
    let (near, far) = socket_pair().await;
    let dialed = async {
        // The client learns only from its first read whether its certificate was accepted.
        let stream = client.connect(near, "127.0.0.1:1").await?;
        read(&stream).await
    };
    let accepted = async {
        let (stream, grant) = server.accept(Stream::Tcp(far)).await?;
        stream.write_all(b"welcome").await?;
        io::Result::Ok(grant.rights)
    };
    let (accepted, dialed) = soon(async { tokio::join!(accepted, dialed) }).await;
    match (accepted, dialed) {
        (Ok(rights), Ok(bytes)) => {
            assert_eq!(bytes, b"welcome");
            Ok(rights)
        }
        (accepted, dialed) => {
            let cause = |error: io::Error| error.to_string().split(": ").next().unwrap().to_owned();
            Err([accepted.err(), dialed.err()].map(|error| error.map_or(String::new(), cause)))
        }
    }
}

#[tokio::test]
async fn only_certificates_of_the_cluster_are_accepted_and_both_sides_say_why() {
    let server = tls(&["cluster"]);
    assert_eq!(connect(&server, &tls(&["cluster"])).await, Ok(Rights::ADMIN));
    let unknown = "its certificate does not belong to this cluster".to_owned();
    let [refused, learned] = connect(&server, &tls(&["next"])).await.unwrap_err();
    assert_eq!(learned, unknown);
    assert!(refused.contains("it refuses the certificate of this side"), "{refused}");
    let [refused, learned] = connect(&server, &tls(&["next", "cluster"])).await.unwrap_err();
    assert_eq!(
        (refused, &*learned),
        (unknown, "it refuses the certificate of this side, which it does not know")
    );
    let [refused, learned] = connect(&server, &tls(&["expired", "cluster"])).await.unwrap_err();
    assert_eq!(refused, "its certificate has expired");
    assert_eq!(learned, "it refuses the certificate of this side, which has expired");
}

#[tokio::test]
async fn a_handshake_takes_one_round_trip_with_the_key_exchange_that_the_client_prefers() {
    let tls = tls(&["cluster"]);
    let (usual, name) = tls.client("127.0.0.1:1");
    let preferring = |first| {
        let mut provider = CryptoProvider::clone(usual.crypto_provider());
        provider.kx_groups.sort_by_key(|group| group.name() != first);
        let client = ClientConfig::builder_with_provider(provider.into());
        let client = client.with_safe_default_protocol_versions().unwrap().dangerous();
        let verifier = DialedServerVerifier::new(tls.current().trust, "127.0.0.1:1");
        let client = client.with_custom_certificate_verifier(Arc::new(verifier));
        (Arc::new(client.with_client_cert_resolver(usual.client_auth_cert_resolver.clone())), first)
    };
    let ours = (usual.clone(), NamedGroup::X25519);
    for (client, expected) in [ours, preferring(NamedGroup::secp256r1), preferring(NamedGroup::secp384r1)] {
        let (near, far) = socket_pair().await;
        let dialed = TlsConnector::from(client).connect(name.clone(), near);
        let (accepted, dialed) = soon(async { tokio::join!(tls.accept(Stream::Tcp(far)), dialed) }).await;
        assert!(accepted.is_ok());
        let (_, connection) = dialed.unwrap().into_inner();
        assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full));
        assert_eq!(connection.negotiated_key_exchange_group().unwrap().name(), expected);
    }
}

#[tokio::test]
async fn a_signed_certificate_has_the_rights_that_its_name_was_given() {
    let server = tls(&["cluster"]);
    let client = tls(&["client", "cluster"]);
    let [refused, learned] = connect(&server, &client).await.unwrap_err();
    assert_eq!((&*refused, &*learned), (NO_RIGHTS, "it gives no rights to the certificate of this side"));
    server.grants().give("Client", Access::ReadOnly.into());
    assert_eq!(connect(&server, &client).await, Ok(Access::ReadOnly.into()));
    // Otherwise a client could get the requests of others.
    let [_, learned] = connect(&client, &tls(&["cluster"])).await.unwrap_err();
    assert_eq!(learned, "its certificate is that of a client, or of another host");
}

#[tokio::test]
async fn a_refused_client_that_writes_before_it_reads_still_learns_why() {
    let (near, far) = socket_pair().await;
    let dialed = async {
        let stream = tls(&["client", "cluster"]).connect(near, "127.0.0.1:1").await?;
        // The server refuses meanwhile. A closed socket would answer the first write with a reset.
        stream.readable().await?;
        for _ in 0..3 {
            stream.write_all(b"request").await?;
            tokio::task::yield_now().await;
        }
        read(&stream).await
    };
    let server = tls(&["cluster"]);
    let error = soon(async { tokio::join!(server.accept(Stream::Tcp(far)), dialed) }).await.1.unwrap_err();
    assert!(error.to_string().starts_with("it gives no rights"), "{error}");
}

#[tokio::test]
async fn who_does_not_encrypt_is_refused_and_both_sides_say_why() {
    let tls = tls(&["cluster"]);
    let (near, far) = socket_pair().await;
    let plain = Stream::Tcp(near);
    plain.write_all(&[1, 0, 0, 0, 0, 0, 0, 0]).await.unwrap();
    let go_on = async move {
        assert_eq!(read(&plain).await.unwrap()[0], crate::wire::handshake::TLS_ALERT);
        // A closed socket would answer the first of these with a reset, and the second would fail.
        for _ in 0..2 {
            plain.write_all(&[0; 16]).await.unwrap();
        }
    };
    let refused = soon(async { tokio::join!(tls.accept(Stream::Tcp(far)), go_on) }).await.0.err().unwrap();
    assert_eq!(refused.to_string(), "it does not encrypt: it needs a certificate of this cluster");
    let (near, far) = socket_pair().await;
    let close = async {
        far.readable().await.unwrap();
        far.try_read(&mut [0; 4096]).unwrap();
        drop(far);
    };
    let refused =
        soon(async { tokio::join!(tls.connect(near, "127.0.0.1:1"), close) }).await.0.err().unwrap();
    assert!(refused.to_string().starts_with("it closed the connection instead of encrypting"), "{refused}");
}

#[tokio::test]
async fn silent_strangers_are_closed_when_others_come() {
    let tls = Arc::new(tls(&["cluster"]));
    let mut handshakes = Handshakes::default();
    let (first, far) = socket_pair().await;
    let first_handshake = handshakes.add(Stream::Tcp(far), tls.clone());
    let mut others = Vec::new();
    for _ in 0..TLS_HANDSHAKES_MAX {
        let (near, far) = tokio::net::UnixStream::pair().unwrap();
        others.push((handshakes.add(Stream::Unix(far), tls.clone()), near));
    }
    assert!(soon(first_handshake.complete()).await.is_none());
    assert_eq!(soon(read(&Stream::Tcp(first))).await.unwrap(), b"");
    let (last, _near) = others.pop().unwrap();
    assert!(soon(last.complete()).await.is_some());
}

#[tokio::test]
async fn large_messages_arrive_whole_although_the_socket_takes_only_parts() {
    let tls = tls(&["cluster"]);
    let (near, far) = socket_pair().await;
    let (near, far) =
        soon(async { tokio::join!(tls.connect(near, "127.0.0.1:1"), tls.accept(Stream::Tcp(far))) }).await;
    let near = near.unwrap();
    let far = far.unwrap().0;
    let sent: Vec<u8> = (0..20_000_000u32).map(|n| (n / 3) as u8).collect();
    let write = async {
        near.write_all(&sent[..10_000_000]).await.unwrap();
        let mut rest = &sent[10_000_000..];
        while !rest.is_empty() || near.has_unsent() {
            let (one, two) = rest.split_at(rest.len() / 2);
            let size = near.write_some(&[io::IoSlice::new(one), io::IoSlice::new(two)]).await.unwrap();
            rest = &rest[size..];
        }
        drop(near);
    };
    let receive = async {
        let mut received = Vec::new();
        loop {
            match read(&far).await.unwrap() {
                bytes if bytes.is_empty() => return received,
                bytes => received.extend(bytes),
            }
        }
    };
    let ((), received) = soon(async { tokio::join!(write, receive) }).await;
    assert!(received == sent, "{} bytes arrived", received.len());
}

#[tokio::test]
async fn changed_files_are_used_without_a_restart_and_unusable_ones_are_not() {
    let directory = TempDir::new().unwrap();
    let [certificate, key] = write(directory.path(), &["cluster"]);
    let server = Tls::load(&certificate, &key).unwrap();
    let next = tls(&["next"]);
    let check_now = || server.state.lock().checked -= Duration::from_millis(TLS_FILES_CHECK_MS);
    // The key is replaced later.
    let old_key = fs::read(&key).unwrap();
    write(directory.path(), &["next"]);
    let new_key = fs::read(&key).unwrap();
    fs::write(&key, old_key).unwrap();
    check_now();
    assert_eq!(connect(&server, &tls(&["cluster"])).await, Ok(Rights::ADMIN));
    fs::File::create(&key).unwrap().write_all(&new_key).unwrap();
    check_now();
    assert_eq!(connect(&server, &next).await, Ok(Rights::ADMIN));
    assert!(connect(&server, &tls(&["cluster"])).await.is_err());
}
