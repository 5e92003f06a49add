//! Conversations of clients with a whole node in this process, which encrypts or not.

use bytes::BytesMut;
use dqlite::internals::config::PAGE_SIZE;
use dqlite::internals::node::RawNode;
use dqlite::internals::wire::frame::FrameHeader;
use dqlite::internals::wire::pages::{Operation, PageCommit, PageRequest, Version};
use dqlite::internals::wire::request::{Request, RequestType};
use dqlite::internals::wire::response::{ClusterFormat, Response};
use dqlite::internals::wire::result_code::CORRUPT;
use dqlite::{Client, Dialer, blocking, params};
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tempfile::TempDir;

/// Bytes of responses that are read before the connection is closed.
const RESPONSES_MAX: u64 = 1 << 20;
/// Time without a response after which the connection is closed, so that the node must stop what it computes.
const SILENCE: Duration = Duration::from_millis(100);
/// Time in which a node must answer a client that behaves, also on a busy machine.
const HEALTHY: Duration = Duration::from_secs(20);
/// Inputs after which such a client asks.
const CHECK_PERIOD: u64 = 64;
/// Certificate of a node that encrypts, and its key.
const CERTIFICATE: [&str; 2] = [
    concat!(env!("CARGO_MANIFEST_DIR"), "/../node/tls/cluster.crt"),
    concat!(env!("CARGO_MANIFEST_DIR"), "/../node/tls/cluster.key"),
];

struct Target {
    address: SocketAddr,
    _node: RawNode,
    _directory: TempDir,
}

fn start(encrypts: bool) -> Target {
    let directory = crate::files::directory();
    let address = TcpListener::bind("127.0.0.1:0").and_then(|socket| socket.local_addr()).unwrap();
    let node = RawNode::create(1, &address.to_string(), directory.path()).unwrap();
    node.set_bind_address(&address.to_string()).unwrap();
    if encrypts {
        let [certificate, key] = CERTIFICATE.map(Path::new);
        node.set_tls(certificate, key).unwrap();
    }
    node.start().unwrap();
    Target { address, _node: node, _directory: directory }
}

/// Part of an input before a request that may rightly end the service of a single node: it changes the
/// servers, or speaks for one of them.
fn harmless(bytes: &[u8]) -> &[u8] {
    use RequestType::{Add, Assign, Connect, Remove, Transfer};
    let mut at = 8;
    while let Some(header) = bytes.get(at..).and_then(|rest| rest.first_chunk::<8>()) {
        let kind = RequestType::from_u8(header[4]);
        if matches!(kind, Some(Add | Assign | Connect | Remove | Transfer)) {
            return &bytes[..at];
        }
        at += 8 + 8 * u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
    }
    bytes
}

/// Sends requests to a node.
pub fn run(bytes: &[u8]) {
    static TARGET: OnceLock<Target> = OnceLock::new();
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let address = TARGET.get_or_init(|| start(false)).address;
    exchange(address, harmless(bytes));
    if RUNS.fetch_add(1, Ordering::Relaxed).is_multiple_of(CHECK_PERIOD) {
        ask_for_the_leader(address);
    }
}

/// Commits pages on the newest version of a database, which no input of [`run`] could guess, and reads them
/// back. An input is the size, the number of pages, their numbers, a byte each, and then their images. Zeros
/// complete these, and the header is made valid, so that the node gets to the schema.
pub fn pages(bytes: &[u8]) {
    static TARGET: OnceLock<Target> = OnceLock::new();
    let [size, count, rest @ ..] = bytes else { return };
    let Some((numbers, images)) = rest.split_at_checked(usize::from(count % 8)) else { return };
    let size = u32::from(size % 8);
    let numbers = numbers.iter().map(|n| u32::from(n % 8)).collect::<Vec<_>>();
    let mut images = images.to_vec();
    images.resize(numbers.len() * PAGE_SIZE, 0);
    if numbers.first() == Some(&1) {
        images[..20].copy_from_slice(b"SQLite format 3\0\x10\0\x02\x02");
        images[21..24].copy_from_slice(&[64, 32, 32]);
        images[28..32].copy_from_slice(&size.to_be_bytes());
        images.copy_within(24..28, 92);
    }
    let mut stream = TcpStream::connect(TARGET.get_or_init(|| start(false)).address).unwrap();
    stream.set_read_timeout(Some(HEALTHY)).unwrap();
    stream.set_nodelay(true).unwrap();
    stream.write_all(&1u64.to_le_bytes()).unwrap();
    let mut call = |operation| call(&mut stream, Request::Pages(PageRequest::new("pages".into(), operation)));
    let read = |version, first| Operation::Read { version, first, count: 1 };
    let lock = Operation::Lock { held: Version::NONE, wait_us: HEALTHY.as_micros() as u64 };
    let Response::Version(before) = call(lock) else { panic!("no lock") };
    let Response::Pages(old) = call(read(before.version, 1)) else { panic!("no page 1") };
    let commit = PageCommit { base: before.version, id: 1, size, numbers, images: images.into() };
    let after = match call(Operation::Commit(commit.clone())) {
        Response::Committed(committed) => committed.version().expect("the digest is known"),
        Response::Failure { code: CORRUPT, .. } => return,
        other => panic!("{other:?}"),
    };
    for (number, image) in commit.pages() {
        assert!(matches!(call(read(after, number)), Response::Pages(page) if page == image));
    }
    assert!(matches!(call(read(before.version, 1)), Response::Pages(page) if page == old));
}

fn call(stream: &mut TcpStream, request: Request) -> Response {
    let mut out = BytesMut::new();
    let mut header = [0; 8];
    request.encode(&mut out).unwrap();
    stream.write_all(&out).and_then(|()| stream.read_exact(&mut header)).expect("the node answers");
    let header = FrameHeader::decode(header);
    let mut body = vec![0; header.body_size() as usize];
    stream.read_exact(&mut body).expect("the node answers");
    Response::decode(header, body.into(), ClusterFormat::V1).unwrap()
}

/// Sends what a client without a certificate may send to a node that encrypts.
pub fn handshake(bytes: &[u8]) {
    static TARGET: OnceLock<Target> = OnceLock::new();
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let address = TARGET.get_or_init(|| start(true)).address;
    exchange(address, bytes);
    if RUNS.fetch_add(1, Ordering::Relaxed).is_multiple_of(CHECK_PERIOD) {
        let [certificate, key] = CERTIFICATE;
        let dialer = Dialer::tls_files(certificate, key).unwrap();
        let client = Client::builder([address.to_string()]).dialer(dialer).timeout(HEALTHY).build();
        let database = blocking::Database::new(client.database("test")).unwrap();
        assert_eq!(database.query_as::<i64>("SELECT 1", params![]).expect("the node answers"), [1]);
    }
}

/// Sends an input and reads what comes back.
fn exchange(address: SocketAddr, bytes: &[u8]) {
    let mut stream = TcpStream::connect(address).expect("the node accepts connections");
    stream.set_read_timeout(Some(SILENCE)).unwrap();
    stream.set_write_timeout(Some(SILENCE)).unwrap();
    // The node may close the connection at any time.
    if stream.write_all(bytes).and_then(|()| stream.shutdown(Shutdown::Write)).is_ok() {
        let _ = (&mut stream).take(RESPONSES_MAX).read_to_end(&mut Vec::new());
    }
}

fn ask_for_the_leader(address: SocketAddr) {
    let mut stream = TcpStream::connect(address).expect("the node accepts connections");
    stream.set_read_timeout(Some(HEALTHY)).unwrap();
    // The version of the protocol, then LEADER with a body of one word.
    let request = [1u64, 1, 0].map(u64::to_le_bytes).concat();
    stream.write_all(&request).unwrap();
    let mut header = [0; 16];
    stream.read_exact(&mut header).expect("the node answers");
    assert_eq!((header[4], header[8]), (1, 1), "the node is the leader");
}
