//! Provides test doubles with which unit tests exercise parts of a node without starting a whole node.
//!
//! The main one is [`NodeWithoutRaft`]. It runs real client sessions on real SQLite databases, but has no
//! Raft thread: every transaction is committed at once, and the test itself decides who leads and answers
//! requests for configuration changes. [`TestClient`] sends protocol requests to such a node. All connections
//! are Unix socket pairs, and one thread runs everything, so the tests need no network addresses.
//!
//! The submodules add a fake cluster around that node (`cluster`), a real Raft event loop with a data
//! directory (`raft_thread`), and a helper that waits for a condition (`wait`).

mod cluster;
mod raft_thread;
mod wait;

pub use cluster::FakeCluster;
pub use raft_thread::{Controls, core_options, raft_thread};
pub use wait::{max_wait, wait_until};

use super::membership::Membership;
use super::raft_thread::admin_requests::{AdminRequest, AdminRequests};
use super::raft_thread::inbound::Inbound;
use super::session::gateway::{self, Gateway};
use super::session::log_reader::LogReader;
use super::session::socket::{ConnectedClient, RequestMemory};
use crate::config::CHECKPOINT_THRESHOLD_FRAMES;
use crate::db::{self, RequestFailure, Resources};
use crate::net::framed::{ReadBuffer, ReadOutcome};
use crate::net::listen::DescriptorHeadroom;
use crate::net::receive::{SnapshotSpool, SpoolSource};
use crate::net::stream::{Detached, Stream};
use crate::raft::{Configuration, ConfiguredServer, PeerIdentity, RaftRole, ServerId};
use crate::vfs::Vfs;
use crate::wire::access::Access;
use crate::wire::frame::FrameHeader;
use crate::wire::handshake::Protocol;
use crate::wire::request::{Request, Sql};
use crate::wire::response::{ClusterFormat, Response};
use crate::wire::tuple::{Schema, WireParams};
use bytes::{Bytes, BytesMut};
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Advances tokio's clock by `time` without really waiting. Tests must not keep the clock paused during I/O,
/// because tokio then advances the clock even though data has arrived, and timeouts expire too early.
pub async fn pass(time: Duration) {
    tokio::time::pause();
    tokio::time::sleep(time).await;
    tokio::task::yield_now().await;
    tokio::time::resume();
}

/// Server 1 of a cluster, with real sessions and databases but without a Raft thread.
pub struct NodeWithoutRaft {
    /// Handles that the sessions and tasks of the node share.
    pub gateway: Gateway,
    /// Receives the configuration changes and leadership transfers that the Raft thread would get.
    pub orders: mpsc::Receiver<AdminRequest>,
    /// Receives the connections from other servers that the Raft thread would get.
    pub inbound: mpsc::Receiver<Inbound>,
}

impl NodeWithoutRaft {
    /// Creates a follower that knows no leader. The servers 1, 2, ... of its cluster have these roles. A task
    /// commits each transaction at once.
    pub fn new(roles: &[RaftRole]) -> NodeWithoutRaft {
        let membership = Arc::new(Membership::new(peer(1)));
        membership.set_configuration(configuration(roles));
        let vfs = Arc::new(Vfs::register(CHECKPOINT_THRESHOLD_FRAMES).unwrap());
        let (requests, proposed) = mpsc::unbounded_channel();
        let (orders, orders_in) = AdminRequests::new();
        let (inbound, inbound_in) = mpsc::channel(1);
        let resources = Arc::new(Resources::new(vfs, Arc::default(), Arc::default(), requests));
        tokio::spawn(commit_all(proposed));
        let gateway = Gateway {
            resources,
            membership,
            orders,
            log: LogReader::new().0,
            inbound,
            spools: Arc::new(NoSpools),
            served: Default::default(),
            metadata: Arc::default(),
            roles: Arc::default(),
            records: Arc::default(),
            lease_permit: None,
        };
        NodeWithoutRaft { gateway, orders: orders_in, inbound: inbound_in }
    }

    /// Makes the server `id` the leader. See [`set_leader`].
    pub fn set_leader(&self, id: u64) {
        set_leader(&self.gateway, id);
    }

    /// Starts a session with all access rights, and returns its client, which has already sent the protocol
    /// version.
    pub async fn connect(&self, room: DescriptorHeadroom) -> TestClient {
        self.connect_as(Access::Admin, room).await
    }

    /// Starts a session like [`NodeWithoutRaft::connect`], but with the given access rights.
    pub async fn connect_as(&self, access: Access, room: DescriptorHeadroom) -> TestClient {
        let (ours, theirs) = stream_pair();
        let client = ConnectedClient::new(ours, RequestMemory::new(Arc::default()))
            .with_grant(crate::net::grants::ConnectionGrant::fixed(access.into()));
        tokio::spawn(gateway::serve(client, room, self.gateway.clone()));
        theirs.write_all(&Protocol::Current.encode()).await.unwrap();
        TestClient { stream: theirs, received: ReadBuffer::new() }
    }

    /// Starts a session, opens the database "test" in it, and returns the client.
    pub async fn open(&self) -> TestClient {
        let mut client = self.connect(DescriptorHeadroom::Ample).await;
        assert!(matches!(client.call(open()).await, Ok(Response::Db { .. })));
        client
    }
}

/// Publishes that the server `id` is the leader. `gateway` belongs to server 1, which starts or stops leading
/// accordingly.
pub fn set_leader(gateway: &Gateway, id: u64) {
    gateway.membership.set_leader(Some(peer(id)));
    let leadership = &gateway.resources.leadership;
    if id == 1 {
        leadership.begin();
        leadership.publish(true, u64::MAX);
    } else {
        leadership.end();
    }
}

/// Takes the place of the Raft thread: commits every transaction and confirms every read at once.
async fn commit_all(mut requests: mpsc::UnboundedReceiver<db::SessionRequest>) {
    while let Some(request) = requests.recv().await {
        // Sending fails if the session has closed, which then needs no reply.
        let _ = match request {
            db::SessionRequest::Propose(proposal) => {
                proposal.database.publish(proposal.transaction).unwrap();
                proposal.done.send(Ok(()))
            }
            db::SessionRequest::Read { done, .. } => done.send(Ok(())),
            db::SessionRequest::ReadLease { .. } => panic!("this node grants no read leases"),
        };
    }
}

/// Client end of a session, which speaks the wire protocol.
pub struct TestClient {
    /// Socket of the client.
    pub stream: Stream,
    received: ReadBuffer,
}

impl TestClient {
    /// Sends requests without waiting for their responses.
    pub async fn send(&self, requests: impl IntoIterator<Item = Request>) {
        let mut out = BytesMut::new();
        for request in requests {
            request.encode(&mut out).unwrap();
        }
        timeout(max_wait(), self.stream.write_all(&out)).await.expect("the node reads").unwrap();
    }

    /// Returns the next response, or `None` at the end of the connection.
    pub async fn receive(&mut self) -> Option<Result<Response, RequestFailure>> {
        let frame = next_frame(&self.stream, &mut self.received);
        let (header, body) = timeout(max_wait(), frame).await.expect("the node answers")?;
        Some(match Response::decode(header, body, ClusterFormat::V1).unwrap() {
            Response::Failure { code, message } => {
                Err(RequestFailure { code, text: String::from_utf8(message.into()).unwrap().into() })
            }
            response => Ok(response),
        })
    }

    /// Sends a request and waits for its response.
    pub async fn call(&mut self, request: Request) -> Result<Response, RequestFailure> {
        self.send([request]).await;
        self.receive().await.expect("the connection is open")
    }

    /// Executes SQL that returns no rows.
    pub async fn exec(&mut self, sql: &'static str) -> Result<Response, RequestFailure> {
        self.call(Request::ExecSql(text(sql))).await
    }
}

/// Returns the request that opens the database "test".
pub fn open() -> Request {
    Request::Open { name: "test".into(), flags: 0, vfs: Bytes::new() }
}

/// Returns the body of a request with SQL text and without parameters.
pub fn text(sql: &'static str) -> Sql {
    Sql { db: 0, sql: sql.into(), schema: Schema::V0, params: WireParams::none() }
}

/// Returns the next frame, or `None` at the end of the stream.
async fn next_frame(stream: &Stream, received: &mut ReadBuffer) -> Option<(FrameHeader, Bytes)> {
    loop {
        if let Some(frame) = received.next_frame().unwrap() {
            return Some((frame.header, frame.body));
        }
        read_more(stream, received).await?;
    }
}

/// Waits until `stream` is readable, and appends its bytes to `received`. Returns `None` at the end of the
/// stream. The caller must then stop reading, because a closed stream is always readable: a loop over it
/// would never let another task or a timeout run.
async fn read_more(stream: &Stream, received: &mut ReadBuffer) -> Option<()> {
    stream.readable().await.ok()?;
    match received.try_fill(stream) {
        Ok(ReadOutcome::Bytes | ReadOutcome::Full) => Some(()),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Some(()),
        Ok(ReadOutcome::Eof | ReadOutcome::EofInFrame) | Err(_) => None,
    }
}

/// Returns the server with this id. Its address is `s1` for id 1, and so on.
pub fn peer(id: u64) -> PeerIdentity {
    PeerIdentity { id: ServerId(id), address: format!("s{id}") }
}

/// Returns a configuration of the servers 1, 2, ... with these roles.
pub fn configuration(roles: &[RaftRole]) -> Configuration {
    let server = |(id, role): (u64, &RaftRole)| ConfiguredServer {
        id: ServerId(id),
        address: peer(id).address,
        role: *role,
    };
    Configuration { servers: (1..).zip(roles).map(server).collect() }
}

/// Returns both ends of a connection in the current runtime.
pub fn stream_pair() -> (Stream, Stream) {
    let (one, other) = UnixStream::pair().unwrap();
    let attach = |end: UnixStream| {
        end.set_nonblocking(true).unwrap();
        Detached::Unix(end).attach().unwrap()
    };
    (attach(one), attach(other))
}

/// Snapshot storage that refuses every incoming snapshot.
pub struct NoSpools;

impl SpoolSource for NoSpools {
    fn begin(&self, _: u64) -> io::Result<Box<dyn SnapshotSpool>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
