//! Way from a page client to the leader: what it knows about the servers, the search, and new channels.
//!
//! The search is that of the SQL clients, on a thread and a runtime that live as long as it does. So neither
//! exists between calls, which would not survive `fork`. Its connection to the leader becomes the first
//! channel.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::time::{Instant, sleep, timeout_at};

use super::channel::{Channel, until};
use super::now;
use super::options::{Identity, Source};
use crate::cluster_id::guess::may_serve_reads;
use crate::cluster_id::{ClusterId, compare};
use crate::host;
#[cfg(feature = "tls")]
use crate::net::tls::Tls;
use crate::routing::census::{Listing, entries};
use crate::routing::search::{ANSWER_TIMEOUT, Found, Search, listing};
use crate::routing::server_list::store::{ServerStore, YamlStore};
use crate::rules::silence::CHECK_AFTER;
use crate::transport::Dialer;
use crate::values::{CallError, Cause, Server};
use crate::wire::request::Request;
use crate::wire::role::Role;

/// Interval at which a search checks whether it is still needed. It delays an answer that arrives meanwhile.
const NEEDLESS_CHECK_PERIOD: Duration = Duration::from_millis(5);

/// Knowledge about a cluster that changes.
#[derive(Debug, Clone, Default)]
pub(super) struct Known {
    pub(super) leader: Option<Arc<str>>,
    /// Servers of the last list.
    pub(super) servers: Vec<Server>,
    /// Id that the URI names or that the process has met first, or the one that a recovery has made of it.
    pub(super) cluster: Option<ClusterId>,
}

/// Addresses that the URI names, and the method of connecting.
pub(super) struct Route {
    named: Vec<String>,
    dialer: Dialer,
    /// Whether the last search has met two clusters.
    is_contested: AtomicBool,
    #[cfg(feature = "tls")]
    tls: Option<Arc<Tls>>,
}

impl Route {
    /// Reads the files that the URI names. The error names the one that cannot be used.
    pub(super) fn new(identity: &Identity) -> Result<Route, String> {
        let mut named = Vec::new();
        for source in &identity.servers {
            match source {
                Source::Address(address) => named.push(address.clone()),
                Source::File(path) => {
                    path.metadata().map_err(|error| format!("{}: {error}", path.display()))?;
                    let servers = YamlStore::new(path).load().map_err(|error| error.to_string())?;
                    if servers.is_empty() {
                        return Err(format!("{} has no servers", path.display()));
                    }
                    named.extend(servers.into_iter().map(|server| server.address));
                }
            }
        }
        named.sort();
        named.dedup();
        let route = Route {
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
                Ok(Route { dialer: encrypting(tls.clone()), tls: Some(tls), ..route })
            }
            #[cfg(not(feature = "tls"))]
            Some(_) => Err("this library was built without TLS: see the feature `tls`".into()),
        }
    }

    /// Connects to the leader, and returns its list of servers too. Searches if the leader is unknown, cannot
    /// be reached, or has another id or lacks a known server: then another cluster may have its address.
    pub(super) fn connect(&self, known: &Known, deadline: Duration) -> Result<(Channel, Listing), Cause> {
        if let Some(leader) = &known.leader {
            // The search also asks a server that is only slow.
            let dial_end = now() + CHECK_AFTER.min(deadline.saturating_sub(now()) / 2);
            let is_unchanged =
                |(_, listing): &(Channel, Listing)| listing.is_unchanged(known.cluster, &known.servers);
            if let Some(found) = self.dial(leader, dial_end).ok().filter(is_unchanged) {
                return Ok(found);
            }
        }
        let children = super::process::children();
        let (address, stream, listing) =
            self.with_search(known, deadline, |search, deadline| async move {
                let found = search.run(&self.dialer, deadline, &self.is_contested).await;
                let Found { connection, listing } = found.map_err(cause)?;
                let address = connection.address.clone();
                Ok((
                    address,
                    connection.into_stream().and_then(|stream| stream.into_detached().ok()),
                    listing,
                ))
            })?;
        match stream.and_then(|stream| Channel::adopt(stream, &address, children)) {
            Some(channel) => Ok((channel, listing)),
            None => self.dial(&address, deadline),
        }
    }

    /// Connects to a follower whose machine accepts a connection within this time.
    pub(super) fn follower_within(
        &self,
        round_trip: Duration,
        known: &Known,
        deadline: Duration,
    ) -> Option<Channel> {
        let leader = known.leader.as_deref()?;
        let dial = |server: &Server| {
            let end = deadline.min(now() + round_trip);
            let channel = Channel::dial(&Arc::from(&*server.address), end).ok()?;
            // A thread that wakes up late finds a far server connected too.
            (now() < end).then_some(channel)
        };
        let is_follower = |server: &&Server| server.role != Role::Spare && server.address != leader;
        let channel = known.servers.iter().filter(is_follower).find_map(dial)?;
        let (channel, listing) = self.greet(channel, deadline).ok()?;
        listing.is_unchanged(known.cluster, &known.servers).then_some(channel)
    }

    /// Returns the addresses of all servers that may have data, first those that the URI names.
    pub(super) fn addresses(&self, known: &Known) -> Vec<Arc<str>> {
        let learned = known.servers.iter().filter(|server| server.role != Role::Spare);
        let learned = learned.map(|server| &server.address).filter(|address| !self.named.contains(address));
        self.named.iter().chain(learned).map(|address| Arc::from(&**address)).collect()
    }

    /// Connects to a server in place of the leader. Another cluster may have its address by now.
    pub(super) fn stand_in(
        &self,
        address: &Arc<str>,
        known: &Known,
        deadline: Duration,
    ) -> Option<(Channel, Listing)> {
        let (channel, listing) = self.dial(address, deadline).ok()?;
        let kinship = compare(known.cluster, listing.lineage.as_ref());
        if !kinship.is_same_or(|| may_serve_reads(entries(&known.servers), entries(&listing.servers))) {
            return None;
        }
        if listing.needs_census(known.cluster, &known.servers) {
            self.with_search(known, deadline, |search, deadline| {
                let census = search.admit(address, &listing, &self.dialer, deadline, &self.is_contested);
                async { census.await.map_err(Cause::Connection) }
            })
            .ok()?;
        }
        Some((channel, listing))
    }

    fn dial(&self, address: &Arc<str>, deadline: Duration) -> Result<(Channel, Listing), Cause> {
        let deadline = deadline.min(now() + ANSWER_TIMEOUT);
        self.greet(Channel::dial(address, deadline)?, deadline)
    }

    fn greet(&self, mut channel: Channel, deadline: Duration) -> Result<(Channel, Listing), Cause> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            channel.encrypt(tls, &mut until(deadline))?;
        }
        let listed = channel.call(&Request::Members, &mut until(deadline)).and_then(listing);
        Ok((channel, listed.map_err(cause)?))
    }

    /// Asks the servers, and returns the address of the leader. Gives up as soon as it `is_needless`.
    pub(super) fn search(
        &self,
        known: &Known,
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

    /// Runs a function on a search among the known servers, until the deadline.
    fn with_search<T: Send, F: Future<Output = Result<T, Cause>>>(
        &self,
        known: &Known,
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
        // The stack of the caller may be small, and a thread cannot run two runtimes.
        match host::run_on_own_thread("dqlite/search", search) {
            Ok(found) => found,
            Err(_) if Handle::try_current().is_err() => search(),
            Err(error) => Err(failed(error)),
        }
    }
}

/// Returns the cause of a failed request.
pub(super) fn cause(error: CallError) -> Cause {
    match error {
        CallError::NotSent(cause) | CallError::Lost(cause) => cause,
        CallError::Refused(error) => Cause::Refused(error),
        other => Cause::Connection(other.to_string()),
    }
}

/// Returns a dialer whose handshakes hold no lock of the certificates across a `fork`.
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
