//! Fakes a cluster for the unit tests of the code that promotes and demotes servers and transfers the
//! leadership.
//!
//! [`FakeCluster`] runs no Raft. It carries out each such change at once, and records it as a line of text
//! such as "node 2: voter". The test compares these lines with the expected steps.
//!
//! The code under test is `roles::manager` or `roles::handover`, and runs on server 1. The other servers are
//! stubs that answer a few protocol requests. A test can make a stub appear offline, or refuse to be promoted
//! or demoted.

use super::{NodeWithoutRaft, max_wait, next_frame, pass, peer, read_more, set_leader};
use crate::config::ROLE_MANAGEMENT_PERIOD_MS;
use crate::net::connect::{Connect, Connector};
use crate::net::framed::ReadBuffer;
use crate::net::stream::Detached;
use crate::node::raft_thread::admin_requests::AdminRequest;
use crate::node::replica::AdminAction;
use crate::node::session::gateway::Gateway;
use crate::node::shared::NodeHandles;
use crate::raft::{Configuration, MembershipChange, RaftRefusal, RaftRole, ServerId};
use crate::wire::request::Request;
use crate::wire::response::{self, ClusterFormat, ServerEntry};
use crate::wire::result_code::ERROR;
use crate::wire::role::Role as WireRole;
use bytes::BytesMut;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

/// Fake cluster that makes every requested change at once, and records it. Server 1 is a [`NodeWithoutRaft`].
/// The other servers are stubs that answer DESCRIBE, CLUSTER and ASSIGN.
pub struct FakeCluster {
    /// Handles that the sessions and tasks of server 1 share.
    pub gateway: Gateway,
    /// Id of the server that appears offline, by closing each connection at its first request. 0 means none.
    offline: AtomicU64,
    /// Id that replaces `offline` at the next role change. 0 means no replacement.
    offline_next: AtomicU64,
    /// Id of the server whose role changes are refused. 0 means none.
    refused: u64,
    steps: Mutex<VecDeque<String>>,
    changed: Notify,
    runtime: Handle,
}

impl FakeCluster {
    /// Creates a cluster in which the servers 1, 2, ... have the given roles, and the server `leader` leads.
    /// The server `offline` does not respond, and role changes of the server `refused` fail. Pass 0 for no
    /// such server.
    pub fn new(roles: &[RaftRole], leader: u64, offline: u64, refused: u64) -> Arc<FakeCluster> {
        let NodeWithoutRaft { gateway, orders, .. } = NodeWithoutRaft::new(roles);
        set_leader(&gateway, leader);
        let steps = Mutex::default();
        let changed = Notify::new();
        let runtime = Handle::current();
        let offline = AtomicU64::new(offline);
        let offline_next = AtomicU64::new(0);
        let cluster = FakeCluster { gateway, offline, offline_next, refused, steps, changed, runtime };
        let cluster = Arc::new(cluster);
        tokio::spawn(cluster.clone().carry_out(orders));
        cluster
    }

    /// Returns the handles that a background task of server 1 needs.
    pub fn shared(self: &Arc<FakeCluster>) -> NodeHandles {
        let Gateway { resources, membership, records, orders, log, .. } = self.gateway.clone();
        NodeHandles {
            resources,
            membership,
            records,
            fence: Arc::default(),
            orders,
            log,
            connect: self.connect(),
        }
    }

    /// Returns a connect method that leads to the stubs of the other servers.
    pub fn connect(self: &Arc<FakeCluster>) -> Connect {
        Connect::Custom(Arc::new(OtherServers(self.clone())))
    }

    /// Arranges that, at the next role change, the server `id` goes offline and the server that is currently
    /// offline returns. That change takes longer than a round of role management.
    pub fn fail_with_next_change(&self, id: u64) {
        self.offline_next.store(id, Ordering::Relaxed);
    }

    /// Removes and returns all recorded changes, such as "node 2: voter".
    pub fn take_steps(&self) -> Vec<String> {
        self.steps.lock().drain(..).collect()
    }

    /// Waits for the next recorded change, and removes and returns it.
    pub async fn next_step(&self) -> String {
        let next = async {
            loop {
                let step = self.steps.lock().pop_front();
                match step {
                    Some(step) => return step,
                    None => self.changed.notified().await,
                }
            }
        };
        timeout(max_wait(), next).await.expect("a change")
    }

    fn record(&self, step: String) {
        self.steps.lock().push_back(step);
        self.changed.notify_one();
    }

    fn assign(&self, id: ServerId, role: RaftRole) -> Result<(), RaftRefusal> {
        if id.0 == self.refused {
            return Err(RaftRefusal::NoConnection);
        }
        match self.offline_next.swap(0, Ordering::Relaxed) {
            0 => {}
            next => self.offline.store(next, Ordering::Relaxed),
        }
        let mut servers = self.gateway.membership.servers();
        for server in &mut servers {
            if server.id == id {
                server.role = role;
            }
        }
        self.gateway.membership.set_configuration(Configuration { servers });
        self.record(format!("node {id}: {}", role.name()));
        Ok(())
    }

    /// Carries out the configuration changes and leadership transfers of server 1, in place of its Raft
    /// thread.
    async fn carry_out(self: Arc<FakeCluster>, mut orders: mpsc::Receiver<AdminRequest>) {
        while let Some(AdminRequest { kind, done }) = orders.recv().await {
            if self.offline_next.load(Ordering::Relaxed) != 0 {
                pass(Duration::from_millis(2 * ROLE_MANAGEMENT_PERIOD_MS)).await;
            }
            let result = match kind {
                AdminAction::Change(MembershipChange::Assign { id, role }) => self.assign(id, role),
                AdminAction::Change(change) => panic!("{change:?}"),
                AdminAction::Transfer(to) => {
                    let to = to.map_or(2, |id| id.0);
                    self.record(format!("node {to} leads"));
                    set_leader(&self.gateway, to);
                    Ok(())
                }
            };
            // The requester may have stopped waiting.
            let _ = done.send(result);
        }
    }

    /// Appends the response of the stub at `address` to `out`. Appends nothing if that server is offline.
    fn answer(&self, address: &str, request: Request, out: &mut BytesMut) {
        match request {
            _ if address == peer(self.offline.load(Ordering::Relaxed)).address => {}
            Request::Describe { .. } => response::metadata(out, 0, 0),
            Request::Roles { .. } => response::failure(out, ERROR, b"unknown format"),
            Request::Cluster { .. } => {
                let servers = self.gateway.membership.servers();
                let entries = servers.iter().map(|server| ServerEntry {
                    id: server.id.0,
                    address: server.address.as_bytes(),
                    role: WireRole::from(server.role) as u64,
                });
                response::servers(out, ClusterFormat::V1, entries);
            }
            Request::Assign { id, role } => {
                let role = WireRole::from_u64(role.unwrap()).unwrap().into();
                match self.assign(ServerId(id), role) {
                    Ok(()) => response::empty(out),
                    Err(refusal) => response::failure(out, ERROR, refusal.to_string().as_bytes()),
                }
            }
            request => panic!("{request:?}"),
        }
    }
}

struct OtherServers(Arc<FakeCluster>);

impl Connector for OtherServers {
    fn connect(&self, address: &str) -> io::Result<OwnedFd> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        self.0.runtime.spawn(serve(self.0.clone(), address.to_owned(), ours));
        Ok(theirs.into())
    }
}

/// Answers the requests on a connection to another server.
async fn serve(cluster: Arc<FakeCluster>, address: String, socket: UnixStream) {
    let stream = Detached::Unix(socket).attach().unwrap();
    let mut received = ReadBuffer::new();
    while received.next_version().is_none() {
        // A health check that is cancelled while it connects closes the connection without sending a byte.
        if read_more(&stream, &mut received).await.is_none() {
            return;
        }
    }
    while let Some((header, body)) = next_frame(&stream, &mut received).await {
        let mut out = BytesMut::new();
        cluster.answer(&address, Request::decode(header, body).unwrap(), &mut out);
        if out.is_empty() || stream.write_all(&out).await.is_err() {
            return;
        }
    }
}

#[tokio::test]
async fn a_stub_ends_if_its_connection_is_closed_before_the_handshake() {
    let cluster = FakeCluster::new(&[RaftRole::Voter, RaftRole::Voter], 1, 0, 0);
    let (ours, theirs) = UnixStream::pair().unwrap();
    ours.set_nonblocking(true).unwrap();
    drop(theirs);
    timeout(max_wait(), serve(cluster, peer(2).address, ours)).await.expect("the end of the stub");
}
