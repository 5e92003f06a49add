//! Implements the administrative methods of [`Client`], which inspect a cluster and change its membership.
//!
//! Requests that change the cluster, such as adding a server or transferring the leadership, go to the
//! leader. They are retried until the timeout, but only while it is certain that they have had no effect.
//! Requests about a single server go to the address that the caller names, so they also work while the
//! cluster has no leader.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout_at;

use super::client::Client;
use crate::cluster_id::{ClusterId, Lineage};
use crate::routing::ChosenServer;
use crate::routing::search::{leader_in, listing_of, servers, table_of, table_request};
use crate::rules::retry::{Retry, answer_margin};
use crate::transport::{ServerConnection, deadline_after};
use crate::values::{Cause, Error, RoundTripError, Row, Server};
use crate::wire::address_change::MoveAction;
use crate::wire::request::{self, Request};
use crate::wire::response::Response;
use crate::wire::role::Role;

/// Properties of a server that the leader considers when it assigns roles. See [`Client::describe`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metadata {
    /// Number of the server's failure domain, such as its rack or building. The leader spreads the voters
    /// over different domains.
    pub failure_domain: u64,
    /// Weight of the server. Servers with a lower weight are preferred as voters.
    pub weight: u64,
}

/// A single server's view of its cluster, as returned by [`Client::view_of`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerView {
    /// The leader, as far as this server knows. Only voters report a leader.
    pub leader: Option<Server>,
    /// The servers of the cluster with their roles. On a spare this list may be out of date, because the
    /// leader replicates nothing to spares.
    pub servers: Vec<Server>,
    /// Failure domain and weight of this server.
    pub metadata: Metadata,
}

fn done(response: Response) -> Result<(), Error> {
    match response {
        Response::Empty => Ok(()),
        other => Err(RoundTripError::unexpected(&other).for_write()),
    }
}

/// Returns the requests that report the ages of backups, in groups that can be sent before their responses
/// are read.
fn backup_notices(location: &str, ages: &[(String, Duration)]) -> Vec<Vec<Request>> {
    /// The responses to this many requests fit into a socket buffer.
    const NOTICES_AT_ONCE: usize = 256;

    let request = |(number, (name, age)): (usize, &(String, Duration))| Request::BackupStored {
        age_ms: age.as_millis().try_into().unwrap_or(u64::MAX),
        name: name.clone().into(),
        location: location.to_owned().into(),
        is_last: number + 1 == ages.len(),
    };
    let requests: Vec<_> = ages.iter().enumerate().map(request).collect();
    requests.chunks(NOTICES_AT_ONCE).map(<[Request]>::to_vec).collect()
}

fn about_move(action: MoveAction, id: u64, address: &str) -> Request {
    Request::Moves(
        action,
        request::ServerIdAndAddress { id, address: Bytes::copy_from_slice(address.as_bytes()) },
    )
}

fn metadata(response: Response) -> Result<Metadata, RoundTripError> {
    match response {
        Response::Metadata { failure_domain, weight } => Ok(Metadata { failure_domain, weight }),
        other => Err(RoundTripError::unexpected(&other)),
    }
}

/// Administration of the cluster. A method that takes the address of the server to ask sends its request
/// there. All other methods send their request to the leader.
impl Client {
    /// Returns the digest (a checksum of the content) that `database` had after the log entry `index`, as
    /// recorded by the server at `address`.
    ///
    /// Returns `None` in two cases. If the database has not changed since `index`, its current digest
    /// applies, which is in the table `dqlite_digests`. Or the server does not know the digest: a server
    /// remembers the digests of the last 16,384 entries, and only of entries that it has applied since it
    /// started.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if the server does not respond.
    pub async fn past_digest(&self, address: &str, database: &str, index: u64) -> Result<Option<u64>, Error> {
        let request = Request::Digest { index, name: Bytes::copy_from_slice(database.as_bytes()) };
        let asking = async {
            match self.pool.router.locator.ask(address, &request).await {
                Ok(Response::Result(result)) if result.rows_affected > 0 => {
                    Ok(Some(result.last_insert_id as u64))
                }
                Err(error) if error.is_unknown_format() => Ok(None),
                answer => answer.map(|_| None),
            }
        };
        self.in_time(asking).await.map_err(RoundTripError::for_read)
    }

    /// Returns the servers of the cluster with their roles, as the leader knows them.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if no leader responds within the timeout.
    pub async fn servers(&self) -> Result<Vec<Server>, Error> {
        let response = self.ask_leader(Request::Cluster { format: 1 }).await?;
        servers(response).map_err(RoundTripError::for_read)
    }

    /// Returns the id and the address of the current leader.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if no leader responds within the timeout.
    pub async fn leader(&self) -> Result<Server, Error> {
        let stepped_down = || Error::NotCommitted(Cause::NoLeader("the leader has just stepped down".into()));
        let leader = leader_in(self.ask_leader(Request::Leader).await?).map_err(RoundTripError::for_read)?;
        leader.ok_or_else(stepped_down)
    }

    /// Adds a server to the cluster as a spare, which neither replicates nor votes. Use [`Client::assign`] to
    /// give it another role.
    ///
    /// # Errors
    /// See [Administration](Client#administration). The leader refuses an id or an address that already
    /// belongs to a server.
    pub async fn add(&self, id: u64, address: &str) -> Result<(), Error> {
        let address = Bytes::copy_from_slice(address.as_bytes());
        self.ask_leader(Request::Add(request::ServerIdAndAddress { id, address })).await.and_then(done)
    }

    /// Changes the role of a server. When the server is promoted to voter, the call waits until the server
    /// has received all data. The timeout then limits the time without progress, not the whole call.
    ///
    /// # Errors
    /// See [Administration](Client#administration).
    pub async fn assign(&self, id: u64, role: Role) -> Result<(), Error> {
        let request = Request::Assign { id, role: Some(role as u64) };
        let response = if role == Role::Voter {
            self.promote(id, request).await
        } else {
            self.ask_leader(request).await
        };
        response.and_then(done)
    }

    /// Removes a server from the cluster.
    ///
    /// # Errors
    /// See [Administration](Client#administration).
    pub async fn remove(&self, id: u64) -> Result<(), Error> {
        self.ask_leader(Request::Remove { id }).await.and_then(done)
    }

    /// Changes the address of a server in the cluster's configuration. Nothing checks which nodes run at the
    /// old and the new address.
    ///
    /// A node of this library does not need this call: when it is started at a new address, it has the
    /// configuration updated by itself.
    ///
    /// # Errors
    /// See [Administration](Client#administration). The leader refuses an address that belongs to another
    /// server. A leader that runs C dqlite does not support the request.
    pub async fn move_server(&self, id: u64, address: &str) -> Result<(), Error> {
        self.ask_leader(about_move(MoveAction::Move, id, address)).await.and_then(done)
    }

    /// Makes the node that listens at `node` accept the server `id` at the new address `address`.
    ///
    /// This needs no leader. `dqlite move` uses it when a majority of the servers have changed their
    /// addresses, so that they cannot elect one.
    ///
    /// # Errors
    /// Fails if the node does not respond, or refuses the request.
    pub async fn admit(&self, node: &str, id: u64, address: &str) -> Result<(), Error> {
        self.ask(node, about_move(MoveAction::Admit, id, address)).await.and_then(done)
    }

    /// Transfers the leadership to the voter with the id `to`. With `None`, the leader chooses a voter that
    /// is up to date.
    ///
    /// # Errors
    /// See [Administration](Client#administration).
    pub async fn transfer(&self, to: Option<u64>) -> Result<(), Error> {
        let transferred = self.ask_leader(Request::Transfer { id: to.unwrap_or(0) }).await;
        if let Some(leader) = self.pool.router.locator.leader() {
            self.pool.router.locator.forget_leader(&leader);
        }
        transferred.and_then(done)
    }

    /// Returns what the server at `address` knows about its cluster. This works without a leader. Servers
    /// that cannot reach one another may report different leaders.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if the server does not respond.
    pub async fn view_of(&self, address: &str) -> Result<ServerView, Error> {
        let view = async {
            let mut connection = self.dial(address).await?;
            Ok(ServerView {
                leader: leader_in(connection.call(&Request::Leader).await?)?,
                servers: servers(connection.call(&Request::Cluster { format: 1 }).await?)?,
                metadata: metadata(connection.call(&Request::Describe { format: 0 }).await?)?,
            })
        };
        self.in_time(view).await.map_err(RoundTripError::for_read)
    }

    /// Reads a status table, such as `dqlite_status`, from the server at `address`. This works without a
    /// leader.
    ///
    /// docs/reference/status.md describes the tables. SQLite has no unsigned integers, so the 64 bits of a
    /// server id appear as an `i64`, which may be negative. The columns `id_text` and `leader_id_text` show
    /// the ids as unsigned numbers.
    ///
    /// # Errors
    /// [`Error::Sql`] if the server has no such table, which is the case with C dqlite.
    /// [`Error::NotCommitted`] if the server does not respond.
    pub async fn status_of(&self, address: &str, table: &str) -> Result<Vec<Row>, Error> {
        table_request(table).map_err(RoundTripError::for_read)?;
        let reading = async { table_of(&mut self.dial(address).await?, table).await };
        self.in_time(reading).await.map_err(RoundTripError::for_read)
    }

    /// Returns the failure domain and the weight of the server at `address`.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if the server does not respond.
    pub async fn describe(&self, address: &str) -> Result<Metadata, Error> {
        metadata(self.ask(address, Request::Describe { format: 0 }).await?).map_err(RoundTripError::for_read)
    }

    /// Sets the [weight](Metadata::weight) of the server at `address`. The new weight lasts until that server
    /// stops.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if the server cannot be reached. [`Error::Unknown`] if the request was sent
    /// but the server does not respond.
    pub async fn set_weight(&self, address: &str, weight: u64) -> Result<(), Error> {
        self.ask(address, Request::Weight { weight }).await.and_then(done)
    }

    /// Returns the named entries with which the server at `address` responds to ROLES. Used by the `dqlite`
    /// command.
    #[doc(hidden)]
    pub async fn role_report(&self, address: &str) -> Result<Vec<(Bytes, Bytes)>, Error> {
        match self.ask(address, Request::Roles { history: Bytes::new() }).await? {
            Response::Files(files) => Ok(files),
            _ => Ok(Vec::new()),
        }
    }

    /// Rolls back a transaction that blocks other writers on the server at `address`. `id` comes from that
    /// server's table `dqlite_blockers`. Used by the `dqlite` command.
    #[doc(hidden)]
    pub async fn end_transaction(&self, address: &str, id: u64) -> Result<(), Error> {
        self.ask(address, Request::EndTransaction { id }).await.and_then(done)
    }

    /// Makes the server at `address` forget the reports of the backup at `location` that the leader has not
    /// saved. Used by the `dqlite` command.
    #[doc(hidden)]
    pub async fn retire_backup_at(&self, address: &str, location: &str) -> Result<(), Error> {
        self.ask(address, Request::RetireBackup { location: location.to_owned().into() }).await.and_then(done)
    }

    /// Works like [`Client::note_backups`], but reports to the server at `address`, and tries only once. Used
    /// by the `dqlite` command.
    #[doc(hidden)]
    pub async fn note_backups_at(
        &self,
        address: &str,
        location: &str,
        ages: &[(String, Duration)],
    ) -> Result<(), Error> {
        let noting = async {
            let mut connection = self.dial(address).await?;
            for requests in backup_notices(location, ages) {
                connection.call_all(&requests).await?;
            }
            Ok(())
        };
        self.in_time(noting).await.map_err(RoundTripError::for_read)
    }

    /// Reports to the leader that a backup contains everything that was committed to each of these databases
    /// up to the given time ago. `location` is empty unless the backup is continuous. Used by the `dqlite`
    /// command.
    #[doc(hidden)]
    pub async fn note_backups(&self, location: &str, ages: &[(String, Duration)]) -> Result<(), Error> {
        let router = &self.pool.router;
        let note = |deadline| async move {
            let mut connection = router.connect_to_leader(deadline).await?;
            let peer = ChosenServer::of(&connection);
            for requests in backup_notices(location, ages) {
                router.supervise(&peer, deadline_after(self.timeout), connection.call_all(&requests)).await?;
            }
            Ok(())
        };
        let mut retry = Retry::new(self.timeout);
        while let Err(error) = note(retry.deadline).await {
            retry.after(RoundTripError::for_read(error)).await?;
        }
        Ok(())
    }

    /// Returns the id of the cluster that the client is pinned to, or `None` if no server has reported an id
    /// yet. Used by the `dqlite` command.
    #[doc(hidden)]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.pool.router.locator.cluster()
    }

    /// Pins the client to this cluster. Fails if the client has already reached a different cluster. Used by
    /// the `dqlite` command.
    #[doc(hidden)]
    pub fn keep_to(&self, cluster: ClusterId) -> Result<(), Error> {
        self.pool.router.locator.keep_to(cluster).map_err(Error::NotCommitted)
    }

    /// Returns the current and former cluster ids of the server at `address`, or `None` if the server does
    /// not report them. Used by the `dqlite` command.
    #[doc(hidden)]
    pub async fn lineage_of(&self, address: &str) -> Option<Lineage> {
        let asking = async { listing_of(&mut self.dial(address).await?).await };
        self.in_time(asking).await.ok()?.lineage
    }

    /// Waits until the host name in `address`, if it has one, has been resolved once.
    ///
    /// This uses the timeout with which the client was built, not that of [`Client::with_timeout`]. The
    /// `dqlite` command gives each server a shorter timeout for its response, and calls this first so that a
    /// slow lookup does not use up that time.
    #[doc(hidden)]
    pub async fn await_name(&self, address: &str) -> Result<(), Error> {
        self.pool
            .router
            .locator
            .await_name(address, self.lookup_timeout)
            .await
            .map_err(RoundTripError::for_read)
    }

    /// Finds the leader, connects to it, and returns its address. A call that follows immediately reuses the
    /// connection.
    #[doc(hidden)]
    pub async fn connect_ahead(&self) -> Result<String, Error> {
        let mut retry = Retry::new(self.timeout);
        loop {
            match self.pool.router.locator.connect_ahead(retry.deadline).await {
                Ok(address) => return Ok(address),
                Err(error) => retry.after(error.for_read()).await?,
            }
        }
    }

    async fn ask_leader(&self, request: Request) -> Result<Response, Error> {
        let is_repeatable =
            matches!(request, Request::Leader | Request::Cluster { .. } | Request::BackupStored { .. });
        let mut retry = Retry::new(self.timeout);
        loop {
            match self.pool.router.ask_leader(&request, retry.deadline).await {
                Ok(response) => return Ok(response),
                Err(error) if is_repeatable => retry.after(error.for_read()).await?,
                Err(error) => retry.after(error.for_write()).await?,
            }
        }
    }

    async fn ask(&self, address: &str, request: Request) -> Result<Response, Error> {
        self.in_time(async { self.dial(address).await?.call(&request).await })
            .await
            .map_err(RoundTripError::for_write)
    }

    /// Runs a request to a single server, and fails it when the client's timeout expires.
    async fn in_time<T>(
        &self,
        work: impl Future<Output = Result<T, RoundTripError>>,
    ) -> Result<T, RoundTripError> {
        timeout_at(deadline_after(self.timeout), work)
            .await
            .unwrap_or(Err(RoundTripError::Lost(Cause::Timeout)))
    }

    /// Connects to a server for a call that is not retried. Because there is no second attempt, a slow host
    /// name lookup may use most of the timeout.
    async fn dial(&self, address: &str) -> Result<ServerConnection, RoundTripError> {
        let locator = &self.pool.router.locator;
        locator.await_name(address, self.timeout - answer_margin(self.timeout)).await?;
        locator.dial(address).await
    }
}
