//! Request of a page client on its way to whichever server leads, until its time limit.

use std::sync::Arc;
use std::time::Duration;

use rustix::event::PollFlags;

use super::channel::{Channel, Wait, until};
use super::database::Database;
use super::now;
use super::route::cause;
use super::socket::Socket;
use crate::routing::census::Listing;
use crate::routing::search::listing;
use crate::rules::retry::Backoff;
use crate::rules::silence::Silence;
use crate::values::{CallError, Cause};
use crate::wire::failure::TOO_MANY_CLIENTS;
use crate::wire::request::Request;
use crate::wire::response::Response;

/// Longest search for the leader by a reader that accepts an old state, and its wait for each other server.
const STAND_IN_DELAY: Duration = Duration::from_secs(1);
/// Time after which such a reader searches for the leader again, which alone has the pages of old versions.
const STAND_IN_PERIOD: Duration = Duration::from_secs(5);
/// Silence after which a channel with the write lock counts as lost. Closing it gives the lock to another
/// writer, so TCP gets the time to repeat a packet six times.
const LOCK_SILENCE_MAX: Duration = Duration::from_secs(15);
/// Time limit from which a prolonged call does not double it.
const DOUBLED_LIMIT_MAX: Duration = Duration::from_secs(300);
/// End of the text for an attempt that the time limit has cut off.
const TOO_LATE: &str = "has not answered within the time limit";

/// Attempts of one request.
pub(super) struct Call<'a> {
    database: &'a Database,
    limit: Duration,
    deadline: Duration,
    /// Time at which a channel that is still silent is replaced, although its server leads and can be
    /// reached. After a network has lost packets for long, TCP waits as long again before it repeats them.
    renewal: Duration,
    /// Channel of the last attempt, if it can take another request.
    channel: Option<Channel>,
    /// Time before which that channel is not closed for its silence, because it has the write lock.
    keeps_lock_until: Duration,
    /// Whether the request is a COMMIT, which needs its channel no further once it is sent.
    pub(super) is_commit: bool,
    /// Silent channel on which the COMMIT may still arrive, and the time until which it stays open for that.
    /// Its lock makes other writers and later copies wait.
    replaced: Option<(Channel, Duration)>,
    backoff: Backoff,
    /// Error of the previous attempt.
    previous: Option<CallError>,
    /// Number of servers that were tried in place of the leader.
    stand_ins: usize,
    /// Time at which the last attempt has begun to send.
    pub(super) sent: Duration,
    /// Whether the last attempt has searched for the leader.
    pub(super) has_searched: bool,
}

impl<'a> Call<'a> {
    /// Prepares a request. `channel` is the one of this process that holds the write lock, if any does.
    pub(super) fn new(database: &'a Database, channel: Option<Channel>, limit: Duration) -> Call<'a> {
        let sent = now();
        Call {
            database,
            limit,
            deadline: sent + limit,
            renewal: sent + limit / 4,
            keeps_lock_until: if channel.is_some() { sent + LOCK_SILENCE_MAX } else { Duration::ZERO },
            is_commit: false,
            replaced: None,
            channel,
            backoff: Backoff::PAGES,
            previous: None,
            stand_ins: 0,
            sent,
            has_searched: false,
        }
    }

    /// Sends the request once with `send`, and returns the answer. [`CallError::Misuse`] means that the
    /// server does not know the requests of page clients, and has done nothing.
    pub(super) fn attempt(
        &mut self,
        send: impl FnOnce(&mut Channel, Wait<'_>) -> Result<(), CallError>,
    ) -> Result<Response, CallError> {
        let may_list = self.channel.is_none() && !self.is_commit;
        let mut channel = self.channel().map_err(CallError::NotSent)?;
        self.sent = now();
        let lists = may_list && self.add_list_request(&mut channel);
        let address = channel.address.clone();
        self.replaced.take_if(|(_, until)| *until <= self.sent);
        let late_renewal = self.renewal.max(self.keeps_lock_until);
        let sent = send(&mut channel, &mut self.supervision(&address, late_renewal));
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
            Ok(other) => Err(CallError::unexpected(&other)),
            // The node has done nothing, and has room again when other clients leave.
            Err(CallError::Refused(error)) if error.message == TOO_MANY_CLIENTS.text => {
                Err(CallError::NotSent(Cause::Refused(error)))
            }
            Err(error) => Err(error),
        };
        match &answer {
            Ok(_) => self.channel = Some(channel),
            Err(CallError::Refused(error)) if !error.ends_connection() => self.channel = Some(channel),
            Err(error) => {
                self.database.with_entry(|entry| entry.forget_leader(&address));
                let until = std::mem::take(&mut self.keeps_lock_until);
                if self.is_commit && matches!(error, CallError::Lost(_)) && now() < until {
                    self.replaced = Some((channel, until));
                }
            }
        }
        answer
    }

    /// Pauses before the next attempt. At the time limit, returns the error that tells most.
    pub(super) fn retry_after(&mut self, error: CallError) -> Result<(), CallError> {
        let error = more_telling(self.previous.take(), error);
        std::thread::sleep(self.backoff.take().min(self.deadline.saturating_sub(now())));
        if now() >= self.deadline {
            return Err(error);
        }
        self.previous = Some(error);
        Ok(())
    }

    /// Begins the time limit again, at most until `end`, with longer pauses. Doubles it if it has cut the
    /// `last` attempt off: a leader that is slow, or searches a long log, would otherwise never finish.
    pub(super) fn prolong(&mut self, last: &CallError, end: Duration) {
        if is_cut_off(last) && self.limit < DOUBLED_LIMIT_MAX {
            self.limit *= 2;
        }
        self.deadline = end.min(now() + self.limit);
        self.renewal = now() + self.limit / 4;
        self.backoff = Backoff::PAGES_IN_OUTAGE;
    }

    /// Whether the last attempt was answered by a server in place of the leader.
    pub(super) fn has_stand_in(&self) -> bool {
        self.channel.as_ref().is_some_and(|channel| channel.stands_in_until.is_some())
    }

    /// Connects without a request. Returns whether the server stands in for the leader.
    pub(super) fn reaches_stand_in(&mut self) -> bool {
        self.channel = self.channel().ok();
        self.has_stand_in()
    }

    /// Takes the channel of the last attempt, which the process otherwise keeps for any request.
    pub(super) fn take_channel(&mut self) -> Option<Channel> {
        self.channel.take()
    }

    /// Returns a channel to the server that is believed to lead.
    fn channel(&mut self) -> Result<Channel, Cause> {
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
                match self.connect(half.min(now() + STAND_IN_DELAY), needs_list) {
                    Ok(connected) => connected,
                    Err(cause) if cause.is_wrong_cluster() => return Err(cause),
                    Err(cause) => return self.stand_in().ok_or(cause),
                }
            }
        };
        self.note_list(&channel, listed)?;
        Ok(channel)
    }

    /// Puts a request for the list of servers before the next one, if it is time. Returns whether it has.
    fn add_list_request(&self, channel: &mut Channel) -> bool {
        let is_due = self.database.with_entry(|entry| {
            let is_due = channel.stands_in_until.is_none() && entry.needs_list(self.sent);
            if is_due {
                // Other threads need not ask meanwhile.
                entry.listed_at = self.sent;
            }
            is_due
        });
        is_due && Request::Members.encode(&mut channel.out).is_ok()
    }

    /// Takes the answer to that request. Any failure ends the channel, on which another answer follows.
    fn receive_list(&self, channel: &mut Channel, renewal: Duration) -> Result<(), CallError> {
        let address = channel.address.clone();
        let listed = channel.receive(&mut self.supervision(&address, renewal)).and_then(listing);
        listed.map_err(cause).and_then(|listed| self.note_list(channel, listed)).map_err(CallError::Lost)
    }

    /// Takes the list of the leader.
    fn note_list(&self, channel: &Channel, listed: Listing) -> Result<(), Cause> {
        self.meet(channel, &listed)?;
        self.database.with_entry(|entry| {
            entry.idle.retain(|idle| idle.address == channel.address);
            entry.known.leader = Some(channel.address.clone());
            // A new cluster is about to get its id.
            entry.listed_at = if listed.is_new { Duration::ZERO } else { now() };
            if !listed.servers.is_empty() {
                entry.known.servers = listed.servers;
            }
        });
        Ok(())
    }

    /// Takes the id that a server has told. Gives the server up if it belongs to another cluster.
    fn meet(&self, channel: &Channel, listed: &Listing) -> Result<(), Cause> {
        let refusal = self.database.with_entry(|entry| {
            let refusal = listed.check(entry.known.cluster).err();
            match refusal {
                Some(_) => entry.forget_leader(&channel.address),
                None => entry.known.cluster = listed.cluster().or(entry.known.cluster),
            }
            refusal
        });
        refusal.map_or(Ok(()), |problem| Err(Cause::Connection(format!("{} {problem}", channel.address))))
    }

    /// Connects to the leader. If the list `is_old`, a recovery may have left out the known one since, which
    /// only a search finds out.
    fn connect(&mut self, deadline: Duration, is_old: bool) -> Result<(Channel, Listing), Cause> {
        let mut known = self.database.with_entry(|entry| entry.known.clone());
        let leader = known.leader.clone().unwrap_or_default();
        if is_old && known.cluster.is_some() && known.servers.len() > 1 {
            known.leader = None;
        }
        self.has_searched = known.leader.is_none();
        let forget = |_: &_| self.database.with_entry(|entry| entry.forget_leader(&leader));
        self.database.route.connect(&known, deadline).inspect_err(forget)
    }

    /// Connects to the next server that can be reached.
    fn stand_in(&mut self) -> Option<Channel> {
        let route = &self.database.route;
        let known = self.database.with_entry(|entry| entry.known.clone());
        let addresses = route.addresses(&known);
        let (mut channel, listed) = (0..addresses.len()).find_map(|_| {
            let address = &addresses[self.stand_ins % addresses.len()];
            self.stand_ins += 1;
            route.stand_in(address, &known, self.deadline.min(now() + STAND_IN_DELAY))
        })?;
        self.meet(&channel, &listed).ok()?;
        channel.stands_in_until = Some(now() + STAND_IN_PERIOD);
        Some(channel)
    }

    /// Returns the wait for the server with this address. It ends at the deadline, as soon as the cluster
    /// has another leader, and at `renewal` if it has any.
    fn supervision<'b>(
        &self,
        address: &'b Arc<str>,
        renewal: Duration,
    ) -> impl FnMut(&Socket, PollFlags) -> Result<(), Cause> + use<'a, 'b> {
        let database = self.database;
        let deadline = self.deadline;
        // Only once, because the request may just be slow.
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

impl Drop for Call<'_> {
    fn drop(&mut self) {
        if let Some(channel) = self.channel.take() {
            self.database.with_entry(|entry| entry.keep(channel));
        }
    }
}

/// Returns the later of two errors, unless it only says that the time was over in the middle of an attempt.
fn more_telling(earlier: Option<CallError>, later: CallError) -> CallError {
    match (earlier, later) {
        (Some(earlier), CallError::NotSent(Cause::Timeout)) => earlier,
        (Some(earlier @ CallError::Misuse(_)), later) if is_cut_off(&later) => earlier,
        (_, later) => later,
    }
}

/// Whether the time limit has ended an attempt that had a channel.
fn is_cut_off(error: &CallError) -> bool {
    let (CallError::NotSent(cause) | CallError::Lost(cause)) = error else { return false };
    matches!(cause, Cause::Connection(text) if text.ends_with(TOO_LATE))
}

fn unsupported(address: &str) -> CallError {
    CallError::Misuse(format!(
        "the leader {address} runs C dqlite or an older release of this library, and serves no pages: \
         upgrade it, or transfer the leadership to a server that is upgraded"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_that_the_time_limit_cuts_off_does_not_hide_an_old_leader() {
        let hides = |text: &str| {
            let later = CallError::lost(format!("127.0.0.1:1 {text}"));
            matches!(more_telling(Some(CallError::Misuse("old".into())), later), CallError::Lost(_))
        };
        assert!(!hides(TOO_LATE));
        assert!(hides("has closed the connection"));
    }
}
