use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdUnixStream;

use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::*;
use crate::config::{PEER_QUEUE_BYTES_MAX, PEER_RECONNECT_MAX_MS};
use crate::net::connect::Connector;
use crate::net::framed::{ReadBuffer, ReadOutcome};
use crate::net::listen::{BoundSocket, ListeningSocket};
use crate::net::receive::{ReceiveEnd, SnapshotSpool, SpoolSource, receive};
use crate::raft::message::{AppendEntries, SnapshotData, TimeoutNow};
use crate::raft::types::{Entry, EntryKind, Index, Stamp, Term};

const TWO: ServerId = ServerId(2);
const MIB: usize = 1 << 20;

/// Longest wait for an event that must happen.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn soon<F: Future>(future: F) -> F::Output {
    tokio::time::timeout(TIMEOUT, future).await.expect("nothing happened")
}

fn message(term: u64) -> Message {
    Message::TimeoutNow(TimeoutNow { term: Term(term), last_index: Index(1), last_term: Term(1) })
}

fn append(term: u64, size: usize) -> Message {
    let entry = Entry { term: Term(1), kind: EntryKind::Command, payload: vec![7; size].into() };
    Message::AppendEntries(AppendEntries {
        term: Term(term),
        prev_index: Index(1),
        prev_term: Term(1),
        leader_commit: Index(1),
        entries: vec![entry],
        stamp: Stamp(1),
    })
}

fn snapshot(size: usize) -> InstallSnapshot {
    InstallSnapshot {
        term: Term(1),
        last_index: Index(1),
        last_term: Term(1),
        configuration_index: Index(1),
        configuration: Default::default(),
        data: SnapshotData::new(Bytes::from(vec![7; size])),
    }
}

/// Keeps snapshots in memory.
struct Memory;

impl SpoolSource for Memory {
    fn begin(&self, _: u64) -> io::Result<Box<dyn SnapshotSpool>> {
        Ok(Box::new(Received(Vec::new())))
    }
}

struct Received(Vec<u8>);

impl SnapshotSpool for Received {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.extend(bytes);
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<SnapshotData> {
        Ok(SnapshotData::new(Bytes::from(self.0)))
    }
}

/// Creates connections, and a receiver for all their events except for [`PeerEvent::Accepting`].
fn peers(connect: Connect) -> (Peers, UnboundedReceiver<PeerEvent>) {
    peers_with(connect, |event| !matches!(event, PeerEvent::Accepting { .. }))
}

fn peers_with(connect: Connect, is_wanted: fn(&PeerEvent) -> bool) -> (Peers, UnboundedReceiver<PeerEvent>) {
    let (sender, events) = unbounded_channel();
    let own = PeerIdentity { id: ServerId(1), address: "10.0.0.1:9001".into() };
    let report = move |event| {
        if is_wanted(&event) {
            let _ = sender.send(event);
        }
    };
    (Peers::new(&own, connect, Handle::current(), Arc::new(report)), events)
}

/// Another server.
struct Other {
    listener: ListeningSocket,
    address: String,
}

impl Other {
    fn new() -> Other {
        Other::on(&BoundSocket::bind(&"127.0.0.1:0".parse().unwrap()).unwrap())
    }

    fn on(socket: &BoundSocket) -> Other {
        Other { address: socket.address().to_string(), listener: socket.listen().unwrap() }
    }

    async fn accept(&self) -> Accepted {
        let stream = soon(self.listener.accept()).await;
        let mut buffer = ReadBuffer::new();
        let mut version = None;
        loop {
            version = version.or_else(|| buffer.next_version());
            if let Some(frame) = version.and_then(|_| buffer.next_frame().unwrap()) {
                assert_eq!(version.and_then(Protocol::decode), Some(Protocol::Current));
                let Ok(Request::Connect(from)) = Request::decode(frame.header, frame.body) else { panic!() };
                return Accepted { stream, from, received: buffer.take_rest() };
            }
            soon(stream.readable()).await.unwrap();
            match buffer.try_fill(&stream) {
                Ok(ReadOutcome::Bytes | ReadOutcome::Full) => {}
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                end => panic!("the connection has ended before its CONNECT request: {end:?}"),
            }
        }
    }
}

struct Accepted {
    stream: Stream,
    from: ServerIdAndAddress,
    received: BytesMut,
}

impl Accepted {
    /// Receives `count` messages and closes the stream. Returns fewer if the stream ends before.
    async fn receive(self, count: usize) -> (Vec<Message>, ReceiveEnd) {
        let mut messages = Vec::new();
        let spools: Arc<dyn SpoolSource> = Arc::new(Memory);
        let ended = soon(receive(
            &self.stream,
            self.received,
            &spools,
            |_| Ok(()),
            |_| Ok(()),
            || {},
            |message| {
                messages.push(message);
                let go_on = messages.len() < count;
                std::future::ready(if go_on { Ok(()) } else { Err(crate::net::receive::NotTaken) })
            },
        ))
        .await;
        (messages, ended)
    }
}

const UNREACHABLE: PeerEvent = PeerEvent::Unreachable { id: TWO };

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_introduces_itself_and_its_messages_arrive_in_order() {
    let (mut peers, _events) = peers(Connect::Tcp);
    let other = Other::new();
    let sent: Vec<Message> = (0..1000).map(|i| append(i, 8 * (i as usize % 50))).collect();
    for message in &sent {
        peers.send(TWO, &other.address, message.clone());
    }
    let accepted = other.accept().await;
    assert_eq!(accepted.from, ServerIdAndAddress { id: 1, address: Bytes::from_static(b"10.0.0.1:9001") });
    assert_eq!(accepted.receive(sent.len()).await.0, sent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_the_peer_closes_is_made_again_without_being_needed() {
    let (mut peers, mut events) = peers(Connect::Tcp);
    let other = Other::new();
    peers.send(TWO, &other.address, message(1));
    assert_eq!(other.accept().await.receive(1).await.0, [message(1)]);
    assert_eq!(soon(events.recv()).await, Some(UNREACHABLE));
    let again = other.accept().await;
    peers.send(TWO, &other.address, message(2));
    assert_eq!(again.receive(1).await.0, [message(2)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_does_not_read_costs_a_bounded_amount_of_memory() {
    let (mut peers, mut events) = peers(Connect::Tcp);
    let other = Other::new();
    peers.send(TWO, &other.address, message(0));
    let accepted = other.accept().await;
    // The buffers of the kernel contain some further megabytes.
    let mut sent = vec![message(0)];
    while events.try_recv().is_err() {
        assert!(sent.len() < 200, "the queue has no bound");
        sent.push(append(sent.len() as u64, MIB));
        peers.send(TWO, &other.address, sent.last().unwrap().clone());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for _ in 0..100 {
        peers.send(TWO, &other.address, append(0, MIB));
    }
    let bytes = peers.outgoing[&TWO].outbox.bytes();
    assert!(bytes < PEER_QUEUE_BYTES_MAX + MIB + 100, "{bytes} bytes");
    sent.pop();
    assert_eq!(accepted.receive(sent.len()).await.0, sent, "what was queued is not lost");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_are_dropped_and_reported_until_the_peer_listens() {
    let (mut peers, mut events) = peers(Connect::Tcp);
    let bound = BoundSocket::bind(&"127.0.0.1:0".parse().unwrap()).unwrap();
    let address = bound.address().to_string();
    peers.send(TWO, &address, message(1));
    assert_eq!(soon(events.recv()).await, Some(UNREACHABLE));
    let other = Other::on(&bound);
    let accepted = other.accept().await;
    peers.send(TWO, &address, message(2));
    assert_eq!(accepted.receive(1).await.0, [message(2)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_moves_gets_what_is_sent_to_its_new_address_only() {
    let (mut peers, mut events) = peers(Connect::Tcp);
    let old = Other::new();
    let new = Other::new();
    peers.send(TWO, &old.address, message(1));
    let accepted = old.accept().await;
    peers.send(TWO, &new.address, message(2));
    assert_eq!(soon(events.recv()).await, Some(UNREACHABLE));
    assert_eq!(new.accept().await.receive(1).await.0, [message(2)]);
    let (received, ended) = accepted.receive(2).await;
    assert!(received.len() <= 1 && matches!(ended, ReceiveEnd::Closed | ReceiveEnd::Failed(_)), "{ended}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_end_with_membership_and_with_their_owner() {
    let (mut peers, _events) = peers(Connect::Tcp);
    let two = Other::new();
    let three = Other::new();
    peers.send(TWO, &two.address, message(1));
    peers.send(ServerId(3), &three.address, message(1));
    let two = two.accept().await;
    let three = three.accept().await;
    peers.set_members([ServerId(3)].into());
    assert!(matches!(two.receive(9).await.1, ReceiveEnd::Closed));
    assert!(peers.outgoing.contains_key(&ServerId(3)));
    drop(peers);
    assert!(matches!(three.receive(9).await.1, ReceiveEnd::Closed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_leads_no_more_ends_its_long_messages_and_no_others() {
    let (mut peers, _events) = peers(Connect::Tcp);
    let two = Other::new();
    let three = Other::new();
    peers.send(TWO, &two.address, append(1, 64 * MIB));
    peers.send(ServerId(3), &three.address, message(1));
    let address = three.address.clone();
    let two = two.accept().await;
    let three = three.accept().await;
    let is_stalled = |peers: &Peers| peers.outgoing[&TWO].outbox.is_stalled.load(Ordering::Relaxed);
    soon(async {
        while !is_stalled(&peers) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    peers.set_leading(false);
    assert!(matches!(two.receive(1).await.1, ReceiveEnd::ClosedInMessage | ReceiveEnd::Failed(_)));
    peers.send(ServerId(3), &address, message(2));
    assert_eq!(three.receive(2).await.0, [message(1), message(2)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_writes_is_cut_off() {
    let (mut peers, mut events) = peers(Connect::Tcp);
    let other = Other::new();
    peers.send(TWO, &other.address, message(1));
    let accepted = other.accept().await;
    accepted.stream.write_all(b"?").await.unwrap();
    assert_eq!(soon(events.recv()).await, Some(UNREACHABLE));
    let ended = accepted.receive(9).await.1;
    assert!(matches!(ended, ReceiveEnd::Closed | ReceiveEnd::Failed(_)), "{ended}");
}

/// Returns a connect function for TCP, which records the time of each call.
fn connect_function(calls: Arc<Mutex<Vec<Instant>>>) -> Connect {
    Connect::Custom(Arc::new(move |address: &str| {
        calls.lock().push(Instant::now());
        Ok(std::net::TcpStream::connect(address)?.into())
    }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connect_function_looks_for_the_bootstrap_node_less_than_twice_a_second() {
    let calls = Arc::<Mutex<Vec<Instant>>>::default();
    let (mut peers, _events) = peers(connect_function(calls.clone()));
    let bound = BoundSocket::bind(&"127.0.0.1:0".parse().unwrap()).unwrap();
    peers.keep(Some(PeerIdentity { id: TWO, address: bound.address().to_string() }));
    soon(async {
        while calls.lock().len() < 7 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    let calls = calls.lock();
    assert!(calls[6] - calls[5] > Duration::from_millis(500), "{calls:?}");
}

/// Accepts the next connection to a server that sends messages all the time.
async fn accept_during_contact(peers: &Peers, other: &Other) -> Stream {
    let heard = async {
        loop {
            peers.record_contact(TWO);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        stream = soon(other.listener.accept()) => stream,
        () = heard => unreachable!("it has no end"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_was_down_for_long_is_dialled_as_soon_as_it_calls() {
    let (mut peers, mut events) = peers(Connect::Tcp);
    let bound = BoundSocket::bind(&"127.0.0.1:0".parse().unwrap()).unwrap();
    // After seven failures, the delay is the longest one.
    for _ in 0..7 {
        peers.send(TWO, &bound.address().to_string(), message(1));
        assert_eq!(soon(events.recv()).await, Some(UNREACHABLE));
    }
    let start = Instant::now();
    accept_during_contact(&peers, &Other::on(&bound)).await;
    assert!(start.elapsed() < Duration::from_millis(PEER_RECONNECT_MAX_MS * 3 / 4), "{:?}", start.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_closes_is_asked_again_when_it_calls_but_less_and_less_often() {
    let (mut peers, _events) = peers(connect_function(Arc::default()));
    let other = Other::new();
    peers.send(TWO, &other.address, message(1));
    let start = Instant::now();
    for _ in 0..5 {
        drop(accept_during_contact(&peers, &other).await);
    }
    // The delays between them are 20, 40, 80 and 160 ms; if it did not call, each would be the longest one.
    let delays = Duration::from_millis(300)..Duration::from_millis(4 * PEER_RECONNECT_MAX_MS);
    assert!(delays.contains(&start.elapsed()), "{:?}", start.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_closes_is_reported_and_left_alone_for_a_while_by_a_connect_function() {
    let (mut peers, mut events) = peers(connect_function(Arc::default()));
    peers.set_leading(true);
    let other = Other::new();
    peers.send(TWO, &other.address, message(1));
    let accepted = other.accept().await;
    let start = Instant::now();
    drop(accepted);
    assert_eq!(soon(events.recv()).await, Some(PeerEvent::Unreachable { id: TWO }));
    other.accept().await;
    assert!(start.elapsed() >= Duration::from_millis(PEER_RECONNECT_MAX_MS - 10), "{:?}", start.elapsed());
}

#[tokio::test]
async fn a_leader_without_a_connect_function_reconnects_at_once() {
    let (mut peers, _events) = peers(Connect::Tcp);
    peers.set_leading(true);
    let other = Other::new();
    peers.send(TWO, &other.address, message(1));
    drop(other.accept().await);
    let start = Instant::now();
    other.accept().await;
    assert!(start.elapsed() < Duration::from_millis(PEER_RECONNECT_MAX_MS), "{:?}", start.elapsed());
}

#[tokio::test]
async fn a_leader_with_a_connect_function_reconnects_soon_if_all_connections_close_at_once() {
    // Other tests stop nodes in this process.
    static NO_STOP: Mutex<Option<Instant>> = Mutex::new(None);
    let (mut peers, _events) = peers(connect_function(Arc::default()));
    Arc::get_mut(&mut peers.shared).unwrap().last_stop = &NO_STOP;
    peers.set_leading(true);
    let (two, three) = (Other::new(), Other::new());
    peers.send(TWO, &two.address, message(1));
    peers.send(ServerId(3), &three.address, message(1));
    drop((two.accept().await, three.accept().await));
    let start = Instant::now();
    let _open = (two.accept().await, three.accept().await);
    assert!(start.elapsed() < Duration::from_millis(PEER_RECONNECT_MAX_MS), "{:?}", start.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_goes_before_later_messages_and_is_reported_once() {
    let (mut peers, mut events) = peers(Connect::Tcp);
    let other = Other::new();
    let data = snapshot(20 * MIB);
    peers.send(TWO, &other.address, message(1));
    peers.send_snapshot(TWO, &other.address, data.clone());
    peers.send(TWO, &other.address, message(2));
    peers.send_snapshot(TWO, &other.address, snapshot(8));
    let event = |ok| Some(PeerEvent::SnapshotSent { to: TWO, ok });
    assert_eq!(soon(events.recv()).await, event(false), "one at a time");
    let (received, _) = other.accept().await.receive(3).await;
    assert!(received.len() == 3 && received[0] == message(1) && received[2] == message(2));
    let Message::InstallSnapshot(snapshot) = &received[1] else { panic!("{received:?}") };
    let mut content = Vec::new();
    snapshot.data.open().unwrap().read_to_end(&mut content).unwrap();
    assert!(content == vec![7; 20 * MIB]);
    assert_eq!(InstallSnapshot { data: data.data.clone(), ..snapshot.clone() }, data);
    assert_eq!(soon(events.recv()).await, event(true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_takes_a_long_message_piece_by_piece_is_reported_and_one_that_takes_nothing_is_not() {
    let (mut peers, mut events) = peers_with(Connect::Tcp, |_| true);
    let other = Other::new();
    // The message is in one piece of memory, so each write ends only where the connection is full.
    peers.send(TWO, &other.address, append(1, 64 * MIB));
    let accepted = other.accept().await;
    let period = Duration::from_millis(CONTACT_PERIOD_MS);
    soon(async {
        while !peers.outgoing[&TWO].outbox.is_stalled.load(Ordering::Relaxed) {
            tokio::time::sleep(period).await;
        }
        // The kernel enlarges its buffers for a while, but then the reports end.
        while let Ok(event) = tokio::time::timeout(20 * period, events.recv()).await {
            assert_eq!(event, Some(PeerEvent::Accepting { id: TWO }));
        }
    })
    .await;
    // So much is more than the buffers hold, so the sender must have written again.
    let mut piece = Vec::with_capacity(MIB);
    let mut taken = 0;
    while taken < 48 * MIB && events.is_empty() {
        soon(accepted.stream.readable()).await.unwrap();
        piece.clear();
        taken += accepted.stream.try_read(&mut piece).unwrap_or(0);
    }
    assert_eq!(soon(events.recv()).await, Some(PeerEvent::Accepting { id: TWO }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_does_not_leave_is_reported() {
    let (mut peers, mut events) = peers(Connect::Tcp);
    let other = Other::new();
    let not_sent = Some(PeerEvent::SnapshotSent { to: TWO, ok: false });
    peers.send_snapshot(TWO, &other.address, snapshot(64 * MIB));
    drop(other.accept().await);
    let both = [soon(events.recv()).await, soon(events.recv()).await];
    assert!(both.contains(&not_sent) && both.contains(&Some(UNREACHABLE)), "{both:?}");

    peers.send_snapshot(TWO, &other.address, snapshot(64 * MIB));
    let _unread = other.accept().await;
    drop(peers);
    assert_eq!(soon(events.recv()).await, not_sent);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strangers_cannot_make_us_keep_any_number_of_queues() {
    let (mut peers, _events) = peers(Connect::Tcp);
    for id in 1..=PEERS_MAX as u64 + 10 {
        peers.send(ServerId(id), "nowhere", message(1));
        peers.send(TWO, "nowhere", message(1));
    }
    assert_eq!(peers.outgoing.len(), PEERS_MAX);
    assert!(peers.outgoing.contains_key(&TWO), "the one that was longest not sent to goes first");
    assert!(!peers.outgoing.contains_key(&ServerId(3)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strangers_make_room_before_members_do() {
    let (mut peers, _events) = peers(Connect::Tcp);
    peers.set_members([TWO].into());
    peers.send(TWO, "nowhere", message(1));
    for id in 10..=PEERS_MAX as u64 + 20 {
        peers.send(ServerId(id), "nowhere", message(1));
    }
    assert_eq!(peers.outgoing.len(), PEERS_MAX);
    assert!(peers.outgoing.contains_key(&TWO));
}

/// Connector that returns one end of a pair for each call, or fails.
struct Pairs(Mutex<Vec<Option<OwnedFd>>>);

impl Connector for Pairs {
    fn connect(&self, address: &str) -> io::Result<OwnedFd> {
        assert_eq!(address, "cluster/two");
        self.0.lock().pop().flatten().ok_or(io::ErrorKind::NotFound.into())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_custom_connect_function_is_called_until_it_succeeds() {
    let (ours, mut theirs) = StdUnixStream::pair().unwrap();
    let calls = Mutex::new(vec![Some(ours.into()), None]);
    let (mut peers, mut events) = peers(Connect::Custom(Arc::new(Pairs(calls))));
    peers.send(TWO, "cluster/two", message(1));
    assert_eq!(soon(events.recv()).await, Some(UNREACHABLE));
    peers.send(TWO, "cluster/two", message(2));
    let read = tokio::task::spawn_blocking(move || {
        let mut bytes = [0; 40 + 40];
        theirs.set_read_timeout(Some(TIMEOUT)).unwrap();
        theirs.read_exact(&mut bytes).unwrap();
        bytes
    });
    let bytes = soon(read).await.unwrap();
    assert_eq!(bytes[..17], [1, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 11, 0, 0, 0, 1]);
    assert_eq!(bytes[24..40], *b"10.0.0.1:9001\0\0\0");
    assert_eq!(bytes[40..], encode(message(2)).head);
    assert_eq!(soon(events.recv()).await, Some(UNREACHABLE));
}
