//! Delivers one request of a [page client] to the current leader, and retries it until its timeout.
//!
//! A page client runs its own SQLite, and asks the leader for database pages, for the write lock and for
//! commits. The leader can fail at any time, and the application should not notice a failover. For each
//! attempt, [`PageCall`] takes an idle connection (a *channel*) or opens a new one, which may need a search
//! for the leader. After a failure it pauses with backoff. The caller decides which errors are worth another
//! attempt.
//!
//! A crashed or partitioned leader closes no connection. So while a response is outstanding, the call
//! periodically checks whether the cluster has elected a different leader, and if so abandons the attempt.
//!
//! [page client]: ../../../docs/internals/glossary.md#page-client

use std::sync::Arc;
use std::time::Duration;

use rustix::event::PollFlags;

use super::channel::{PageChannel, SocketWait, until};
use super::database::PageDatabase;
use super::now;
use super::route::cause;
use super::socket::GuardedSocket;
use crate::routing::cluster_choice::MemberListing;
use crate::routing::search::listing;
use crate::rules::retry::Backoff;
use crate::rules::silence::Silence;
use crate::values::{Cause, RoundTripError};
use crate::wire::failure::TOO_MANY_CLIENTS;
use crate::wire::request::Request;
use crate::wire::response::Response;

/// For a reader that accepts stale data: the maximum time spent on searching for the leader, and then on
/// connecting to each fallback server.
const FALLBACK_DELAY: Duration = Duration::from_secs(1);
/// Time after which such a reader leaves its fallback server and searches for the leader again.
const FALLBACK_PERIOD: Duration = Duration::from_secs(5);
/// Time without a response after which a channel that holds the write lock counts as lost. Closing the
/// channel gives the lock to another writer, so TCP first gets enough time for six retransmissions.
const LOCK_SILENCE_MAX: Duration = Duration::from_secs(15);
/// [`PageCall::prolong`] stops doubling the timeout once it has reached this value.
const DOUBLED_LIMIT_MAX: Duration = Duration::from_secs(300);
/// Number of attempts with a long upload whose time does not count toward the timeout. Without this limit, a
/// commit whose connection always breaks in the middle would be sent almost forever.
const LONG_UPLOADS_MAX: u32 = 4;
/// Duration from which an upload counts as long.
const LONG_UPLOAD: Duration = Duration::from_millis(100);
/// End of the error text for an attempt that was cut off by the timeout.
const TOO_LATE: &str = "has not answered within the time limit";

/// One request with all its attempts.
///
/// A call handles four special cases:
///
/// * If the application accepts stale reads (the option `max_age`) and no leader is found within
///   [`FALLBACK_DELAY`], the call uses any other server as a fallback.
/// * A channel that is still silent after a quarter of the timeout is normally replaced, even if its server
///   still leads. But closing a channel that holds the write lock would hand the lock to another writer. So
///   such a channel stays open for [`LOCK_SILENCE_MAX`].
/// * A large commit can take any time to send. So the timeout does not run while its upload makes progress.
/// * When the client's list of servers is old, a request for a new list is sent along with the actual
///   request.
pub(super) struct PageCall<'a> {
    database: &'a PageDatabase,
    limit: Duration,
    deadline: Duration,
    /// Time at which a channel that is still silent is replaced, even though its server leads and is
    /// reachable. After a long period of packet loss, TCP's retransmission backoff would delay the request
    /// for as long again.
    renewal: Duration,
    /// Channel of the last attempt, if it can take another request.
    channel: Option<PageChannel>,
    /// Time before which that channel is not closed for being silent, because it holds the write lock.
    keeps_lock_until: Duration,
    /// Whether the request is a COMMIT. Once a COMMIT has been sent, its channel can be replaced without
    /// being closed: see `replaced`.
    pub(super) is_commit: bool,
    /// Silent channel on which the COMMIT may still reach the leader, and the time until which the channel
    /// stays open for that. Its write lock makes other writers and later copies of the COMMIT wait.
    replaced: Option<(PageChannel, Duration)>,
    /// Time by which the upload of the last attempt has postponed the deadline.
    pub(super) upload_time: Duration,
    long_uploads: u32,
    backoff: Backoff,
    /// Error of the previous attempt.
    previous: Option<RoundTripError>,
    /// Number of fallback servers that have been tried in place of the leader.
    fallbacks_tried: usize,
    /// Time at which the last attempt started to send its request.
    pub(super) sent: Duration,
    /// Whether the last attempt had to search for the leader.
    pub(super) has_searched: bool,
}

impl<'a> PageCall<'a> {
    /// Prepares a request with the timeout `limit`. `channel` is the channel on which the session holds the
    /// write lock, if it holds the lock.
    pub(super) fn new(
        database: &'a PageDatabase,
        channel: Option<PageChannel>,
        limit: Duration,
    ) -> PageCall<'a> {
        let sent = now();
        PageCall {
            database,
            limit,
            deadline: sent + limit,
            renewal: sent + limit / 4,
            keeps_lock_until: if channel.is_some() { sent + LOCK_SILENCE_MAX } else { Duration::ZERO },
            is_commit: false,
            replaced: None,
            upload_time: Duration::ZERO,
            long_uploads: 0,
            channel,
            backoff: Backoff::PAGES,
            previous: None,
            fallbacks_tried: 0,
            sent,
            has_searched: false,
        }
    }

    /// Makes one attempt: gets a channel, sends the request with `send`, and returns the response.
    /// [`RoundTripError::Misuse`] means that the server does not support page clients, and has done nothing.
    pub(super) fn attempt(
        &mut self,
        send: impl FnOnce(&mut PageChannel, SocketWait<'_>) -> Result<(), RoundTripError>,
    ) -> Result<Response, RoundTripError> {
        self.upload_time = Duration::ZERO;
        let may_list = self.channel.is_none() && !self.is_commit;
        let mut channel = self.channel().map_err(RoundTripError::NotSent)?;
        self.sent = now();
        let lists = may_list && self.add_list_request(&mut channel);
        let address = channel.address.clone();
        self.replaced.take_if(|(_, until)| *until <= self.sent);
        let late_renewal = self.renewal.max(self.keeps_lock_until);
        let sent = if self.is_commit && self.long_uploads < LONG_UPLOADS_MAX {
            self.upload(&address, |wait| send(&mut channel, wait))
        } else {
            send(&mut channel, &mut self.supervision(&address, late_renewal))
        };
        let renewal = if self.is_commit { self.renewal } else { late_renewal };
        let sent = sent.and_then(|()| if lists { self.receive_list(&mut channel, renewal) } else { Ok(()) });
        let answer = match sent.and_then(|()| channel.receive(&mut self.supervision(&address, renewal))) {
            Ok(Response::Servers(_)) => Err(unsupported(&address)),
            Err(error) if error.is_unknown_format() => Err(unsupported(&address)),
            Ok(
                response @ (Response::Version(_)
                | Response::Pages(_)
                | Response::Committed(_)
                | Response::Outcome(_)),
            ) => Ok(response),
            Ok(other) => Err(RoundTripError::unexpected(&other)),
            // The node has not executed the request, and will have room again when other clients disconnect.
            Err(RoundTripError::Refused(error)) if error.says(TOO_MANY_CLIENTS) => {
                Err(RoundTripError::NotSent(Cause::Refused(error)))
            }
            Err(error) => Err(error),
        };
        match &answer {
            Ok(_) => self.channel = Some(channel),
            Err(RoundTripError::Refused(error)) if !error.ends_connection() => self.channel = Some(channel),
            Err(error) => {
                self.database.with_entry(|entry| entry.forget_leader(&address));
                let until = std::mem::take(&mut self.keeps_lock_until);
                if self.is_commit && matches!(error, RoundTripError::Lost(_)) && now() < until {
                    self.replaced = Some((channel, until));
                }
            }
        }
        answer
    }

    /// Sends a commit with `send`, so that the time limits apply to each wait instead of the whole upload. A
    /// wait ends when the server has taken more bytes or has acknowledged a part, and both are progress.
    fn upload(
        &mut self,
        address: &Arc<str>,
        send: impl FnOnce(SocketWait<'_>) -> Result<(), RoundTripError>,
    ) -> Result<(), RoundTripError> {
        let sent = send(&mut |socket, events| {
            self.note_progress();
            self.supervision(address, self.renewal.max(self.keeps_lock_until))(socket, events)
        });
        if sent.is_ok() {
            self.note_progress();
        }
        self.long_uploads += u32::from(self.upload_time >= LONG_UPLOAD);
        sent
    }

    /// Postpones all time limits by the time since the upload last made progress.
    fn note_progress(&mut self) {
        let passed = now().saturating_sub(self.sent + self.upload_time);
        self.upload_time += passed;
        self.deadline += passed;
        self.renewal += passed;
        self.keeps_lock_until += passed;
    }

    /// Sleeps before the next attempt. If the timeout has expired, returns the most informative error so far.
    pub(super) fn retry_after(&mut self, error: RoundTripError) -> Result<(), RoundTripError> {
        let error = more_telling(self.previous.take(), error);
        std::thread::sleep(self.backoff.take().min(self.deadline.saturating_sub(now())));
        if now() >= self.deadline {
            return Err(error);
        }
        self.previous = Some(error);
        Ok(())
    }

    /// Restarts the timeout, with longer pauses between attempts. The new deadline is no later than `end`.
    ///
    /// If the timeout has cut off the `last` attempt, it is doubled. Otherwise a leader that is slow, or that
    /// must search a long log, would never have time to respond.
    pub(super) fn prolong(&mut self, last: &RoundTripError, end: Duration) {
        if is_cut_off(last) && self.limit < DOUBLED_LIMIT_MAX {
            self.limit *= 2;
        }
        self.deadline = end.min(now() + self.limit);
        self.renewal = now() + self.limit / 4;
        self.backoff = Backoff::PAGES_IN_OUTAGE;
    }

    /// Whether the last attempt was answered by a fallback server instead of the leader.
    pub(super) fn has_fallback(&self) -> bool {
        self.channel.as_ref().is_some_and(|channel| channel.fallback_until.is_some())
    }

    /// Connects without sending a request. Returns whether the connection is to a fallback server instead of
    /// the leader.
    pub(super) fn reaches_fallback(&mut self) -> bool {
        self.channel = self.channel().ok();
        self.has_fallback()
    }

    /// Takes the channel of the last attempt. Otherwise that channel returns to the process's idle channels
    /// when the call is dropped.
    pub(super) fn take_channel(&mut self) -> Option<PageChannel> {
        self.channel.take()
    }

    /// Returns a channel to the server that is believed to lead, or to a fallback server.
    fn channel(&mut self) -> Result<PageChannel, Cause> {
        self.has_searched = false;
        if let Some(channel) = self.channel.take() {
            return Ok(channel);
        }
        let (idle, needs_list) =
            self.database.with_entry(|entry| (entry.take_channel(self.sent), entry.needs_list(self.sent)));
        let (channel, listed) = match idle {
            Some(channel) => return Ok(channel),
            None if self.database.identity.max_age.is_none() => self.connect(self.deadline, needs_list)?,
            None => {
                let half = now() + self.deadline.saturating_sub(now()) / 2;
                match self.connect(half.min(now() + FALLBACK_DELAY), needs_list) {
                    Ok(connected) => connected,
                    Err(cause) if cause.is_wrong_cluster() => return Err(cause),
                    Err(cause) => return self.connect_to_fallback().ok_or(cause),
                }
            }
        };
        self.note_list(&channel, listed)?;
        Ok(channel)
    }

    /// Queues a request for the list of servers ahead of the actual request, if the list is old. Returns
    /// whether it did.
    fn add_list_request(&self, channel: &mut PageChannel) -> bool {
        let is_due = self.database.with_entry(|entry| {
            let is_due = channel.fallback_until.is_none() && entry.needs_list(self.sent);
            if is_due {
                // Update the time now, so that other threads do not also ask for the list.
                entry.listed_at = self.sent;
            }
            is_due
        });
        is_due && Request::Members.encode(&mut channel.out).is_ok()
    }

    /// Receives the response to [`PageCall::add_list_request`]. Any failure makes the channel unusable,
    /// because the response to the actual request is still outstanding on it.
    fn receive_list(&self, channel: &mut PageChannel, renewal: Duration) -> Result<(), RoundTripError> {
        let address = channel.address.clone();
        let listed = channel.receive(&mut self.supervision(&address, renewal)).and_then(listing);
        listed.map_err(cause).and_then(|listed| self.note_list(channel, listed)).map_err(RoundTripError::Lost)
    }

    /// Records that the server of `channel` is the leader, and adopts its list of servers.
    fn note_list(&self, channel: &PageChannel, listed: MemberListing) -> Result<(), Cause> {
        self.adopt_cluster_id(channel, &listed)?;
        self.database.with_entry(|entry| {
            entry.idle.retain(|idle| idle.address == channel.address);
            entry.known.leader = Some(channel.address.clone());
            // A new cluster is about to get its id, so ask again with the next request.
            entry.listed_at = if listed.is_new { Duration::ZERO } else { now() };
            if !listed.servers.is_empty() {
                entry.known.servers = listed.servers;
            }
        });
        Ok(())
    }

    /// Adopts the cluster id that a server has reported. If the server belongs to a different cluster,
    /// forgets it as the leader and fails.
    fn adopt_cluster_id(&self, channel: &PageChannel, listed: &MemberListing) -> Result<(), Cause> {
        let refusal = self.database.with_entry(|entry| {
            let refusal = listed.check(entry.known.cluster).err();
            match refusal {
                Some(_) => entry.forget_leader(&channel.address),
                None => entry.known.cluster = listed.cluster().or(entry.known.cluster),
            }
            refusal
        });
        match refusal {
            Some(problem) => Err(Cause::Connection(format!("{} {problem}", channel.address))),
            None => Ok(()),
        }
    }

    /// Connects to the leader. If the list of servers `is_old`, a recovery of the cluster may since have left
    /// out the known leader. Only a search can reveal that, so the known leader is not trusted then.
    fn connect(&mut self, deadline: Duration, is_old: bool) -> Result<(PageChannel, MemberListing), Cause> {
        let mut known = self.database.with_entry(|entry| entry.known.clone());
        let leader = known.leader.clone().unwrap_or_default();
        if is_old && known.cluster.is_some() && known.servers.len() > 1 {
            known.leader = None;
        }
        self.has_searched = known.leader.is_none();
        let forget = |_: &_| self.database.with_entry(|entry| entry.forget_leader(&leader));
        self.database.route.connect(&known, deadline).inspect_err(forget)
    }

    /// Connects to the next reachable server, as a fallback for the leader.
    fn connect_to_fallback(&mut self) -> Option<PageChannel> {
        let route = &self.database.route;
        let known = self.database.with_entry(|entry| entry.known.clone());
        let addresses = route.addresses(&known);
        let (mut channel, listed) = (0..addresses.len()).find_map(|_| {
            let address = &addresses[self.fallbacks_tried % addresses.len()];
            self.fallbacks_tried += 1;
            route.connect_to_member(address, &known, self.deadline.min(now() + FALLBACK_DELAY))
        })?;
        self.adopt_cluster_id(&channel, &listed).ok()?;
        channel.fallback_until = Some(now() + FALLBACK_PERIOD);
        Some(channel)
    }

    /// Returns the function with which a channel waits for the server at `address`.
    ///
    /// The wait fails at the deadline, or as soon as the cluster has a different leader. From the time
    /// `renewal` on, it also fails if the same server still leads, so that the next attempt uses a new
    /// channel.
    fn supervision<'b>(
        &self,
        address: &'b Arc<str>,
        renewal: Duration,
    ) -> impl FnMut(&GuardedSocket, PollFlags) -> Result<(), Cause> + use<'a, 'b> {
        let database = self.database;
        let deadline = self.deadline;
        // Replace the channel only once, because the request may simply be slow.
        let renewal = if now() < renewal { renewal } else { Duration::MAX };
        let silence = Silence::new(now(), deadline);
        move |socket, events| loop {
            match until(silence.wait_end(now()))(socket, events) {
                Err(Cause::Timeout) if now() < deadline => {}
                Err(Cause::Timeout) => return Err(Cause::Connection(format!("{address} {TOO_LATE}"))),
                ready => return ready,
            }
            let known = database.with_entry(|entry| entry.known.clone());
            let is_ready = || until(Duration::ZERO)(socket, events).is_ok();
            let Ok(leader) = database.route.search(&known, deadline, is_ready) else { continue };
            if (leader != *address || now() >= renewal) && !is_ready() {
                database.with_entry(|entry| entry.known.leader = Some(leader.clone()));
                return Err(Cause::Connection(format!("{address} does not answer, and {leader} leads")));
            }
        }
    }
}

impl Drop for PageCall<'_> {
    fn drop(&mut self) {
        if let Some(channel) = self.channel.take() {
            self.database.with_entry(|entry| entry.keep(channel));
        }
    }
}

/// Returns the `later` of two errors, unless that error only says that the time ran out during an attempt.
fn more_telling(earlier: Option<RoundTripError>, later: RoundTripError) -> RoundTripError {
    match (earlier, later) {
        (Some(earlier), RoundTripError::NotSent(Cause::Timeout)) => earlier,
        (Some(earlier @ RoundTripError::Misuse(_)), later) if is_cut_off(&later) => earlier,
        (_, later) => later,
    }
}

/// Whether the timeout has cut off an attempt that already had a channel.
fn is_cut_off(error: &RoundTripError) -> bool {
    let (RoundTripError::NotSent(cause) | RoundTripError::Lost(cause)) = error else { return false };
    matches!(cause, Cause::Connection(text) if text.ends_with(TOO_LATE))
}

fn unsupported(address: &str) -> RoundTripError {
    RoundTripError::Misuse(format!(
        "the leader {address} runs C dqlite, and serves no pages: upgrade it, or transfer the leadership \
         to a node that is upgraded"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_that_the_time_limit_cuts_off_does_not_hide_an_old_leader() {
        let hides = |text: &str| {
            let later = RoundTripError::lost(format!("127.0.0.1:1 {text}"));
            matches!(more_telling(Some(RoundTripError::Misuse("old".into())), later), RoundTripError::Lost(_))
        };
        assert!(!hides(TOO_LATE));
        assert!(hides("has closed the connection"));
    }
}
