//! Keeps a change of leader or a restart from breaking a [read lease], the promise that a database will not
//! change for a short time.
//!
//! # The problem
//!
//! Some clients run their own SQLite and cache database pages. A *read lease* is the leader's promise to such
//! a client that a database will not change for a short time, so that the client can read its cache without a
//! message. The promise breaks if anything is committed to the database too early.
//!
//! The leader's own writes are handled elsewhere: `db::read_leases` delays their commits with
//! [`Input::HoldCommits`](super::Input::HoldCommits). Two other sources of commits remain: a later leader,
//! and this server after a restart. Neither knows of the read leases. Either could commit a new write, or a
//! write that is already in the log and whose commit was being delayed. This module prevents such commits
//! until the last read lease has ended. It tracks only that time, and knows nothing of databases or clients.
//!
//! # The solution
//!
//! The leader has a [lease](super::lease) of its own: a period in which a quorum of voters has promised to
//! elect no other server. A read lease never lasts longer than the leader's lease. So the promises of the
//! voters also protect the read lease.
//!
//! There is one difference. The leader can give up its own lease at any moment, simply by no longer using it,
//! but a read lease is in the hands of a client. So everything that would end the leader's lease early must
//! wait until the last read lease has ended:
//!
//! * **A leadership transfer waits**, because a transfer lets the voters elect another leader at once.
//! * **A configuration change waits**, because the new configuration may have a quorum without any of the
//!   voters that made the promises.
//! * **A leader that has stepped down neither votes nor campaigns.** The leader counted itself in the quorum
//!   behind its lease. With three voters, only one follower may have promised anything, and the vote of the
//!   former leader would be enough to elect the other follower.
//! * **A server that has restarted** does not know which read leases it had granted. A marker file on its
//!   disk shows whether it may have granted any ([`Start::has_lease_mark`](super::Start::has_lease_mark)). If
//!   so, the server neither votes nor leads until the longest possible read lease would have ended. Even a
//!   server without peers waits, because as leader it would at once commit any write that was being delayed.
//!
//! No new read lease is granted while a transfer or a configuration change is waiting, so each waits for at
//! most the length of one lease. The leader keeps accepting writes during that wait.
//!
//! # Example
//!
//! S1 leads S2 and S3. S2 has acknowledged a recent heartbeat but S3 has not, and the lease of S1 lasts until
//! time 1150 (in milliseconds). At 1040 a client asks for a read lease. The client gets 109 ms: the rest of
//! the leader's lease, less 1 ms for rounding.
//!
//! * Suppose that an operator requests a transfer to S2 at 1060. S1 defers the transfer, grants no further
//!   read lease, and starts the transfer at 1150. Otherwise S2 could be elected and commit a write at 1070,
//!   while the client still reads its old cache.
//! * Suppose instead that S1 steps down at 1060, and that S3 campaigns. S2 refuses because of its promise. S1
//!   must refuse too until 1150, because the votes of S1 and S3 would elect S3.
//!
//! [read lease]: ../../docs/internals/glossary.md#read-lease

use super::input::MembershipChange;
use super::output::{Output, Outputs, RaftRefusal};
use super::planted::RaftDefect;
use super::types::{ServerId, Time, Token};
use super::{Raft, StateData};
use crate::config::LEASE_MS_MAX;

/// End of the last read lease that this server has granted, and the requests that wait for that time.
#[derive(Debug, Clone, Default)]
pub struct GrantedReadLeases {
    /// Time at which the last read lease ends. Also covers read leases of earlier terms and of the previous
    /// process.
    end: Time,
    change: Option<(Token, MembershipChange)>,
    transfer: Option<(Token, Option<ServerId>)>,
}

impl GrantedReadLeases {
    /// Assumes that the previous process of this server granted the longest possible read lease just before
    /// `now`.
    pub fn inherit(&mut self, now: Time) {
        self.end = Time(now.0 + LEASE_MS_MAX);
    }

    /// Stores a validated configuration change until the read leases have ended. Panics if a change is
    /// already waiting.
    pub fn defer_change(&mut self, token: Token, change: MembershipChange) {
        assert!(self.change.replace((token, change)).is_none(), "two changes wait for read leases");
    }

    /// Stores a validated leadership transfer until the read leases have ended. Panics if a transfer is
    /// already waiting.
    pub fn defer_transfer(&mut self, token: Token, to: Option<ServerId>) {
        assert!(self.transfer.replace((token, to)).is_none(), "two transfers wait for read leases");
    }

    /// Whether a configuration change or a leadership transfer is waiting for the read leases to end.
    pub fn has_deferred_request(&self) -> bool {
        self.change.is_some() || self.has_transfer()
    }

    /// Whether a leadership transfer is waiting for the read leases to end.
    pub fn has_transfer(&self) -> bool {
        self.transfer.is_some()
    }

    /// Fails the waiting change and the waiting transfer, because this server has lost its leadership. They
    /// fail with [`RaftRefusal::NotLeader`], since they have had no effect.
    pub fn refuse_deferred_requests(&mut self, out: &mut Outputs) {
        if let Some((token, _)) = self.change.take() {
            out.push(Output::Complete { token, result: Err(RaftRefusal::NotLeader) });
        }
        if let Some((token, _)) = self.transfer.take() {
            out.push(Output::Complete { token, result: Err(RaftRefusal::NotLeader) });
        }
    }
}

impl Raft {
    /// Returns the time at which the last read lease ends. A node that stops should keep its data directory
    /// locked until then, because the next process in that directory may not implement read leases.
    pub fn read_leases_end(&self) -> Time {
        self.read_leases.end
    }

    /// Whether a configuration change, a promotion to voter or a leadership transfer is waiting for the read
    /// leases to end.
    pub fn awaits_read_leases(&self) -> bool {
        self.read_leases.has_deferred_request() || self.promotion_awaiting_read_leases().is_some()
    }

    /// Whether a read lease may still be valid, so that an action must wait. `defect` is the planted bug that
    /// omits the wait for this action.
    pub(super) fn must_await_read_leases(&self, defect: RaftDefect) -> bool {
        self.now < self.read_leases.end && !self.has(defect)
    }

    /// Returns the time before which this server neither votes nor campaigns, because clients may hold its
    /// read leases.
    pub(super) fn abstains_until(&self) -> Time {
        if self.has(RaftDefect::VoteIgnoresReadLeases) { Time(0) } else { self.read_leases.end }
    }

    /// Grants a read lease together with a linearizable read that has just been confirmed. Returns the
    /// duration in milliseconds, or 0 if no read lease can be granted.
    pub(super) fn grant_read_lease(&mut self) -> u64 {
        if self.awaits_read_leases() && !self.has(RaftDefect::ReadLeasesStarveOrders) {
            return 0;
        }
        let Some(own_end) = self.lease_until() else { return 0 };
        let longest = Time(self.now.0 + self.options.lease_ms());
        let end = if self.has(RaftDefect::ReadLeaseOutlastsLease) { longest } else { own_end.min(longest) };
        // `now` is rounded down, so up to a millisecond more may have passed already.
        let duration_ms = end.0.saturating_sub(self.now.0 + 1);
        if duration_ms > 0 {
            self.read_leases.end = self.read_leases.end.max(end);
        }
        duration_ms
    }

    /// Returns the time at which a waiting change, promotion or transfer can proceed; `None` if nothing is
    /// waiting.
    pub(super) fn read_leases_deadline(&self) -> Option<Time> {
        self.awaits_read_leases().then_some(self.read_leases.end)
    }

    /// Starts the waiting change, promotion and transfer once the read leases have ended. Each is validated
    /// again, because the state of the followers may have changed during the wait.
    pub(super) fn read_leases_tick(&mut self, out: &mut Outputs) {
        if self.now < self.read_leases.end {
            return;
        }
        let change = self.read_leases.change.take();
        let transfer = self.read_leases.transfer.take();
        if let Some((token, change)) = change {
            self.start_change(token, change, out);
        }
        if let Some(id) = self.promotion_awaiting_read_leases() {
            self.promote_if_caught_up(id, out);
        }
        if let Some((token, to)) = transfer {
            self.start_transfer(token, to, out);
        }
    }

    /// Returns a server that has caught up with the log, and whose promotion to voter waits only for the
    /// read leases.
    fn promotion_awaiting_read_leases(&self) -> Option<ServerId> {
        let StateData::Leader(leader) = &self.state else { return None };
        leader.promotions.iter().find(|(_, promotion)| promotion.awaits_read_leases).map(|(id, _)| *id)
    }
}
