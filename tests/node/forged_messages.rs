//! Forged Raft messages from an impostor, who reaches the port and claims to be another server. The node must
//! refuse everything that the messages themselves show to be wrong.

use crate::support::*;
use bytes::{BufMut, Bytes, BytesMut};
use dqlite::internals::config::{
    CONFIGURATION_SIZE_MAX, INBOUND_CONNECTIONS_MAX, INBOUND_PER_SERVER_MAX, PAGE_SIZE,
};
use dqlite::internals::raft::message::{
    AppendEntries, AppendEntriesResult, Features, InstallSnapshot, Message, RequestVote, RequestVoteResult,
    TimeoutNow,
};
use dqlite::internals::raft::{
    Configuration, ConfiguredServer, Entry, EntryKind, Index, RaftRole, ServerId, SnapshotData, Stamp, Term,
};
use dqlite::internals::wire::handshake::Protocol;
use dqlite::internals::wire::raft::encode;

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

/// Opens a connection that claims to come from the server `id`.
fn connect_as(cluster: &Cluster, member: usize, id: u64) -> TcpStream {
    let mut greeting = BytesMut::from(&Protocol::Current.encode()[..]);
    Request::Connect(server_at(id, free_address())).encode(&mut greeting).unwrap();
    let mut stream = TcpStream::connect(cluster[member].address).unwrap();
    stream.write_all(&greeting).unwrap();
    stream
}

/// The bytes of a message; a snapshot has this content.
fn bytes_of(message: Message, content: &[u8]) -> Vec<u8> {
    let encoded = encode(message);
    let payloads = encoded.payloads.into_iter().flatten();
    encoded.head.into_iter().chain(payloads).chain(content.iter().copied()).collect()
}

/// A snapshot of a cluster of these servers, far ahead of everybody.
fn snapshot(ids: &[u64], content: &[u8]) -> Vec<u8> {
    let server =
        |id: &u64| ConfiguredServer { id: ServerId(*id), address: format!("s{id}"), role: RaftRole::Voter };
    snapshot_with(Configuration { servers: ids.iter().map(server).collect() }, content)
}

fn snapshot_with(configuration: Configuration, content: &[u8]) -> Vec<u8> {
    let message = Message::InstallSnapshot(InstallSnapshot {
        term: Term(100),
        last_index: Index(1000),
        last_term: Term(100),
        configuration_index: Index(1),
        configuration,
        data: SnapshotData::new(Bytes::copy_from_slice(content)),
    });
    bytes_of(message, content)
}

/// The content of a snapshot with one database.
fn databases(name: &str, pages: &[u8]) -> Vec<u8> {
    let mut content = Vec::new();
    content.put_u64_le(1);
    content.put_u64_le(1);
    content.put_slice(name.as_bytes());
    content.put_bytes(0, 8 - name.len() % 8);
    content.put_u64_le(pages.len() as u64);
    content.put_u64_le(0);
    content.put_slice(pages);
    content
}

fn append(term: u64, prev: (u64, u64), kind: EntryKind, payload: &[u8]) -> Message {
    Message::AppendEntries(AppendEntries {
        term: Term(term),
        prev_index: Index(prev.0),
        prev_term: Term(prev.1),
        leader_commit: Index(u64::MAX),
        entries: vec![Entry { term: Term(prev.1), kind, payload: Bytes::copy_from_slice(payload) }],
        stamp: Stamp(0),
    })
}

/// Writes as much as is taken, then waits until the server has closed the connection.
fn closed_after(mut stream: TcpStream, bytes: &[u8]) {
    // It may be closed before the end.
    let _ = stream.write_all(bytes);
    assert!(is_closed(&mut stream, max_wait()), "it stays open");
}

fn is_closed(stream: &mut TcpStream, max_wait: Duration) -> bool {
    stream.set_read_timeout(Some(max_wait)).unwrap();
    match stream.read_exact(&mut [0]) {
        Ok(()) => false,
        Err(error) => !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
    }
}

/// Returns a cluster with one row, which consists of one server and a spare that does not run. The spare is
/// needed because a bootstrap node that is alone in its cluster follows nobody.
fn one_with_a_row() -> Cluster {
    let cluster = Cluster::of(1);
    cluster.on_leader(|leader| leader.add(5, free_address()));
    cluster.exec("CREATE TABLE t (n INTEGER); INSERT INTO t VALUES (1)");
    cluster
}

/// Checks that the cluster accepts a write, and still has its first row after a restart.
fn assert_unharmed(mut cluster: Cluster) {
    cluster.exec("INSERT INTO t VALUES (2)");
    cluster[0].restart();
    assert_eq!(cluster.integer("SELECT count(*) FROM t WHERE n = 1"), 1);
}

fn messages_of(term: u64) -> Vec<Message> {
    let term = Term(term);
    let index = Index(1 << 40);
    let last_term = Term(1);
    let vote = RequestVote {
        term,
        candidate: ServerId(9),
        last_index: index,
        last_term: term,
        disrupt_leader: true,
        pre_vote: false,
        supports_lease: false,
        is_forced: false,
        asks_log_end: None,
        roll_call: None,
    };
    let granted = true;
    let pre_vote = None;
    let supports_lease = false;
    vec![
        Message::RequestVote(vote),
        Message::RequestVoteResult(RequestVoteResult {
            term,
            granted,
            pre_vote,
            supports_lease,
            log_lost: true,
            log_end: None,
        }),
        append(term.0, (1, 1), EntryKind::Barrier, &[0; 8]),
        Message::AppendEntriesResult(AppendEntriesResult {
            term,
            rejected: index,
            last_index: index,
            features: Features(0),
        }),
        Message::TimeoutNow(TimeoutNow { term, last_index: index, last_term }),
    ]
}

#[test]
fn messages_with_a_term_near_the_maximum_end_no_leadership() {
    let cluster = one_with_a_row();
    let mut client = cluster[0].open("test.db");
    client.exec("BEGIN").unwrap();
    client.exec("INSERT INTO t VALUES (2)").unwrap();
    for term in [u64::MAX / 2 - 1, u64::MAX / 2, u64::MAX - 1, u64::MAX] {
        let mut stream = connect_as(&cluster, 0, 9);
        for message in messages_of(term) {
            stream.write_all(&bytes_of(message, &[])).unwrap();
        }
        // After the others, and known to have arrived when the connection ends.
        closed_after(stream, &[0xff; 16]);
    }
    // A transaction lives as long as the leadership under which it began.
    client.exec("COMMIT").unwrap();
    assert_unharmed(cluster);
}

#[test]
fn a_snapshot_whose_pages_are_no_database_changes_nothing() {
    let cluster = one_with_a_row();
    let mut wrong_size = [0; PAGE_SIZE];
    wrong_size[..16].copy_from_slice(b"SQLite format 3\0");
    wrong_size[16..20].copy_from_slice(&[2, 0, 2, 2]);
    let damaged = [
        vec![7; 1 << 20],
        databases("test.db", &[7; 2 * PAGE_SIZE]),
        databases("test.db", &wrong_size),
        databases("test.db", &[]),
        databases("test.db", &[7; PAGE_SIZE - 1]),
        databases(&"n".repeat(600), &[7; PAGE_SIZE]),
        Vec::new(),
    ];
    for content in damaged {
        let mut stream = connect_as(&cluster, 0, 9);
        stream.write_all(&snapshot(&[1, 9], &content)).unwrap();
        // In its term it waits for more: the server leads again in a later one.
        cluster.exec("INSERT INTO t VALUES (3)");
        closed_after(stream, &[0xff; 16]);
    }
    assert_unharmed(cluster);
}

#[test]
fn a_snapshot_of_another_cluster_is_not_taken() {
    let cluster = one_with_a_row();
    let nothing = [1u64, 0].map(u64::to_le_bytes).concat();
    for ids in [&[][..], &[9], &[7, 8, 9]] {
        closed_after(connect_as(&cluster, 0, 9), &snapshot(ids, &nothing));
    }
    // Nor one that says to be from this server itself.
    closed_after(connect_as(&cluster, 0, 1), &snapshot(&[1], &nothing));
    // Its head is enough: nothing of the content has to arrive.
    let endless = snapshot(&[9], &[]);
    let size = endless.len() - 16;
    let announced = [&endless[..size], &(60u64 << 30).to_le_bytes(), &[0; 8]].concat();
    closed_after(connect_as(&cluster, 0, 9), &announced);
    assert_unharmed(cluster);
}

#[test]
fn commands_that_cannot_be_applied_are_not_stored() {
    let cluster = one_with_a_row();
    let mut frames = vec![1, 2, 0, 0, 0, 0, 0, 0];
    frames.extend([b'n'; 600]);
    frames.extend([0; 32]);
    // No snapshot with such a database could be restored.
    let mut no_database = vec![1, 2, 0, 0, 0, 0, 0, 0];
    no_database.extend(b"test.db\0");
    no_database.extend([0; 12].into_iter().chain([1, 0, 0, 0, 1, 0, 0, 0, 0, 0x10, 0, 0]));
    no_database.extend(1u64.to_le_bytes());
    no_database.extend([7; PAGE_SIZE]);
    for payload in [&[0; 8][..], &[7; 64], &[1, 9, 0, 0, 0, 0, 0, 0], &frames, &no_database] {
        let message = append(100, (1, 1), EntryKind::Command, payload);
        closed_after(connect_as(&cluster, 0, 9), &bytes_of(message, &[]));
    }
    assert_unharmed(cluster);
}

#[test]
fn configurations_that_no_cluster_can_live_with_are_not_stored() {
    let cluster = one_with_a_row();
    let server = |id, address: String, role| ConfiguredServer { id: ServerId(id), address, role };
    let own = cluster[0].address.to_string();
    let long = "n".repeat(CONFIGURATION_SIZE_MAX as usize);
    for servers in [
        vec![],
        vec![server(1, own.clone(), RaftRole::Spare), server(9, "nine".into(), RaftRole::Standby)],
        vec![server(1, own.clone(), RaftRole::Voter), server(9, long, RaftRole::Spare)],
    ] {
        let configuration = Configuration { servers };
        let change = append(100, (1, 1), EntryKind::Change, &configuration.encode());
        closed_after(connect_as(&cluster, 0, 9), &bytes_of(change, &[]));
        closed_after(connect_as(&cluster, 0, 9), &snapshot_with(configuration, &[0; 16]));
    }
    closed_after(
        connect_as(&cluster, 0, 9),
        &bytes_of(append(100, (1, 1), EntryKind::Change, &[7; 64]), &[]),
    );
    assert_unharmed(cluster);
}

/// A generator that gives every run the same numbers (Numerical Recipes).
struct Numbers(u64);

impl Numbers {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        self.0 >> 33
    }

    fn below(&mut self, end: usize) -> usize {
        self.next() as usize % end
    }
}

#[test]
fn malformed_messages_close_the_connection_and_harm_nobody() {
    let cluster = one_with_a_row();
    let mut sound: Vec<Vec<u8>> = messages_of(0).into_iter().map(|message| bytes_of(message, &[])).collect();
    sound.push(snapshot(&[7, 9], &[7; 64]));
    let mut numbers = Numbers(1);
    for round in 0..300 {
        let mut bytes = sound[round % sound.len()].clone();
        for _ in 0..=numbers.below(3) {
            // Words matter more than bytes: sizes, counts, types.
            let at = numbers.below(bytes.len() / 8) * 8;
            let value = match numbers.below(4) {
                0 => 0,
                1 => u64::MAX,
                2 => 1 << numbers.below(64),
                _ => numbers.next(),
            };
            // An impostor of a higher term would be followed.
            if at != 16 {
                bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
            }
        }
        bytes.truncate(1 + numbers.below(bytes.len()));
        let mut stream = connect_as(&cluster, 0, 9);
        // It may be closed before the end.
        let _ = stream.write_all(&bytes);
    }
    // What no message begins with.
    for kind in [0u64, 7, 255, u64::MAX] {
        closed_after(connect_as(&cluster, 0, 9), &[kind.to_le_bytes(), 8u64.to_le_bytes()].concat());
    }
    for size in [0u64, 7, 1 << 23, u64::MAX] {
        closed_after(connect_as(&cluster, 0, 9), &[1u64.to_le_bytes(), size.to_le_bytes()].concat());
    }
    assert_unharmed(cluster);
}

#[test]
fn a_flood_of_impostors_costs_a_bounded_number_of_connections_and_no_member_its_own() {
    let cluster = Cluster::of(2);
    cluster.exec("CREATE TABLE t (n INTEGER); INSERT INTO t VALUES (1)");
    let mut flood = Vec::new();
    for id in 0..INBOUND_CONNECTIONS_MAX as u64 + 100 {
        let mut stream = connect_as(&cluster, 0, 1000 + id);
        stream.write_all(&bytes_of(messages_of(1).swap_remove(3), &[])).unwrap();
        flood.push(stream);
    }
    let one = (0..INBOUND_PER_SERVER_MAX + 3).map(|_| connect_as(&cluster, 1, 9)).collect::<Vec<_>>();
    cluster.exec("INSERT INTO t VALUES (2)");
    cluster.converge();
    let closed_of = |mut streams: Vec<TcpStream>, expected: usize| {
        let open_max = streams.len() - expected;
        wait_until("closed connections", || {
            streams.retain_mut(|stream| !is_closed(stream, Duration::from_millis(1)));
            streams.len() <= open_max
        });
    };
    closed_of(flood, 100);
    closed_of(one, 3);
    cluster.exec("INSERT INTO t VALUES (3)");
    cluster.converge();
}
