//! Stops a server from voting after it has lost data, until the lost data can no longer matter.
//!
//! # The problem
//!
//! Raft assumes that a server never forgets a vote that it has granted or an entry that it has acknowledged.
//! In practice a data directory gets emptied, damaged or restored from a backup, and the server restarts
//! under its old id. Such a server could vote twice in one term, or help to elect a leader that lacks
//! committed entries.
//!
//! For example, the voters are S1, S2 and S3. The leader S1 commits entry 100 with the acknowledgement of S3,
//! while the log of S2 still ends at 99. Then S3 restarts with an empty disk, and S1 crashes. If S3 voted for
//! S2, then S2 would lead without entry 100, and a committed write would be lost.
//!
//! # The solution
//!
//! A server that may have forgotten votes or acknowledged entries has *[amnesia]*. Such a server stores
//! entries like any follower, but for every quorum it counts as if it were down:
//!
//! * The server grants no votes and no pre-votes, and does not campaign, even if the leader asks it to.
//! * Its replies do not help a leader to confirm linearizable reads.
//! * The server acknowledges only entries that the leader has already committed without it, so its
//!   acknowledgements commit nothing.
//!
//! A cluster of 2n + 1 voters tolerates n voters with amnesia: as long as a majority keeps its disks, no
//! committed entry is lost. If more voters have amnesia, the others cannot elect a leader.
//! [`roll_call`](super::roll_call) handles that case, by polling all servers for the most complete surviving
//! log.
//!
//! Amnesia begins in these situations:
//!
//! * The server starts without a log. It cannot know whether it is new or was emptied, so it assumes the
//!   worst.
//! * The server finds at startup that files with votes or entries are damaged or missing.
//! * The server finds at startup that its files are copies, which may be outdated.
//! * The leader notices that the server has fewer entries than it had acknowledged, and notifies the server
//!   ([`RequestVoteResult::log_lost`]). This catches a whole disk that was rolled back, which the server
//!   cannot detect by itself.
//!
//! The file `past-unknown` in the data directory records amnesia across restarts. The server creates the file
//! before it stores any term, vote or entry. When the amnesia ends, the server removes the file durably
//! before it votes again.
//!
//! # When amnesia ends
//!
//! Amnesia ends when the other voters have committed a new entry without the server's help, and the server
//! has received that entry.
//!
//! Let W be the server with amnesia, and let W follow a leader L of term T. *W's start* is the restart at
//! which W came back without its data. An entry is *new* if L appended it after W's start. W recognises a new
//! entry as follows:
//!
//! 1. W asks L for the index of the last entry in the log of L ([`RequestVote::asks_log_end`]).
//! 2. L replies with that index, e. The reply repeats a random nonce from the request, so it cannot be a
//!    delayed reply from before W's start. Every entry after index e is therefore new.
//! 3. L appends a no-op entry, so that there is a new entry even if no client writes.
//! 4. The amnesia ends when W learns that an entry after index e is committed.
//!
//! In the example above, suppose that S1 stays up. S3 asks S1 where its log ends. S1 replies with e = 100 and
//! appends a no-op entry at index 101. S3 receives the log up to 101, but acknowledges at most 100. When S2
//! has stored entry 101, S1 commits the entry and reports that to S3. S3 then removes `past-unknown` and may
//! vote again.
//!
//! This rule cannot work if every quorum needs W, as in a cluster of two voters. It also cannot work if L
//! runs C dqlite, which does not know the request. `is_harmless_at` has the rules and the proofs for those
//! two cases.
//!
//! # Why this is safe
//!
//! ## Forgotten votes are harmless
//!
//! Let N be the new entry at index e + 1. Let Q be the quorum of voters that stored N in term T and thereby
//! committed N. Suppose that W, before its loss, voted for a candidate X in a term T' > T. (X may be W
//! itself.) We show that X is never elected in T', so that a second vote of W in T' cannot produce a second
//! leader.
//!
//! 1. Q does not contain W, because the acknowledgements of W did not count.
//! 2. X became a candidate before W's start, and a log does not change during a candidacy. L appended N after
//!    W's start. So X lacks N.
//! 3. No member of Q voted for X before storing N. Such a vote would have moved the member to term T', and
//!    the member would then have rejected N, which was sent in term T.
//! 4. After storing N, a member of Q votes only for a candidate whose log is at least as up-to-date as N. X
//!    lacks N. So if the last entry of X is from term T, that entry comes before N, and the member refuses.
//!    The member also refuses if that entry is from an earlier term. This leaves only a last entry from a
//!    term between T and T'.
//! 5. X has no entry of a term between T and T'. To see why, let M be the leader of such a term. Quorums
//!    intersect, so a member of Q voted for M. As in step 3, that member stored N first and voted afterwards.
//!    So M was elected after N was appended, and thus after W's start. By step 2, the log of X had stopped
//!    changing by then, so X has no entry from M.
//! 6. By steps 3 to 5, no member of Q votes for X. Every quorum contains a member of Q, so X is not elected,
//!    whatever W does.
//!
//! Forgotten votes of term T itself are harmless too. W now has N, an entry of term T. The rivals of L in
//! term T have no entry of that term, so their logs are less up-to-date and W refuses them.
//!
//! That refusal must also survive a crash of W. If no entry of term T has reached the disk of W when the
//! amnesia ends, a crash would leave W without such an entry. In that case, W records on disk that it has
//! voted for L in term T, which also makes W refuse the rivals.
//!
//! ## Forgotten acknowledgements are harmless
//!
//! Suppose that a leader committed an entry with the help of an acknowledgement that W sent before its loss.
//! We show that this entry is in the log of W again.
//!
//! 1. The entry was committed in term T or earlier. A leader of a later term needed the vote of a member of
//!    Q, who had stored N before voting. So such a leader was elected after W's start, and never received an
//!    acknowledgement from before the loss.
//! 2. L has all entries that were committed in terms up to T. This is Raft's Leader Completeness Property.
//!    The loss cannot have broken that property, because since the loss W has neither voted nor helped to
//!    commit an entry.
//! 3. The committed entries that W acknowledged before the loss come before N in the log of L, because L
//!    appended N after W's start. The log of W matches the log of L up to N, so W has these entries.
//!
//! The argument also holds if the configuration changes, because the quorums of successive configurations
//! intersect, and all changes in between were committed without W.
//!
//! ## Leases
//!
//! A leader's [`lease`](super::lease) for reads rests on promises of the followers not to vote for a short
//! time. Forgetting such a promise is harmless: a server that has lost data has restarted, and after every
//! start a server refuses votes for longer than any promise lasts.
//!
//! # Limits
//!
//! * **Restore backups on one server at a time, while the leader is up.** A restored server learns of its
//!   loss only from the leader, so two cases are not covered: a vote that the server grants before the
//!   leader's notice arrives, and a change of leader before the loss is noticed. A new leader does not know
//!   what the server had acknowledged.
//! * **A cluster of two voters** recovers from the loss of one disk only if the other voter leads until the
//!   amnesia has ended. Otherwise no leader can be elected, because an election needs the vote of the server
//!   with amnesia. `roll_call` helps if both voters have amnesia, or if the amnesia is a mere precaution.
//! * **[C dqlite], Canonical's original C implementation, ignores `past-unknown`.** An emptied server that
//!   runs C dqlite votes and acknowledges as soon as it has a configuration, and can thus cause the loss
//!   described above.
//!
//! [amnesia]: ../../docs/internals/glossary.md#amnesia
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::election::FollowerState;
use super::input::{PeerIdentity, Start};
use super::message::{AppendEntries, Message, Nonce, RequestVote, RequestVoteResult};
use super::output::{Output, Outputs};
use super::planted::RaftDefect;
use super::types::{Entry, Index, ServerId, Stamp, Term, Time};
use super::{Configuration, LoggedConfiguration, Raft, StateData};
use std::collections::BTreeSet;

/// Lowest index that cannot be the end of a leader's log. An AppendEntries at such an index is a marker,
/// which the leader sends only to provoke a rejection; see [`reply_counter`](super::reply_counter).
const LOG_END_MAX: Index = Index(super::log::INDEX_MAX.0 / 4);

/// Number of consecutive rejected heartbeats after which a follower concludes that its leader ignores
/// rejections. A leader normally sends the missing entries after the first rejection, unless it is sending a
/// snapshot.
const IGNORED_REFUSALS: u32 = 3;

/// State of a server while it has amnesia: what it has learnt so far towards ending the amnesia.
#[derive(Debug, Clone)]
pub struct Amnesia {
    /// Whether the file `past-unknown` has been written, or its write has been requested.
    marked: bool,
    /// Random number that the leader's reply or the verdict of a roll call must repeat, which proves that the
    /// message is not an old one.
    pub(super) nonce: Nonce,
    /// Time at which this server last asked the leader where the leader's log ends.
    asked: Option<Time>,
    /// Term of the leader to which `asked`, `first_end`, `end` and `matched` refer.
    term: Term,
    /// Last index or commit index, whichever is higher, of the first AppendEntries from this leader. This
    /// value serves as `end` if the leader runs C dqlite.
    first_end: Option<Index>,
    /// End of the leader's log at some moment after this server's start, once known. The module documentation
    /// calls this index e.
    end: Option<LogEnd>,
    /// Index up to which the log of this server is known to match the leader's log.
    matched: Index,
    /// Index up to which the log of a bootstrap node has been compared with the leader's log, payloads
    /// included. `None` if no comparison is needed, or if the comparison is complete.
    proven: Option<Index>,
    /// Term and index at which the most complete log ends, according to the verdict of a roll call.
    pub(super) required_position: Option<(Term, Index)>,
    /// Term of the first verdict. Only a leader that was elected after that verdict creates later entries.
    pub(super) verdict_term: Term,
    /// Terms up to `verdict_term` in which the most complete log has ended, according to any verdict.
    pub(super) polled_terms: BTreeSet<Term>,
    /// Index and term of the last commit that this server had recorded on disk, if the log has lost that
    /// entry.
    pub(super) lost_commit: Option<(Index, Term)>,
    /// Whether this server has found no sign of a loss. Its directory may be a complete copy, for example.
    pub(super) is_precaution: bool,
    /// Whether [`Output::CommitsMayBeLost`] has been emitted.
    pub(super) has_warned: bool,
}

/// Index at which the leader's log ended at some moment after this server's start.
#[derive(Debug, Clone, Copy)]
struct LogEnd {
    index: Index,
    /// Whether the leader runs C dqlite. Such a leader appends no barrier, and may promote this server to
    /// voter while the server still has amnesia.
    of_c_leader: bool,
}

/// Result of comparing the log of a bootstrap node with an AppendEntries of the leader.
enum HistoryComparison {
    /// The logs agree so far, or need no comparison. The message can be handled as usual.
    Same,
    /// The message starts too late in the log. The leader must first send the entries after this index.
    From(Index),
    /// The two logs have different entries at this index, so they belong to different clusters.
    Differs(Index),
}

impl Raft {
    /// Whether this server may have forgotten votes or acknowledged entries, and therefore must not vote.
    pub fn has_amnesia(&self) -> bool {
        self.amnesia.is_some()
    }

    /// Decides at startup whether this server has amnesia. Log and configuration must be loaded already.
    ///
    /// Amnesia also applies to a server that is the sole voter of its configuration. If such a server has
    /// lost the end of its log, it may have lost the configuration that added other voters. The store
    /// searches the damaged segments for that configuration, and records amnesia if it finds other voters.
    /// The server then does not lead on the basis of its outdated configuration. Its log need not be compared
    /// with the logs of the other voters: they received their logs from this server, so the remaining log is
    /// a prefix of theirs.
    pub(super) fn restore_amnesia(&mut self, had_amnesia: bool, had_no_log: bool) {
        let is_sole_voter = self.configurations.current().is_sole_voter(self.options.id);
        let forgets = had_amnesia
            && (self.has(RaftDefect::AmnesiaEndedByRestart)
                || self.has(RaftDefect::SoleVoterHasNoAmnesia) && is_sole_voter);
        if (had_amnesia || had_no_log) && !forgets && !self.has(RaftDefect::NoLeaseSupport) {
            self.amnesia = Some(self.amnesia(had_amnesia));
        }
    }

    fn amnesia(&mut self, marked: bool) -> Amnesia {
        let nonce = Nonce(self.rng.below(Nonce::COUNT) as u16);
        self.roll_call.led_term = None;
        self.roll_call.postpone(Time(self.now.0 + self.options.election_timeout_ms));
        Amnesia {
            marked,
            nonce,
            required_position: None,
            verdict_term: Term(0),
            polled_terms: BTreeSet::new(),
            lost_commit: None,
            is_precaution: false,
            has_warned: false,
            asked: None,
            term: self.term,
            first_end: None,
            end: None,
            matched: Index(0),
            proven: (self.is_lone_bootstrap_node() && self.log.last_index() <= Index(1)).then_some(Index(0)),
        }
    }

    /// Requests the write of the file `past-unknown`, if this server has amnesia and has not requested the
    /// write yet. Must be called before any other disk request.
    pub(super) fn mark_amnesia(&mut self, out: &mut Outputs) {
        if let Some(amnesia) = self.amnesia.as_mut().filter(|amnesia| !amnesia.marked) {
            amnesia.marked = true;
            let seq = self.persistence.write_metadata();
            out.push(Output::PersistAmnesia { has_amnesia: true, seq });
        }
    }

    /// Starts amnesia, unless this server already has amnesia, and requests the write of the file
    /// `past-unknown`.
    pub(super) fn become_amnesiac(&mut self, out: &mut Outputs) {
        if self.amnesia.is_none() {
            self.amnesia = Some(self.amnesia(false));
            self.mark_amnesia(out);
        }
    }

    /// Whether this server is a bootstrap node that no other server has joined: its only configuration is the
    /// bootstrap entry, which lists only this server. No other server can lead or campaign in such a cluster.
    pub fn is_lone_bootstrap_node(&self) -> bool {
        let configuration = self.configurations.current();
        configuration.servers.len() == 1
            && configuration.is_sole_voter(self.options.id)
            && self.configurations.current_index() <= Index(1)
    }

    /// Decides whether to follow `leader`. Only a bootstrap node that is still alone may refuse.
    ///
    /// A bootstrap node whose directory was emptied bootstraps its cluster a second time, because
    /// `dqlite_node_start` cannot ask any other server. The old and the new cluster may then have different
    /// entries with the same index and term, so comparing terms proves nothing. These rules keep the two
    /// histories apart:
    ///
    /// * As long as the bootstrap configuration is its only configuration, the server grants no votes
    ///   (`may_vote`).
    /// * If a leader sends a message and the log contains only the bootstrap entry, the server was probably
    ///   emptied. The server follows that leader, with amnesia. Its log is compared with the leader's log
    ///   entry by entry from index 1 on (`compare_histories`), or is replaced by a snapshot.
    /// * If the server has written further entries on its own, it follows no leader and emits
    ///   [`Output::HistoriesDiffer`]. So two histories are never merged, and the leader of another cluster
    ///   cannot overwrite the data of a single server.
    ///
    /// The same rules apply to a bootstrap node that was restored from a backup of the time when it was
    /// alone. The caller may learn of the other cluster before any leader sends a message, and then passes
    /// [`Input::ClaimedByOtherCluster`](super::Input).
    pub(super) fn may_follow(&mut self, leader: &PeerIdentity, out: &mut Outputs) -> bool {
        if self.amnesia.is_some() || !self.is_lone_bootstrap_node() {
            return true;
        }
        if self.log.last_index() > Index(1) {
            self.report_foreign_history(leader, self.log.last_index(), out);
            return false;
        }
        self.become_amnesiac(out);
        true
    }

    /// Abandons the cluster that this server has bootstrapped, because another cluster lists this server as a
    /// member. The server then waits, with amnesia, for the leader of that other cluster. Does nothing unless
    /// the server is still alone and its log contains only the bootstrap entry.
    pub(super) fn yield_to_other_cluster(&mut self, out: &mut Outputs) {
        if self.is_lone_bootstrap_node() && self.log.last_index() <= Index(1) {
            self.become_amnesiac(out);
            self.step_down(out);
        }
    }

    /// Emits [`Output::HistoriesDiffer`]. The output is emitted only once, although the leader keeps sending.
    fn report_foreign_history(&mut self, leader: &PeerIdentity, index: Index, out: &mut Outputs) {
        if !std::mem::replace(&mut self.has_reported_foreign_history, true) {
            out.push(Output::HistoriesDiffer { leader: leader.id, index });
        }
    }

    /// Whether the rules of this module allow a vote for this candidate. A server with amnesia may vote only
    /// after a roll call, for a candidate whose log is complete enough. A bootstrap node that is still alone
    /// never votes.
    pub(super) fn may_vote(&self, request: &RequestVote) -> bool {
        let is_harmless = self.amnesia.is_none()
            || self.reaches_required_position((request.last_term, request.last_index))
                && !self.is_unpolled_fork(request.last_term);
        (is_harmless || self.has(RaftDefect::AmnesiacVotes)) && !self.is_lone_bootstrap_node()
    }

    // ---- following ----

    /// Asks the leader where its log ends, unless that index is known already. Called for each message from
    /// the leader, but sends at most one request in a heartbeat interval. For an AppendEntries, `end` is the
    /// last index or the commit index of the message, whichever is higher.
    pub(super) fn ask_for_log_end(&mut self, leader: &PeerIdentity, end: Option<Index>, out: &mut Outputs) {
        let now = self.now;
        let term = self.term;
        let Some(amnesia) = &mut self.amnesia else { return };
        if amnesia.term != term {
            amnesia.term = term;
            amnesia.asked = None;
            amnesia.first_end = None;
            amnesia.end = None;
            amnesia.matched = Index(0);
        }
        if let Some(end) = end.filter(|end| *end < LOG_END_MAX) {
            amnesia.first_end.get_or_insert(end);
        }
        let due = amnesia.asked.is_none_or(|asked| now.0 >= asked.0 + self.options.heartbeat_timeout_ms);
        if amnesia.end.is_some() || !due {
            return;
        }
        amnesia.asked = Some(now);
        let nonce = amnesia.nonce;
        self.send_log_end_request(leader, nonce, out);
    }

    fn send_log_end_request(&self, leader: &PeerIdentity, nonce: Nonce, out: &mut Outputs) {
        let last_index = self.log.last_index();
        let question = RequestVote {
            term: self.term.next(),
            candidate: self.options.id,
            last_index,
            last_term: self.log.last_term(),
            disrupt_leader: false,
            pre_vote: true,
            supports_lease: true,
            is_forced: false,
            asks_log_end: Some(nonce),
            roll_call: None,
        };
        self.send(leader.id, &leader.address, Message::RequestVote(question), None, out);
    }

    /// Handles a `RequestVoteResult` from the current leader: either the reply to the request for the end of
    /// its log, or the notice that this server has lost entries. Returns whether the message came from the
    /// leader, in which case the message must not be counted as a vote.
    ///
    /// A C dqlite leader takes the request for an ordinary pre-vote and refuses it, without any other effect.
    /// Such a leader is recognised by a refusal without `supports_lease`. Each of its messages reaches to the
    /// end of its log. The first AppendEntries that arrives was sent after this server's start, because a
    /// restart closes all connections. So the end of that message is the end of the log that the request has
    /// asked for (e in the module documentation).
    pub(super) fn receive_log_notice(
        &mut self,
        from: &PeerIdentity,
        result: &RequestVoteResult,
        out: &mut Outputs,
    ) -> bool {
        let StateData::Follower(follower) = &mut self.state else { return false };
        if follower.leader.as_ref().is_none_or(|leader| leader.id != from.id) {
            return false;
        }
        follower.refusals.by_c_leader = !result.supports_lease;
        if result.log_lost && result.term == self.term {
            self.become_amnesiac(out);
        }
        let term = self.term;
        if let Some(amnesia) = self.amnesia.as_mut().filter(|it| it.term == term && it.asked.is_some()) {
            let is_refusal = !result.granted && result.log_end.is_none();
            amnesia.end = match result.log_end {
                // Keep an end that is already known: it is sufficient, and is reached sooner than a later
                // end.
                _ if amnesia.end.is_some() => amnesia.end,
                Some((nonce, index)) if nonce == amnesia.nonce && result.term == term => {
                    Some(LogEnd { index, of_c_leader: false })
                }
                _ if is_refusal && !result.supports_lease => {
                    amnesia.first_end.map(|index| LogEnd { index, of_c_leader: true })
                }
                _ => None,
            };
            self.end_amnesia_if_safe(Index(0), out);
        }
        true
    }

    /// Makes a C dqlite leader resend entries that this server has lost. `refused` is an AppendEntries that
    /// this server has just rejected. Nothing happens until [`IGNORED_REFUSALS`] heartbeats in a row were
    /// rejected.
    ///
    /// A C dqlite leader does not notice that a follower has lost entries, and keeps counting what the
    /// follower had acknowledged. The leader can be stuck in two states:
    ///
    /// 1. The leader ignores rejections up to the index that this server acknowledged before the loss, until
    ///    a client writes. A rejection at an index beyond the leader's log ends this state.
    /// 2. After sending a snapshot, the leader ignores all rejections for 30 s, except a rejection at the
    ///    index of the snapshot. So a rejection at the last index of this server ends this state.
    ///
    /// This function sends these two rejections in turn. In every other state the leader ignores both. If the
    /// leader has not yet shown that it runs C dqlite, the function asks for the end of the log instead,
    /// because the reply reveals the implementation.
    pub(super) fn make_c_leader_resend(
        &mut self,
        leader: &PeerIdentity,
        refused: &AppendEntries,
        out: &mut Outputs,
    ) {
        // In the simulator, servers with this defect play the role of C dqlite, which does not send these
        // rejections.
        if !refused.entries.is_empty() || self.has(RaftDefect::NoLeaseSupport) {
            return;
        }
        let supports_lease = self.supports_lease(leader.id);
        let StateData::Follower(FollowerState { refusals, .. }) = &mut self.state else { return };
        refusals.count = refusals.count.saturating_add(1);
        if refusals.count < IGNORED_REFUSALS || supports_lease {
            return;
        }
        if !refusals.by_c_leader {
            let nonce = Nonce(self.rng.below(Nonce::COUNT) as u16);
            self.send_log_end_request(leader, nonce, out);
            return;
        }
        // Every third time nothing is sent. The leader must handle an ordinary rejection between the two
        // artificial rejections, because in the state that follows it could mistake the next artificial
        // rejection for the reply to a real message.
        let last_index = self.log.last_index();
        let rejected = match refusals.count % 3 {
            0 => last_index,
            1 => refused.prev_index.next(),
            _ => return,
        };
        self.refuse_append(leader, rejected, last_index, Stamp(0), out);
    }

    /// Records that the log matches the leader's log up to `matched`. Then ends amnesia if one of the three
    /// conditions listed at `is_harmless_at` holds, or if the durable log has reached both the position that
    /// a roll call requires and an entry of the leader's term.
    pub(super) fn end_amnesia_if_safe(&mut self, matched: Index, out: &mut Outputs) {
        let commit_index = self.commit_index;
        let wrongly_ends = self.wrongly_ends_amnesia();
        // The leader may be unknown, if a new term started while a snapshot was being installed. The vote
        // below then goes to this server itself.
        let leader = self.role().1.unwrap_or(self.options.id);
        let Some(amnesia) = &mut self.amnesia else { return };
        amnesia.matched = amnesia.matched.max(matched);
        if amnesia.proven.is_some() || self.persistence.has_failed() {
            return;
        }
        let matched = amnesia.matched;
        let end = amnesia.end;
        let reaches = |end: LogEnd| {
            commit_index > end.index || matched >= end.index && self.is_harmless_at(end, leader)
        };
        let stored_term = self.log.term_at(self.persistence.persisted_index());
        let fulfils_verdict = self.has_required_position() && stored_term == Some(self.term);
        if end.is_some_and(reaches) || fulfils_verdict || wrongly_ends {
            // An entry of the current term prevents a second vote in this term, but a full disk may still
            // drop an entry that is not durable. In that case, store a vote as well.
            let may_vote = self.voted_for.is_none() && stored_term != Some(self.term);
            if may_vote && !self.has(RaftDefect::AmnesiaEndsWithoutVote) {
                self.set_term_and_vote(self.term, Some(leader), out);
            }
            self.end_amnesia(out);
        }
    }

    /// Ends the amnesia of a leader that a roll call has made electable, once an entry of its own term is
    /// durable. Until then a full disk or a crash can take that entry away, and without amnesia the server
    /// would then vote for a log that the roll call has not seen.
    pub(super) fn end_amnesia_as_leader(&mut self, out: &mut Outputs) {
        if !matches!(self.state, StateData::Leader(_)) || !self.has_required_position() {
            return;
        }
        let is_stored = self.log.term_at(self.persistence.persisted_index()) == Some(self.term);
        if is_stored || self.has(RaftDefect::ElectionEndsAmnesia) {
            self.end_amnesia(out);
        }
    }

    /// Ends amnesia unconditionally, and requests the removal of the file `past-unknown`.
    fn end_amnesia(&mut self, out: &mut Outputs) {
        self.check_lost_commit_is_back(out);
        self.amnesia = None;
        self.saved_configuration = LoggedConfiguration::default();
        let seq = self.persistence.write_metadata();
        out.push(Output::PersistAmnesia { has_amnesia: false, seq });
    }

    /// Whether the configuration at `end` makes forgotten votes harmless. These are conditions 2 and 3
    /// below, except that the caller checks that the logs match up to `end`.
    ///
    /// The letters are those of the module documentation: W has amnesia, L is its leader in term T, and e is
    /// the end of the log of L. Normally amnesia ends when an entry after e is committed (condition 1).
    /// Amnesia also ends as soon as one of these conditions holds:
    ///
    /// * **Condition 2.** The log of W matches the log of L up to e, and there are no voters besides L and W.
    ///   This is the case in a cluster of two voters, or when a sole voter promotes a second server. The
    ///   condition must hold for the configuration at e and, if that configuration is not committed, also for
    ///   the configuration before it.
    /// * **Condition 3.** L runs C dqlite, the log of W matches the log of L up to e, and the configuration
    ///   at e is committed and does not make W a voter.
    ///
    /// # Why condition 2 is safe
    ///
    /// L and W are the only possible candidates. L was still in term T after W's start, so L had neither
    /// campaigned nor voted in a later term before W's start. Hence no forgotten vote can decide a later
    /// term, and no later leader has received a forgotten acknowledgement. So every entry that was committed
    /// with such an acknowledgement is in the log of L up to e, and W has that entry again.
    ///
    /// # Why condition 3 is safe
    ///
    /// Let K be the configuration at e, and assume for now that L had not been replaced before W's start. We
    /// show that every later leader has all entries that were committed with a forgotten acknowledgement.
    ///
    /// 1. Before L counts W as a voter, L must append a configuration after e. W has acknowledged nothing
    ///    after e before the loss. So a forgotten acknowledgement can only have counted for an entry before
    ///    K.
    /// 2. K is committed, and W is not a voter in K. So a quorum without W stores K and all entries before K.
    /// 3. A server that lacks K therefore cannot be elected, and every later leader has the entries before K.
    ///
    /// One case remains: L may have been replaced before W's start without knowing it. Until L steps down for
    /// lack of a quorum, which takes less than an election timeout, W might end its amnesia and then vote in
    /// a term in which W had voted before. We accept this risk. A C dqlite leader sends nothing that would
    /// exclude the case, and a new server that waited for condition 1 would block a cluster of C dqlite
    /// servers that promotes it.
    fn is_harmless_at(&self, end: LogEnd, leader: ServerId) -> bool {
        let own_id = self.options.id;
        let Some((position, configuration)) = self.configurations.at(end.index) else { return false };
        let is_committed = position <= self.commit_index;
        let is_of_two = |configuration: &Configuration| {
            configuration.voters().all(|voter| voter.id == own_id || voter.id == leader)
        };
        let older = self.configurations.at(Index(position.0.saturating_sub(1)));
        let older_is_of_two = older.is_some_and(|(_, configuration)| is_of_two(configuration));
        let of_two = is_of_two(configuration) && (is_committed || older_is_of_two);
        of_two || end.of_c_leader && is_committed && !configuration.is_voter(own_id)
    }

    /// Returns the highest index up to `index` that this server may acknowledge. With amnesia the result is
    /// at most the commit index, so that the acknowledgement commits nothing.
    pub(super) fn acknowledgeable(&self, index: Index) -> Index {
        if self.amnesia.is_none() || self.has(RaftDefect::AmnesiacCounts) {
            index
        } else {
            index.min(self.commit_index)
        }
    }

    // ---- bootstrap nodes ----

    /// Checks that an AppendEntries comes from the same history as the log of this server, which is in doubt
    /// only for a bootstrap node with amnesia. Returns `true` if the message may be handled as usual.
    /// Otherwise this function has rejected the message or has reported the differing histories.
    pub(super) fn is_of_our_history(
        &mut self,
        from: &PeerIdentity,
        message: &AppendEntries,
        out: &mut Outputs,
    ) -> bool {
        match self.compare_histories(message) {
            HistoryComparison::Same => true,
            HistoryComparison::From(index) => {
                self.refuse_append(from, message.prev_index, index, message.stamp, out);
                self.make_c_leader_resend(from, message, out);
                false
            }
            HistoryComparison::Differs(index) => {
                self.report_foreign_history(from, index, out);
                false
            }
        }
    }

    fn compare_histories(&mut self, message: &AppendEntries) -> HistoryComparison {
        let last_index = self.log.last_index();
        let Some(Amnesia { proven: Some(proven), .. }) = &mut self.amnesia else {
            return HistoryComparison::Same;
        };
        if message.prev_index > *proven {
            return HistoryComparison::From(*proven);
        }
        for (index, theirs) in (message.prev_index.0 + 1..=last_index.0).map(Index).zip(&message.entries) {
            let same = |ours: &Entry| ours.kind == theirs.kind && ours.payload == theirs.payload;
            if self.log.get(index).is_none_or(|ours| ours.term != theirs.term || !same(ours)) {
                return HistoryComparison::Differs(index);
            }
            *proven = index.max(*proven);
        }
        if *proven == last_index
            && let Some(amnesia) = &mut self.amnesia
        {
            amnesia.proven = None;
        }
        HistoryComparison::Same
    }

    /// Whether a snapshot that ends at `index` may be handled as usual. If the log of a bootstrap node has
    /// not been compared with the leader's log, the log must end before `index`, so that the snapshot
    /// replaces all of it. Otherwise this function reports differing histories.
    pub(super) fn may_take_snapshot(
        &mut self,
        leader: &PeerIdentity,
        index: Index,
        out: &mut Outputs,
    ) -> bool {
        let proven = self.amnesia.as_ref().is_none_or(|amnesia| amnesia.proven.is_none());
        if !proven && index <= self.log.last_index() {
            self.report_foreign_history(leader, index, out);
            return false;
        }
        true
    }

    /// Records that the leader's snapshot, which ends at `index`, has replaced the log. No comparison of
    /// histories is needed afterwards, and the amnesia may end.
    pub(super) fn history_replaced(&mut self, index: Index, out: &mut Outputs) {
        if let Some(amnesia) = &mut self.amnesia {
            amnesia.proven = None;
        }
        self.end_amnesia_if_safe(index, out);
    }

    // ---- leading ----

    /// Replies to a server with amnesia that asks where the leader's log ends, and appends a barrier. The
    /// commit of that barrier ends the amnesia of that server.
    pub(super) fn send_log_end(
        &mut self,
        to: &PeerIdentity,
        request: &RequestVote,
        nonce: Nonce,
        out: &mut Outputs,
    ) {
        let now = self.now;
        let pause_ms = self.options.heartbeat_timeout_ms;
        if request.term != self.term.next() || self.accepting_leader().is_none() {
            return;
        }
        let StateData::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(&to.id) else { return };
        // Each reply appends an entry. So that requests cannot fill the log, a server gets at most one reply
        // in a heartbeat interval.
        if progress.log_end_sent_at.is_some_and(|before| now.0 < before.0 + pause_ms) {
            return;
        }
        progress.log_end_sent_at = Some(now);
        let answer = RequestVoteResult { log_end: Some((nonce, self.log.last_index())), ..self.notice() };
        self.send(to.id, &to.address, Message::RequestVoteResult(answer), None, out);
        self.append_barrier(out);
    }

    /// Notifies a follower that it has lost acknowledged entries, and repeats the notice in each heartbeat
    /// interval until the follower's replies show amnesia. The notices also end if the follower has come back
    /// with C dqlite, which does not understand them. The leader then counts that follower again, because
    /// there may be no quorum without it.
    pub(super) fn notify_log_lost(&mut self, to: &PeerIdentity, out: &mut Outputs) {
        let now = self.now;
        let pause_ms = self.options.heartbeat_timeout_ms;
        let StateData::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(&to.id) else { return };
        if progress.has_amnesia || progress.lacks_stamps {
            progress.loss_notice_due = None;
        }
        if progress.loss_notice_due.is_none_or(|due| now < due) {
            return;
        }
        progress.loss_notice_due = Some(Time(now.0 + pause_ms));
        let notice = RequestVoteResult { log_lost: true, ..self.notice() };
        self.send(to.id, &to.address, Message::RequestVoteResult(notice), None, out);
    }

    fn notice(&self) -> RequestVoteResult {
        RequestVoteResult {
            term: self.term,
            granted: false,
            pre_vote: Some(true),
            supports_lease: true,
            log_lost: false,
            log_end: None,
        }
    }
}

/// Whether the data directory contained neither a snapshot nor log entries. A stored term or vote is ignored,
/// because it may be all that is left of a voter whose segments were deleted.
pub(super) fn has_no_log(start: &Start) -> bool {
    start.snapshot.is_none() && start.log.is_empty()
}
