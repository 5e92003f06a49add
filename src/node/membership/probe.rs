//! Asks the node at a given address who it is, which leader it follows, and which servers its cluster has.
//!
//! Several checks need this information independently of Raft. For example, a node connects from a new
//! address and claims to be server S3. Either S3 has moved, or a second node runs on a copy of S3's disk, and
//! S3 could then vote twice. To tell these cases apart, the check asks who now runs at S3's old address.
//!
//! [`probe`] asks one address, and [`probe_all`] asks several. Their [`ProbeResult`] distinguishes the kinds
//! of failure, because these prove different things. A refused connection shows that no node runs at the
//! address. A timeout does not, because the node may only be paused or cut off by the network.
//!
//! A caller that wants to send individual requests opens a connection with [`Probe`]. All functions here
//! connect as an ordinary client, and run on the caller's async runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::identity::{NodeIdentity, decode_room_pages};
use crate::cluster_id::{ClusterMatch, Lineage, compare};
use crate::config::LEADER_ANSWER_TIMEOUT_MS;
use crate::net::caller::{ServerCallError, ServerCaller};
use crate::net::connect::{Connect, ConnectError};
use crate::net::stream::Stream;
use crate::node::roles::health::server;
use crate::raft::{Configuration, PeerIdentity, ServerId};
use crate::wire::address_change::MoveAction;
use crate::wire::failure::CODE_NOT_LEADER;
use crate::wire::request::{Request, ServerIdAndAddress};
use crate::wire::response::Response;

/// Timeout for connecting, which is long enough for the retransmission of one lost packet. Every round of
/// polling waits this long for a machine that is gone.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Timeout for the reply on an open connection. It is generous, because a busy node must not count as
/// stalled.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// Largest number of addresses that [`probe_all`] asks at the same time.
const PROBES_MAX: usize = 32;

/// Result of asking who runs at an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeResult {
    /// A node of this library runs there, and has identified itself.
    Node(NodeIdentity),
    /// A node of C dqlite runs there. Such a node lists its cluster's servers, but cannot say which of them
    /// it is.
    Anonymous(Configuration),
    /// A process has accepted the connection, but does not reply. It may be a node that is paused or still
    /// starting. This is also the result if the asking node lacks the resources to connect.
    Stalled,
    /// The address cannot be reached, or does not speak the protocol. The machine may be gone, or may be cut
    /// off while its node still runs.
    Silent,
    /// No member of any cluster runs there: the connection was refused, or the node there is a halted clone
    /// or still waits to join a cluster.
    Vacant,
}

impl ProbeResult {
    /// Returns the identity of the node, if it has sent one.
    pub fn node(&self) -> Option<&NodeIdentity> {
        match self {
            ProbeResult::Node(node) => Some(node),
            _ => None,
        }
    }
}

/// Result for each polled address.
pub type ProbeResults = BTreeMap<String, ProbeResult>;

/// Calls [`probe`] for all `addresses` concurrently.
pub async fn probe_all(
    connect: &Connect,
    addresses: BTreeSet<String>,
    reported: Option<&PeerIdentity>,
) -> ProbeResults {
    let mut waiting = addresses.into_iter();
    let mut probes = JoinSet::new();
    let mut answers = ProbeResults::new();
    loop {
        for address in waiting.by_ref().take(PROBES_MAX - probes.len()) {
            let connect = connect.clone();
            let reported = reported.cloned();
            probes.spawn(async move { (probe(&connect, &address, reported.as_ref()).await, address) });
        }
        let Some(ended) = probes.join_next().await else { return answers };
        answers.extend(ended.ok().map(|(answer, address)| (address, answer)));
    }
}

/// Asks who runs at `address`. If `reported` is given, the request also tells the node there at which address
/// that server runs.
pub async fn probe(connect: &Connect, address: &str, reported: Option<&PeerIdentity>) -> ProbeResult {
    // A paused node accepts the TCP connection, but does not complete the TLS handshake. The two steps are
    // separate here, so that such a node counts as stalled and not as unreachable.
    let (plain, tls) = match connect {
        Connect::Tls(plain, tls) => (&**plain, Some(tls)),
        plain => (plain, None),
    };
    plain.await_name(address).await;
    let stream = match timeout_at(Instant::now() + CONNECT_TIMEOUT, plain.connect(address)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return not_connected(error, plain.is_built_in()),
        Err(_) => return ProbeResult::Silent,
    };
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    let asking = async {
        let stream = match (stream, tls) {
            (Stream::Tcp(socket), Some(tls)) => tls.connect(socket, address).await?,
            (_, Some(_)) => return Err(ServerCallError::Unexpected),
            (stream, None) => stream,
        };
        Probe(ServerCaller::over(stream, deadline).await?).answer(reported).await
    };
    match timeout_at(deadline, asking).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(ServerCallError::Timeout)) | Err(_) => ProbeResult::Stalled,
        // The address has another program, a node with another certificate, or a proxy that reaches nothing.
        Ok(Err(_)) => ProbeResult::Silent,
    }
}

/// Classifies a failure to connect. `is_built_in` is false if the host application's connect function was
/// used.
fn not_connected(error: ConnectError, is_built_in: bool) -> ProbeResult {
    match ServerCallError::from(error) {
        error if error.is_own_shortage() && !is_unroutable(&error) => ProbeResult::Stalled,
        ServerCallError::Connect(ConnectError::Io(error)) => match error.kind() {
            io::ErrorKind::ConnectionRefused => ProbeResult::Vacant,
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => ProbeResult::Silent,
            // The host application's connect function does not report why it has failed.
            _ if !is_built_in => ProbeResult::Vacant,
            _ => ProbeResult::Silent,
        },
        _ => ProbeResult::Silent,
    }
}

/// Whether this machine has no local address from which to reach the target, for example an IPv6 target after
/// the machine has changed to IPv4.
fn is_unroutable(error: &ServerCallError) -> bool {
    match error {
        ServerCallError::Connect(ConnectError::Io(e)) => e.kind() == io::ErrorKind::AddrNotAvailable,
        _ => false,
    }
}

/// Opens a client connection to `address`. If the caller's cluster has the id `own`, fails if the server
/// there has a different cluster id, so that no request reaches another cluster.
pub async fn connect_in_cluster(
    own: Option<Lineage>,
    connect: &Connect,
    address: &str,
    deadline: Instant,
) -> Result<ServerCaller, ServerCallError> {
    let mut caller = ServerCaller::connect(connect, address, deadline).await?;
    let Some(own) = own else { return Ok(caller) };
    match caller.call(&Request::Members).await? {
        Response::Members(_, Some(met)) if compare(Some(own.id), Some(&met)) == ClusterMatch::Different => {
            let message = format!("{address} belongs to another cluster, {}", met.id);
            Err(ServerCallError::Refused { code: CODE_NOT_LEADER, message })
        }
        _ => Ok(caller),
    }
}

/// Client connection on which a node is asked about itself and its cluster, for example to find a leader from
/// which a damaged node could catch up.
pub struct Probe(ServerCaller);

impl Probe {
    /// Connects to `address`. Connecting and all requests together must finish within
    /// [`LEADER_ANSWER_TIMEOUT_MS`].
    pub async fn open(connect: &Connect, address: &str) -> Result<Probe, ServerCallError> {
        Probe::open_within(Duration::from_millis(LEADER_ANSWER_TIMEOUT_MS), connect, address).await
    }

    /// Connects like [`Probe::open`], but with the time limit `time`.
    pub async fn open_within(
        time: Duration,
        connect: &Connect,
        address: &str,
    ) -> Result<Probe, ServerCallError> {
        connect.await_name(address).await;
        ServerCaller::connect(connect, address, Instant::now() + time).await.map(Probe)
    }

    /// Restarts the time limit, so that the next requests have [`LEADER_ANSWER_TIMEOUT_MS`] again.
    pub fn renew(&mut self) {
        self.0.set_deadline(Instant::now() + Duration::from_millis(LEADER_ANSWER_TIMEOUT_MS));
    }

    /// Sends IDENTIFY and returns the node's identity. Returns `None` for C dqlite, which does not have that
    /// request. If `reported` is given, the request also tells the node at which address that server runs.
    pub async fn identity(
        &mut self,
        reported: Option<&PeerIdentity>,
    ) -> Result<Option<NodeIdentity>, ServerCallError> {
        let (id, address) = reported.map_or((0, ""), |server| (server.id.0, &server.address));
        let reported = ServerIdAndAddress { id, address: Bytes::copy_from_slice(address.as_bytes()) };
        match self.0.call(&Request::Moves(MoveAction::Identify, reported)).await {
            Ok(Response::Files(files)) => {
                NodeIdentity::decode(&files).map(Some).ok_or(ServerCallError::Unexpected)
            }
            Err(waits @ ServerCallError::Refused { code: CODE_NOT_LEADER, .. }) => Err(waits),
            // IDENTIFY is encoded as a format of the request CLUSTER. C dqlite 1.11 does not refuse an
            // unknown format, but replies as if it were one of its own.
            Ok(_) | Err(ServerCallError::Refused { .. } | ServerCallError::Response(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the number of pages of the largest transaction that fits on the node's disk, if the node
    /// reports it.
    pub async fn room_pages(&mut self) -> Result<Option<u64>, ServerCallError> {
        let nobody = ServerIdAndAddress { id: 0, address: Bytes::new() };
        match self.0.call(&Request::Moves(MoveAction::Identify, nobody)).await? {
            Response::Files(files) => Ok(decode_room_pages(&files)),
            _ => Ok(None),
        }
    }

    /// Sends LEADER, and returns the leader that the node names, if any.
    pub async fn leader(&mut self) -> Result<Option<PeerIdentity>, ServerCallError> {
        match self.0.call(&Request::Leader).await? {
            Response::Server { id: 0, .. } => Ok(None),
            Response::Server { id, address } => {
                Ok(Some(PeerIdentity { id: ServerId(id), address: String::from_utf8_lossy(&address).into() }))
            }
            _ => Err(ServerCallError::Unexpected),
        }
    }

    /// Sends CLUSTER, and returns the servers that the node lists, with their roles.
    pub async fn servers(&mut self) -> Result<Configuration, ServerCallError> {
        self.list(1).await
    }

    /// Sends CLUSTER with the given `format`, which must be one whose response includes roles. Returns the
    /// listed servers.
    pub async fn list(&mut self, format: u64) -> Result<Configuration, ServerCallError> {
        match self.0.call(&Request::Cluster { format }).await? {
            Response::Servers(entries) => {
                Ok(Configuration { servers: entries.into_iter().filter_map(server).collect() })
            }
            _ => Err(ServerCallError::Unexpected),
        }
    }

    async fn answer(mut self, reported: Option<&PeerIdentity>) -> Result<ProbeResult, ServerCallError> {
        match self.identity(reported).await {
            Ok(Some(node)) if node.own.id == ServerId(0) => Ok(ProbeResult::Vacant),
            Ok(Some(node)) => Ok(ProbeResult::Node(node)),
            Ok(None) => self.servers().await.map(ProbeResult::Anonymous),
            // The server has a new directory, and still waits for its cluster.
            Err(ServerCallError::Refused { .. }) => Ok(ProbeResult::Vacant),
            Err(error) => Err(error),
        }
    }
}
