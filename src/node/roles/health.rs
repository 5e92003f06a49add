//! Checks which servers of the cluster are online, so that only running servers are chosen as voters.
//!
//! Raft's heartbeats are not enough for this, because the leader sends none to *spares*, the members that
//! neither vote nor replicate the log. Yet a spare may be needed to replace a failed voter. So
//! [`HealthChecker`] connects to every server as a client and sends the request DESCRIBE. A server that
//! replies within 5 s is online.
//!
//! The checks run on the tokio runtime that serves clients, so they never delay the Raft thread.
//!
//! The reply also helps to choose among the online servers. It contains two numbers that the operator can set
//! for each server:
//!
//! * Servers that are likely to fail together have the same *failure domain*. Voters are spread over
//!   different failure domains if possible.
//! * If the failure domains do not decide, the server with the lowest *weight* is preferred.
//!
//! A running server may still be unfit for a vote or the leadership. So [`HealthChecker::examine`] also asks
//! each server for a report on itself ([`super::exchange`]), and [`ExaminedServer::is_ready`] combines that
//! report with the leader's knowledge of the server's log.

use super::exchange::{RoleExchange, SelfReport};
use super::rules::{CheckedServer, Fitness, RoleMetadata};
use crate::cluster_id::Lineage;
use crate::config::{POLLED_SERVERS_MAX, SERVER_ANSWER_TIMEOUT_MS};
use crate::net::caller::{ServerCallError, ServerCaller};
use crate::net::connect::Connect;
use crate::node::membership::Membership;
use crate::node::membership::probe::connect_in_cluster;
use crate::node::report::RaftView;
use crate::raft::{ConfiguredServer, Index, RaftRole, ServerId};
use crate::wire::request::Request;
use crate::wire::response::{Response, ServerEntry};
use crate::wire::role::Role as WireRole;
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// A server is behind if it lacks an entry that the leader applied more than this many milliseconds ago.
const LAG_MS_MAX: u64 = 2000;

/// The result of the health check of one server.
#[derive(Debug, Clone)]
pub struct ExaminedServer {
    /// The server's role, failure domain and weight.
    pub checked: CheckedServer,
    /// The server's report on itself. All its flags are clear if the server is offline.
    pub report: SelfReport,
}

impl ExaminedServer {
    /// Whether the server could take over a vote or the leadership now. `view` is the leader's Raft state.
    ///
    /// A spare has no log, and need not be up to date: Raft lets a spare catch up before it becomes a voter.
    pub fn is_ready(&self, view: &RaftView, now_ms: u64) -> bool {
        let CheckedServer { id, role, .. } = self.checked;
        let replication = view.replication.iter().find(|other| other.id == id);
        let is_catching_up =
            replication.is_some_and(|other| other.transfer.is_some() || other.match_index == Index(0));
        let lags = view.behind_since.get(&id).is_some_and(|since| now_ms > since.0 + LAG_MS_MAX);
        let is_up_to_date = self.report.is_up_to_date && !is_catching_up && !lags;
        self.report.is_usable && !self.report.is_loading && (role == RaftRole::Spare || is_up_to_date)
    }

    /// Returns the server's state for the rules. `allowed` says which moves the backoff allows.
    pub fn fitness(&self, view: &RaftView, now_ms: u64, allowed: Fitness) -> Fitness {
        Fitness { is_ready: self.is_ready(view, now_ms), ..self.report.fitness(allowed) }
    }
}

/// Checks the health of the cluster's servers, for role management and for handovers.
pub struct HealthChecker {
    /// Id of this server, which needs no connection to check itself.
    id: ServerId,
    connect: Connect,
    /// Failure domain and weight of this server.
    own: Arc<parking_lot::Mutex<RoleMetadata>>,
    /// Lock that limits this node to one round of checks at a time.
    round: Mutex<()>,
    /// Supplies the cluster id. A node with a different cluster id counts as offline.
    membership: Option<Arc<Membership>>,
}

/// Error for a check that failed because this node lacks the file descriptors or the memory for a connection.
/// The state of the other servers is then unknown, so they must not be taken for offline.
#[derive(Debug, thiserror::Error)]
#[error("cannot check the other nodes: {0}")]
pub struct ResourceShortage(ServerCallError);

impl HealthChecker {
    /// Creates the poller of the server `id`, whose own failure domain and weight are `own`.
    pub fn new(id: ServerId, connect: Connect, own: Arc<parking_lot::Mutex<RoleMetadata>>) -> HealthChecker {
        HealthChecker { id, connect, own, round: Mutex::default(), membership: None }
    }

    /// Makes the poller treat a node as offline if its cluster id differs from the id in `membership`.
    pub fn within(self, membership: Arc<Membership>) -> HealthChecker {
        HealthChecker { membership: Some(membership), ..self }
    }

    /// Checks all `servers`, at most [`POLLED_SERVERS_MAX`] at the same time. A server that does not reply
    /// within [`SERVER_ANSWER_TIMEOUT_MS`] is offline in the result. This method is cancel safe.
    pub async fn poll(&self, servers: &[ConfiguredServer]) -> Result<Vec<CheckedServer>, ResourceShortage> {
        let examined = self.examine(servers, None, Duration::from_millis(SERVER_ANSWER_TIMEOUT_MS)).await?;
        Ok(examined.into_iter().map(|server| server.checked).collect())
    }

    /// Checks all `servers` like [`HealthChecker::poll`], but gives each server `time_limit` for its replies.
    /// With an `exchange`, also sends ROLES. Otherwise every online server gets [`SelfReport::ASSUMED`].
    pub async fn examine(
        &self,
        servers: &[ConfiguredServer],
        exchange: Option<&Arc<RoleExchange>>,
        time_limit: Duration,
    ) -> Result<Vec<ExaminedServer>, ResourceShortage> {
        let _guard = self.round.lock().await;
        let mut answers = HashMap::from([(self.id, (*self.own.lock(), SelfReport::ASSUMED))]);
        let mut checks = JoinSet::new();
        let mut waiting = servers.iter().filter(|server| server.id != self.id);
        loop {
            while checks.len() < POLLED_SERVERS_MAX {
                let Some(server) = waiting.next() else { break };
                let id = server.id;
                let address = server.address.clone();
                let connect = self.connect.clone();
                let cluster = self.membership.as_ref().and_then(|membership| membership.lineage());
                let exchange = exchange.cloned();
                checks.spawn(async move {
                    (id, describe(cluster, &connect, &address, exchange.as_deref(), time_limit).await)
                });
            }
            match checks.join_next().await {
                None => break,
                Some(Ok((id, Ok(answer)))) => {
                    answers.insert(id, answer);
                }
                Some(Ok((_, Err(error)))) if error.is_own_shortage() => return Err(ResourceShortage(error)),
                Some(Ok((id, Err(error)))) => tracing::debug!(%id, %error, "node does not answer"),
                Some(Err(error)) => tracing::warn!(%error, "internal error while checking a node"),
            }
        }
        let examined = |server: &ConfiguredServer| {
            let (online, report) = answers.get(&server.id).copied().unzip();
            let checked = CheckedServer { id: server.id, role: server.role, online };
            ExaminedServer { checked, report: report.unwrap_or_default() }
        };
        Ok(servers.iter().map(examined).collect())
    }
}

async fn describe(
    cluster: Option<Lineage>,
    connect: &Connect,
    address: &str,
    exchange: Option<&RoleExchange>,
    time_limit: Duration,
) -> Result<(RoleMetadata, SelfReport), ServerCallError> {
    connect.await_name(address).await;
    let mut caller = connect_in_cluster(cluster, connect, address, Instant::now() + time_limit).await?;
    let Response::Metadata { failure_domain, weight } = caller.call(&Request::Describe { format: 0 }).await?
    else {
        return Err(ServerCallError::Unexpected);
    };
    let report = match exchange {
        Some(exchange) => ask_for_report(&mut caller, exchange).await,
        None => SelfReport::ASSUMED,
    };
    Ok((RoleMetadata { failure_domain, weight }, report))
}

/// Sends ROLES. A server whose connection fails now still counts as online, but not as ready. It is probably
/// stopping, so it must not become the second voter, for example directly after a drain.
async fn ask_for_report(caller: &mut ServerCaller, exchange: &RoleExchange) -> SelfReport {
    match caller.call(&Request::Roles { history: exchange.encode_request() }).await {
        Ok(Response::Files(files)) => exchange.accept(&files).unwrap_or_default(),
        // ROLES is encoded as a format of the request CLUSTER. C dqlite 1.11 does not refuse an unknown
        // format, but replies as if it were one of its own.
        Ok(_) | Err(ServerCallError::Refused { .. } | ServerCallError::Response(_)) => SelfReport::ASSUMED,
        Err(_) => SelfReport { is_withdrawn: true, ..SelfReport::default() },
    }
}

/// Converts an entry of a CLUSTER response to a [`ConfiguredServer`]. Returns `None` if the address is not
/// UTF-8 or the role is unknown.
pub fn server(entry: ServerEntry<Bytes>) -> Option<ConfiguredServer> {
    let address = String::from_utf8(entry.address.to_vec()).ok()?;
    Some(ConfiguredServer { id: ServerId(entry.id), address, role: WireRole::from_u64(entry.role)?.into() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::connect::Connector;
    use std::io;
    use std::os::fd::OwnedFd;
    use std::sync::atomic::{AtomicUsize, Ordering};

    fn server(id: u64, address: &str) -> ConfiguredServer {
        ConfiguredServer { id: ServerId(id), address: address.into(), role: RaftRole::Spare }
    }

    /// Connector that refuses every connection and counts the attempts at the same time.
    #[derive(Default)]
    struct Refuses {
        now: AtomicUsize,
        most: AtomicUsize,
    }

    impl Connector for Refuses {
        fn connect(&self, address: &str) -> io::Result<OwnedFd> {
            let now = self.now.fetch_add(1, Ordering::SeqCst) + 1;
            self.most.fetch_max(now, Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(5));
            self.now.fetch_sub(1, Ordering::SeqCst);
            match address {
                "short" => Err(rustix::io::Errno::MFILE.into()),
                _ => Err(io::ErrorKind::ConnectionRefused.into()),
            }
        }
    }

    #[tokio::test]
    async fn a_server_is_online_for_itself_and_servers_that_refuse_are_offline() {
        let own = RoleMetadata { failure_domain: 3, weight: 4 };
        let refuses = Arc::new(Refuses::default());
        let poller = HealthChecker::new(ServerId(1), Connect::Custom(refuses.clone()), Arc::new(own.into()));
        let servers: Vec<ConfiguredServer> = (1..=100).map(|id| server(id, "x")).collect();
        let members = poller.poll(&servers).await.unwrap();
        assert_eq!(members.len(), 100);
        assert_eq!(members[0].online, Some(own));
        assert!(members[1..].iter().all(|member| member.online.is_none()));
        assert!(refuses.most.load(Ordering::SeqCst) <= POLLED_SERVERS_MAX);
    }

    #[tokio::test]
    async fn without_descriptors_no_server_is_reported_offline() {
        let poller =
            HealthChecker::new(ServerId(1), Connect::Custom(Arc::new(Refuses::default())), Arc::default());
        let servers = [server(1, "own"), server(2, "short")];
        assert!(poller.poll(&servers).await.is_err());
    }
}
