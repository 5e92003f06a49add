//! Finds the cluster's leader, and opens the network connections of a [page client].
//!
//! A *page client* runs inside an application that uses SQLite. When SQLite reads a page, the page client
//! fetches that page from the cluster. When SQLite commits, the page client sends the changed pages to the
//! leader. [`ClusterRoute`] opens the connections for these requests.
//!
//! The page client uses blocking sockets, but the search for the leader is async code, because this crate's
//! async API for SQL statements uses the same search. A permanent async runtime is not an option, because the
//! application may fork, and a runtime and its threads would not survive that. So each search gets a thread
//! and a runtime of its own, which end with the search. The search's connection to the leader is then
//! converted into a blocking connection (a *channel*), which saves connecting a second time.
//!
//! [`ClusterRoute`] also connects to servers other than the leader. For example, the client may fetch pages
//! from a nearby follower. And if no leader is found, a reader that accepts stale data may use any server.
//! Another cluster may have taken over a server's address, so `ClusterRoute` always checks which cluster it
//! has reached.
//!
//! [page client]: ../../../docs/internals/glossary.md#page-client

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::time::{Instant, sleep, timeout_at};

use super::channel::{PageChannel, until};
use super::now;
use super::options::{DatabaseKey, ServerSource};
use crate::cluster_id::guess::may_serve_reads;
use crate::cluster_id::{ClusterId, compare};
use crate::host;
#[cfg(feature = "tls")]
use crate::net::tls::Tls;
use crate::routing::cluster_choice::{MemberListing, entries};
use crate::routing::search::{ANSWER_TIMEOUT, RespondingServer, Search, listing};
use crate::routing::server_list::store::{ServerStore, YamlStore};
use crate::rules::silence::CHECK_AFTER;
use crate::transport::Dialer;
use crate::values::{Cause, RoundTripError, Server};
use crate::wire::request::Request;
use crate::wire::role::Role;

/// Interval at which a search checks whether it is still needed. A response that arrives during the search is
/// delayed by up to this time.
const NEEDLESS_CHECK_PERIOD: Duration = Duration::from_millis(5);

/// The process's current knowledge of a cluster: its leader, its servers and its id.
#[derive(Debug, Clone, Default)]
pub(super) struct KnownCluster {
    pub(super) leader: Option<Arc<str>>,
    /// Latest list of servers.
    pub(super) servers: Vec<Server>,
    /// Id of the cluster that the URI names or that the process reached first, or of a cluster that was
    /// recovered from it.
    pub(super) cluster: Option<ClusterId>,
}

/// The fixed settings for reaching a cluster: the addresses that the URI names, and how to connect to them.
pub(super) struct ClusterRoute {
    named: Vec<String>,
    dialer: Dialer,
    /// Whether the last search got responses from more than one cluster.
    is_contested: AtomicBool,
    #[cfg(feature = "tls")]
    tls: Option<Arc<Tls>>,
}

impl ClusterRoute {
    /// Reads the lists of servers and the certificate files that the URI names. The error names the file that
    /// cannot be used.
    pub(super) fn new(identity: &DatabaseKey) -> Result<ClusterRoute, String> {
        let mut named = Vec::new();
        for source in &identity.servers {
            match source {
                ServerSource::Address(address) => named.push(address.clone()),
                ServerSource::File(path) => {
                    path.metadata().map_err(|error| format!("{}: {error}", path.display()))?;
                    let servers = YamlStore::new(path).load().map_err(|error| error.to_string())?;
                    if servers.is_empty() {
                        return Err(format!("{} has no nodes", path.display()));
                    }
                    named.extend(servers.into_iter().map(|server| server.address));
                }
            }
        }
        named.sort();
        named.dedup();
        let route = ClusterRoute {
            named,
            dialer: Dialer::tcp(),
            is_contested: false.into(),
            #[cfg(feature = "tls")]
            tls: None,
        };
        match &identity.tls {
            None => Ok(route),
            #[cfg(feature = "tls")]
            Some((certificate, key)) => {
                let _certificates = super::process::certificates();
                let tls = Arc::new(Tls::load(certificate, key)?);
                Ok(ClusterRoute { dialer: encrypting(tls.clone()), tls: Some(tls), ..route })
            }
            #[cfg(not(feature = "tls"))]
            Some(_) => Err("this library was built without TLS: see the feature `tls`".into()),
        }
    }

    /// Connects to the leader, and also returns its list of servers.
    ///
    /// Searches for the leader if it is unknown or unreachable. Also searches if the known leader reports a
    /// different cluster id or no longer lists a known server, because a different cluster may then have
    /// taken over its address.
    pub(super) fn connect(
        &self,
        known: &KnownCluster,
        deadline: Duration,
    ) -> Result<(PageChannel, MemberListing), Cause> {
        if let Some(leader) = &known.leader {
            // A short timeout is enough here. If the server is merely slow, the search will ask it again.
            let dial_end = now() + CHECK_AFTER.min(deadline.saturating_sub(now()) / 2);
            let is_unchanged = |(_, listing): &(PageChannel, MemberListing)| {
                listing.is_unchanged(known.cluster, &known.servers)
            };
            if let Some(found) = self.dial(leader, dial_end).ok().filter(is_unchanged) {
                return Ok(found);
            }
        }
        let children = super::process::children();
        let (address, stream, listing) =
            self.with_search(known, deadline, |search, deadline| async move {
                let found = search.run(&self.dialer, deadline, &self.is_contested).await;
                let RespondingServer { connection, listing } = found.map_err(cause)?;
                let address = connection.address.clone();
                Ok((
                    address,
                    connection.into_stream().and_then(|stream| stream.into_detached().ok()),
                    listing,
                ))
            })?;
        match stream.and_then(|stream| PageChannel::adopt(stream, &address, children)) {
            Some(channel) => Ok((channel, listing)),
            None => self.dial(&address, deadline),
        }
    }

    /// Connects to a follower that accepts a connection within `round_trip`, if there is one.
    pub(super) fn follower_within(
        &self,
        round_trip: Duration,
        known: &KnownCluster,
        deadline: Duration,
    ) -> Option<PageChannel> {
        let leader = known.leader.as_deref()?;
        let dial = |server: &Server| {
            let end = deadline.min(now() + round_trip);
            let channel = PageChannel::dial(&Arc::from(&*server.address), end).ok()?;
            // Check the time again. If this thread wakes up late, it finds the connection to a distant server
            // completed too.
            (now() < end).then_some(channel)
        };
        let is_follower = |server: &&Server| server.role != Role::Spare && server.address != leader;
        let channel = known.servers.iter().filter(is_follower).find_map(dial)?;
        let (channel, listing) = self.greet(channel, deadline).ok()?;
        listing.is_unchanged(known.cluster, &known.servers).then_some(channel)
    }

    /// Returns the addresses of all servers that may have a copy of the data, starting with those that the
    /// URI names.
    pub(super) fn addresses(&self, known: &KnownCluster) -> Vec<Arc<str>> {
        let learned = known.servers.iter().filter(|server| server.role != Role::Spare);
        let learned = learned.map(|server| &server.address).filter(|address| !self.named.contains(address));
        self.named.iter().chain(learned).map(|address| Arc::from(&**address)).collect()
    }

    /// Connects to the server at `address`, which need not be the leader. Returns `None` if the server is
    /// unreachable, or if a different cluster seems to have taken over its address.
    pub(super) fn connect_to_member(
        &self,
        address: &Arc<str>,
        known: &KnownCluster,
        deadline: Duration,
    ) -> Option<(PageChannel, MemberListing)> {
        let (channel, listing) = self.dial(address, deadline).ok()?;
        let cluster_match = compare(known.cluster, listing.lineage.as_ref());
        if !cluster_match.is_same_or(|| may_serve_reads(entries(&known.servers), entries(&listing.servers))) {
            return None;
        }
        if listing.needs_cluster_check(known.cluster, &known.servers) {
            self.with_search(known, deadline, |search, deadline| {
                let admission = search.admit(address, &listing, &self.dialer, deadline, &self.is_contested);
                async { admission.await.map_err(Cause::Connection) }
            })
            .ok()?;
        }
        Some((channel, listing))
    }

    fn dial(&self, address: &Arc<str>, deadline: Duration) -> Result<(PageChannel, MemberListing), Cause> {
        let deadline = deadline.min(now() + ANSWER_TIMEOUT);
        self.greet(PageChannel::dial(address, deadline)?, deadline)
    }

    fn greet(
        &self,
        mut channel: PageChannel,
        deadline: Duration,
    ) -> Result<(PageChannel, MemberListing), Cause> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            channel.encrypt(tls, &mut until(deadline))?;
        }
        let listed = channel.call(&Request::Members, &mut until(deadline)).and_then(listing);
        Ok((channel, listed.map_err(cause)?))
    }

    /// Searches for the leader, and returns its address. Gives up as soon as `is_needless` returns true.
    pub(super) fn search(
        &self,
        known: &KnownCluster,
        deadline: Duration,
        is_needless: impl Fn() -> bool + Sync,
    ) -> Result<Arc<str>, Cause> {
        let is_needless = &is_needless;
        self.with_search(known, deadline, |search, deadline| async move {
            let needless = async {
                while !is_needless() {
                    sleep(NEEDLESS_CHECK_PERIOD).await;
                }
            };
            let found = tokio::select! {
                found = search.run(&self.dialer, deadline, &self.is_contested) => found,
                () = needless => return Err(Cause::Timeout),
            };
            Ok(found.map_err(cause)?.connection.address.clone())
        })
    }

    /// Creates a search among the known servers, and runs the future from `run` on a temporary runtime until
    /// `deadline`.
    fn with_search<T: Send, F: Future<Output = Result<T, Cause>>>(
        &self,
        known: &KnownCluster,
        deadline: Duration,
        run: impl Fn(Search, Instant) -> F + Sync,
    ) -> Result<T, Cause> {
        let failed = |error| Cause::Connection(format!("cannot search for the leader: {error}"));
        let search = || {
            host::occupy_standard_descriptors();
            let runtime = Builder::new_current_thread().enable_all().build().map_err(failed)?;
            runtime.block_on(async {
                let deadline = Instant::now() + deadline.saturating_sub(now());
                let search = Search::among(&self.named, known.servers.clone(), true, known.cluster);
                timeout_at(deadline, run(search, deadline)).await.map_err(|_| Cause::Timeout)?
            })
        };
        // Use a separate thread, because the caller's stack may be small, and because the caller may already
        // be inside a runtime.
        match host::run_on_own_thread("dqlite/search", search) {
            Ok(found) => found,
            Err(_) if Handle::try_current().is_err() => search(),
            Err(error) => Err(failed(error)),
        }
    }
}

/// Extracts the cause from the error of a request.
pub(super) fn cause(error: RoundTripError) -> Cause {
    match error {
        RoundTripError::NotSent(cause) | RoundTripError::Lost(cause) => cause,
        RoundTripError::Refused(error) => Cause::Refused(error),
        other => Cause::Connection(other.to_string()),
    }
}

/// Returns a TLS dialer whose handshakes run under the process's certificate mutex, so that no internal lock
/// of the certificates is held across a `fork`.
#[cfg(feature = "tls")]
fn encrypting(tls: Arc<Tls>) -> Dialer {
    Dialer::new(move |address: String| {
        let tls = tls.clone();
        async move {
            let stream = crate::net::connect::open_tcp(&address).await?;
            let mut handshake = std::pin::pin!(tls.connect(stream, &address));
            std::future::poll_fn(|context| {
                let _certificates = super::process::certificates();
                handshake.as_mut().poll(context)
            })
            .await
        }
    })
}
