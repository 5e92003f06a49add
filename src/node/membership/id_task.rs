//! Obtains the *[cluster id]*, the random number that identifies a cluster, and keeps it in the node's data
//! directory.
//!
//! Servers and clients use the cluster id to refuse peers from other clusters, so all servers of a cluster
//! need the same id. The id is not in the Raft log. The servers agree on it with a separate protocol, whose
//! rules are the pure functions in [`super::agreement`]. The background task in this module does the I/O for
//! that protocol, by repeating these steps:
//!
//! 1. Ask other servers which id they have stored. A leader asks all other servers, because an earlier leader
//!    may already have chosen an id. A follower asks only its leader.
//! 2. Pass the replies to `agreement`, which decides which id this node should store.
//! 3. Write that id to the file `cluster-id`, and sync the file.
//! 4. Only then make the id visible to the rest of the node.
//!
//! While the replies bring nothing new, the task repeats the steps with exponential backoff. It stops asking
//! when every server is known to have the id.
//!
//! The task also does the I/O for [`super::rejoin`], which replaces the id of a server that a forced recovery
//! has left out.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::agreement::{Agreement, IdStep};
use super::probe::{ProbeResult, probe_all};
use super::rejoin;
use crate::cluster_id::record::IdRecord;
use crate::node::shared::NodeHandles;
use crate::store::{ID_FILE, IdFile, draw_cluster_id};

/// Initial backoff between rounds that change nothing. It grows up to `BACKOFF_MAX`, because a server that
/// runs C dqlite never gets the id, so that the rounds may go on forever.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Initial backoff if some server runs C dqlite, which has no cluster id and so keeps the rounds going.
///
/// A change of the leader triggers a round, but may mean that such a server is shutting down. A process that
/// uses go-dqlite panics if it gets a connection at that moment, so the round is delayed.
const MIXED_BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Timeout for confirming that this node still leads.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

/// Background task that obtains and stores the cluster id.
///
/// One poll of the other servers, with the resulting write, is called a *round*. After the rounds have
/// stopped, they resume when another server reports that it has started or has stored a new record. The task
/// also rewrites the file `cluster-id` if the file is lost or damaged while the node runs.
pub struct IdTask {
    /// Handles to the rest of the node.
    pub shared: NodeHandles,
    /// The file `cluster-id` in the data directory.
    pub file: IdFile,
    /// Time within which damage to the file is found. Zero disables that check.
    pub scrub_period: Duration,
}

/// State that the task keeps between rounds.
struct IdTaskState {
    /// Whether this node has started, or has stored a new record, since another node last replied to it. Its
    /// next requests then name this node, which prompts the recipients to poll in turn.
    has_news: bool,
    /// Whether the next round must poll even if this node's record is complete, because another server may
    /// know more.
    is_prompted: bool,
    /// Whether the last round has met a server that runs C dqlite.
    is_mixed: bool,
}

impl IdTask {
    /// Runs until the node stops.
    pub async fn run(self) {
        // The first two loops write the file, so a mutex serialises them.
        let writing = Mutex::new(());
        tokio::join!(
            self.agree(&writing),
            self.scrub(&writing),
            rejoin::invite_spares(self.shared.for_task())
        );
    }

    /// Checks the file twice per scrub period, and rewrites it if it does not contain the current record.
    async fn scrub(&self, writing: &Mutex<()>) {
        while !self.scrub_period.is_zero() {
            sleep(self.scrub_period / 2).await;
            let _turn = writing.lock().await;
            let Some(record) = self.shared.membership.record() else { continue };
            let file = self.file.clone();
            let repair = move || file.differs_from(&record) && file.write(&record).is_ok();
            if tokio::task::spawn_blocking(repair).await.unwrap_or(false) {
                self.shared.records.note_damage(format!("{ID_FILE} is missing or has changed"), true);
            }
        }
    }

    /// Runs rounds forever. The next round starts at once after a new record was stored, and otherwise after
    /// a prompt, a membership change or the backoff.
    async fn agree(&self, writing: &Mutex<()>) {
        let mut changes = self.shared.membership.changes();
        let mut memory = IdTaskState { has_news: true, is_prompted: false, is_mixed: false };
        let mut backoff = BACKOFF_MIN;
        let mut has_warned = false;
        loop {
            let turn = writing.lock().await;
            let outcome = self.round(&mut memory).await;
            drop(turn);
            match &outcome {
                Ok(IdRoundOutcome::Stored) => {
                    memory.has_news = true;
                    memory.is_prompted = true;
                    backoff = BACKOFF_MIN;
                    continue;
                }
                Err(error) if !std::mem::replace(&mut has_warned, true) => {
                    self.shared
                        .records
                        .journal
                        .warn(format!("the id of the cluster is not stored yet: {error}"));
                }
                _ => {}
            }
            let shortest = if memory.is_mixed { MIXED_BACKOFF_MIN } else { BACKOFF_MIN };
            let is_due = async {
                tokio::select! {
                    () = changes.next() => backoff = shortest,
                    () = sleep(backoff), if outcome != Ok(IdRoundOutcome::Idle) => {
                        backoff = (backoff * 2).clamp(shortest, BACKOFF_MAX);
                    }
                }
                sleep(shortest).await;
            };
            tokio::select! {
                biased;
                () = self.shared.membership.id_news.notified() => memory.is_prompted = true,
                () = is_due => {}
            }
            if memory.is_prompted {
                // Anybody who can connect can prompt a round, so limit the rate.
                sleep(BACKOFF_MIN).await;
            }
        }
    }

    /// Polls the other servers if that is needed, and stores the record that the rules choose.
    async fn round(&self, memory: &mut IdTaskState) -> Result<IdRoundOutcome, String> {
        rejoin::rejoin_if_added(&self.shared).await;
        let node = self.shared.identity();
        let leader = self.shared.membership.known_leader();
        let decisions = self.shared.membership.admissions.decisions().clone();
        let origin = self.shared.membership.view.borrow().origin;
        let agreement = Agreement { node: &node, leader: leader.as_ref(), decisions: &decisions, origin };
        let is_needed = std::mem::take(&mut memory.is_prompted) || !agreement.is_complete();
        if !is_needed || !node.is_cleared {
            return Ok(IdRoundOutcome::Idle);
        }
        let addresses = agreement.addresses().into_iter().collect();
        let answers = probe_all(&self.shared.connect, addresses, memory.has_news.then_some(&node.own)).await;
        memory.has_news &= answers.values().all(|answer| answer.node().is_none());
        // A server with an outdated id considers its record complete, and does not poll unless it is
        // prompted.
        memory.has_news |= answers.values().filter_map(ProbeResult::node).any(|other| node.supersedes(other));
        memory.is_mixed = answers.values().any(|answer| matches!(answer, ProbeResult::Anonymous(_)));
        let fresh = draw_cluster_id().map_err(|error| format!("getrandom: {error}"))?;
        match agreement.decide(&answers, fresh) {
            IdStep::Store(record) => self.store(record, node.record.as_ref()).await,
            IdStep::Settle(record) if self.leads_in(record.term).await => {
                self.store(record, node.record.as_ref()).await
            }
            IdStep::Keep if agreement.is_complete() => Ok(IdRoundOutcome::Idle),
            IdStep::Keep | IdStep::Settle(_) => Ok(IdRoundOutcome::Waiting),
        }
    }

    /// Whether this node was the leader of `term` at some moment after this call began.
    async fn leads_in(&self, term: u64) -> bool {
        let confirmed = timeout(CONFIRM_TIMEOUT, self.shared.resources.confirm_read()).await;
        matches!(confirmed, Ok(Ok(()))) && self.shared.membership.leading_term.load(Ordering::SeqCst) == term
    }

    /// Writes `record` durably, and only then publishes it. `old` is the previous record.
    async fn store(&self, record: IdRecord, old: Option<&IdRecord>) -> Result<IdRoundOutcome, String> {
        let file = self.file.clone();
        let writing = tokio::task::spawn_blocking(move || file.write(&record).map(|()| record));
        let record = writing.await.map_err(|error| error.to_string())??;
        let id = record.lineage.id;
        if record.is_settled && IdRecord::settled(old).is_none_or(|old| old.lineage.id != id) {
            self.shared.records.journal.info(format!("the cluster has the id {id}"));
        }
        self.shared.membership.set_record(Some(record));
        Ok(IdRoundOutcome::Stored)
    }
}

/// Result of a round.
#[derive(Debug, PartialEq, Eq)]
enum IdRoundOutcome {
    /// No round is needed until something changes.
    Idle,
    /// The node waits for other servers, so the round must be repeated after the backoff.
    Waiting,
    /// A new record was stored.
    Stored,
}
