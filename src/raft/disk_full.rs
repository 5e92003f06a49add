//! Behaviour on a full disk: entries that could not be written leave the log, and the server goes on. Part of
//! the core.
//!
//! No promise is broken: an entry counts as stored on this server only once it is durable, and answers wait
//! for that. So dropped entries can be removed from the log in memory, as in a truncation. Entries that other
//! servers have committed stay in memory, may be applied already, and are written when there is space.
//!
//! * A leader steps down, because its log must not become shorter within a term: other servers may hold the
//!   removed entries. The servers with space elect a new leader. A sole voter cannot be replaced, so it is
//!   elected again as soon as possible. A server without others has replicated nothing and goes on leading.
//! * A follower appends no entries until the disk is tried again. It answers AppendEntries like heartbeats,
//!   so that its leader regards it as active.
//! * Votes are written like any other request. A server whose disk lacks a committed entry does not campaign.
//! * A follower tells its leader when only the reserve of its disk is left. If no quorum has more, the
//!   leader's owner refuses new transactions, so that the reserve stays for the entries that let a snapshot
//!   free space.
//! * A leader does not give up the leadership early: disks often fill up together, and it would move around.
//! * A new leader cannot commit its first entry while a majority of the disks is full, so reads wait too.

use super::error::StepError;
use super::output::{Output, Outputs};
use super::progress::Progress;
use super::types::{Index, Seq, Time};
use super::{Raft, StateData};
use crate::config::DISK_FULL_RETRY_MS;

impl Raft {
    pub(super) fn disk_full(&mut self, seq: Seq, stored: Index, out: &mut Outputs) -> Result<(), StepError> {
        let before = self.persistence.persisted_index();
        self.persistence.drop_appends(seq, stored)?;
        self.disk_retry_at = Some(Time(self.now.0 + DISK_FULL_RETRY_MS));
        // A part of the dropped append may be stored, and counts.
        self.commit_by_counting(out);
        let kept = self.persistence.persisted_index().max(self.commit_index);
        // If a proposal is stored in part, its outcome is unknown, and it cannot be refused.
        let partly = self.persistence.persisted_index() > before;
        // A refusal drops all speculative transactions of its database, so no held entry may precede it.
        let is_held = kept > self.commit_index;
        if partly || is_held || !self.is_alone() {
            let led = matches!(self.state, StateData::Leader(_));
            self.step_down(out);
            self.abort_transfer(out);
            if led && self.configurations.current().is_sole_voter(self.options.id) {
                self.campaign_as_soon_as_allowed();
            }
        } else if let StateData::Leader(leader) = &mut self.state {
            leader.fail_pending_after(kept, out);
        }
        if kept < self.log.last_index() {
            self.truncate_from(kept.next(), out);
        }
        Ok(())
    }

    /// Retries the dropped appends when it is time.
    pub(super) fn disk_full_tick(&mut self, out: &mut Outputs) {
        if self.disk_retry_at.is_none_or(|until| self.now < until) {
            return;
        }
        // An installation may replace the log. If it fails, the appends are still missing.
        let wait = self.installation.is_some();
        self.disk_retry_at = wait.then_some(Time(self.now.0 + DISK_FULL_RETRY_MS));
        let first_index = self.persistence.last_index().next();
        if wait || self.persistence.has_failed() || first_index > self.log.last_index() {
            return;
        }
        let entries = self.log.entries_from(first_index).cloned().collect();
        let seq = self.persistence.append(first_index, self.log.last_index());
        out.push(Output::Append { first_index, entries, seq });
    }

    /// Whether this server leads, and full disks leave too few voters for a commit.
    pub fn lacks_quorum_with_space(&self) -> bool {
        let StateData::Leader(leader) = &self.state else { return false };
        if !leader.progress.values().any(|progress| progress.is_space_low) {
            return false;
        }
        let configuration = self.configurations.current();
        let followers = || configuration.voters().filter_map(|voter| leader.progress.get(&voter.id));
        let is_silent = |one: &Progress| self.now.0 >= one.last_contact.0 + self.options.election_timeout_ms;
        let unable = followers().filter(|one| one.is_space_low || is_silent(one)).count();
        followers().any(|one| one.is_space_low)
            && configuration.voters().count() - unable < configuration.quorum()
    }

    /// Whether no other server can have received uncommitted entries.
    fn is_alone(&self) -> bool {
        let [current, previous] = [self.configurations.current(), self.configurations.previous()];
        let alone = current.servers.len() == 1 && current.is_voter(self.options.id);
        let committed = self.configurations.current_index() <= self.commit_index;
        alone && (committed || previous.servers.len() == 1)
    }
}
