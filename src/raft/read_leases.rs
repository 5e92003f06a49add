//! Read leases: promises to clients that no other server commits anything for some time. Part of the core.
//!
//! A client that holds one reads its own copy of a database without asking. The owner of the core holds the
//! commits of its own writers ([`Input::HoldCommits`](super::Input::HoldCommits)). The core keeps away all
//! others: later leaders, and later processes of this server, which would also commit a held entry. It knows
//! neither databases nor holders, only the time at which the last read lease ends.
//!
//! A read lease is granted with a confirmed read, and ends within the [lease](super::lease) of the leader,
//! and so within the promises of its voters. A leader may give up its own lease at any moment, because it
//! simply stops using it. A read lease is in the hands of a client, so everything that would end the leader's
//! lease early must wait for it:
//!
//! * **A transfer** lets voters elect another leader at once.
//! * **A new configuration** may have a quorum without any of the voters on which the lease rests.
//! * No read lease is granted while one of these two waits, so they wait for at most one lease. Proposals go
//!   on meanwhile.
//! * **After stepping down** the server neither votes nor campaigns. It is a member of the quorum on which
//!   the lease rests: with three voters, its vote would elect a server that has not heard from it.
//! * **After a start** the server does not know its promises. If it may have made any
//!   ([`Start::has_lease_mark`](super::Start::has_lease_mark)), it assumes the longest one, whatever its
//!   timeouts are now. Not even a server that is alone leads until then, as it would commit a held entry.

use super::input::MembershipChange;
use super::output::{Output, Outputs, Refusal};
use super::planted::RaftDefect;
use super::types::{ServerId, Time, Token};
use super::{Raft, StateData};
use crate::config::LEASE_MS_MAX;

/// Ends of the read leases of this server, and the orders that wait for them.
#[derive(Debug, Clone, Default)]
pub struct ReadLeases {
    /// End of the last read lease, also of earlier terms and processes.
    end: Time,
    change: Option<(Token, MembershipChange)>,
    transfer: Option<(Token, Option<ServerId>)>,
}

impl ReadLeases {
    /// Notes that an earlier process may have granted a read lease just before `now`.
    pub fn inherit(&mut self, now: Time) {
        self.end = Time(now.0 + LEASE_MS_MAX);
    }

    /// Keeps a valid change until the read leases have ended.
    pub fn defer_change(&mut self, token: Token, change: MembershipChange) {
        assert!(self.change.replace((token, change)).is_none(), "two changes wait for read leases");
    }

    /// Keeps a valid transfer until the read leases have ended.
    pub fn defer_transfer(&mut self, token: Token, to: Option<ServerId>) {
        assert!(self.transfer.replace((token, to)).is_none(), "two transfers wait for read leases");
    }

    /// Whether a change or a transfer waits.
    pub fn has_order(&self) -> bool {
        self.change.is_some() || self.has_transfer()
    }

    /// Whether a transfer waits.
    pub fn has_transfer(&self) -> bool {
        self.transfer.is_some()
    }

    /// Refuses the orders that wait, because the leadership has ended. They have had no effect.
    pub fn refuse_orders(&mut self, out: &mut Outputs) {
        let change = self.change.take().map(|(token, _)| token);
        for token in change.into_iter().chain(self.transfer.take().map(|(token, _)| token)) {
            out.push(Output::Complete { token, result: Err(Refusal::NotLeader) });
        }
    }
}

impl Raft {
    /// Returns the time at which the last read lease ends. A server that stops should keep its directory
    /// until then, because the next program in it may know nothing of read leases.
    pub fn read_leases_end(&self) -> Time {
        self.read_leases.end
    }

    /// Whether a change, a promotion or a transfer waits for the end of the read leases.
    pub fn awaits_read_leases(&self) -> bool {
        self.read_leases.has_order() || self.promotion_awaiting_read_leases().is_some()
    }

    /// Whether an action must wait for read leases. `defect` is the one that omits this wait.
    pub(super) fn must_await_read_leases(&self, defect: RaftDefect) -> bool {
        self.now < self.read_leases.end && !self.has(defect)
    }

    /// Returns the time before which this server neither votes nor campaigns because of read leases.
    pub(super) fn abstains_until(&self) -> Time {
        if self.has(RaftDefect::VoteIgnoresReadLeases) { Time(0) } else { self.read_leases.end }
    }

    /// Grants a read lease with a read that is confirmed now. Returns its duration in milliseconds, or 0.
    pub(super) fn grant_read_lease(&mut self) -> u64 {
        if self.awaits_read_leases() && !self.has(RaftDefect::ReadLeasesStarveOrders) {
            return 0;
        }
        let Some(own_end) = self.lease_until() else { return 0 };
        let longest = Time(self.now.0 + self.options.lease_ms());
        let end = if self.has(RaftDefect::ReadLeaseOutlastsLease) { longest } else { own_end.min(longest) };
        // Up to a millisecond has passed since the clock showed `now` for the first time.
        let duration_ms = end.0.saturating_sub(self.now.0 + 1);
        if duration_ms > 0 {
            self.read_leases.end = self.read_leases.end.max(end);
        }
        duration_ms
    }

    /// Returns the time at which something that waits for read leases can go on.
    pub(super) fn read_leases_deadline(&self) -> Option<Time> {
        self.awaits_read_leases().then_some(self.read_leases.end)
    }

    /// Carries out the orders that have waited, once the read leases have ended. They are checked again,
    /// because the followers may have changed.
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

    /// Returns the server that has caught up, and whose promotion waits for read leases.
    fn promotion_awaiting_read_leases(&self) -> Option<ServerId> {
        let StateData::Leader(leader) = &self.state else { return None };
        leader.promotion.as_ref().filter(|promotion| promotion.awaits_read_leases).map(|own| own.id)
    }
}
