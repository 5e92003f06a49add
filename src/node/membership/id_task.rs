//! Task that gets the id of the cluster for its node, by the rules of [`super::agreement`], and stores it. It
//! runs on the client runtime, and asks nobody once all servers are known to have the id.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::agreement::{Agreement, IdStep};
use super::probe::{Answer, probe_all};
use crate::cluster_id::record::IdRecord;
use crate::node::shared::Shared;
use crate::store::{ID_FILE, IdFile, draw_cluster_id};

/// Backoff between rounds that change nothing. A server of C never gets the id.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Shortest backoff beside servers that know no ids, which make the rounds go on. A change of the leader may
/// mean that one of them stops, and a process with go-dqlite panics if it gets a connection then.
const MIXED_BACKOFF_MIN: Duration = Duration::from_secs(1);
/// Time limit for confirming the leadership.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

/// Task that keeps the id of the cluster.
pub struct IdTask {
    /// Parts of the node.
    pub shared: Shared,
    /// File of the record.
    pub file: IdFile,
    /// Time within which damage to the file is found; zero turns that off.
    pub scrub_period: Duration,
}

/// Memory of the task between its rounds.
struct Memory {
    /// Whether this node has started or stored something since another one has answered. The next ones that
    /// it asks then ask back.
    has_news: bool,
    /// Whether another server may know more.
    is_prompted: bool,
    /// Whether the last round has met a server that knows no ids.
    is_mixed: bool,
}

impl IdTask {
    /// Runs until the node stops.
    pub async fn run(self) {
        // Both write the file, so they take turns.
        let writing = Mutex::new(());
        tokio::join!(self.agree(&writing), self.scrub(&writing));
    }

    /// Writes the file again whenever it has lost the record.
    async fn scrub(&self, writing: &Mutex<()>) {
        while !self.scrub_period.is_zero() {
            sleep(self.scrub_period / 2).await;
            let _turn = writing.lock().await;
            let Some(record) = self.shared.membership.record() else { continue };
            let file = self.file.clone();
            let mend = move || file.differs_from(&record) && file.write(&record).is_ok();
            if tokio::task::spawn_blocking(mend).await.unwrap_or(false) {
                self.shared.records.note_damage(format!("{ID_FILE} is missing or has changed"), true);
            }
        }
    }

    async fn agree(&self, writing: &Mutex<()>) {
        let mut changes = self.shared.membership.changes();
        let mut memory = Memory { has_news: true, is_prompted: false, is_mixed: false };
        let mut backoff = BACKOFF_MIN;
        let mut has_warned = false;
        loop {
            let turn = writing.lock().await;
            let outcome = self.round(&mut memory).await;
            drop(turn);
            match &outcome {
                Ok(Progress::Stored) => {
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
                    () = sleep(backoff), if outcome != Ok(Progress::Idle) => {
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
                // Anybody can prompt.
                sleep(BACKOFF_MIN).await;
            }
        }
    }

    /// Asks the others if that is needed, and stores the result.
    async fn round(&self, memory: &mut Memory) -> Result<Progress, String> {
        let node = self.shared.identity();
        let leader = self.shared.membership.known_leader();
        let decisions = self.shared.membership.admissions.decisions().clone();
        let origin = self.shared.membership.view.borrow().origin;
        let agreement = Agreement { node: &node, leader: leader.as_ref(), decisions: &decisions, origin };
        let is_needed = std::mem::take(&mut memory.is_prompted) || !agreement.is_complete();
        if !is_needed || !node.is_cleared {
            return Ok(Progress::Idle);
        }
        let addresses = agreement.addresses().into_iter().collect();
        let answers = probe_all(&self.shared.connect, addresses, memory.has_news.then_some(&node.own)).await;
        memory.has_news &= answers.values().all(|answer| answer.node().is_none());
        // A server with an earlier id asks nobody by itself.
        memory.has_news |= answers.values().filter_map(Answer::node).any(|other| node.supersedes(other));
        memory.is_mixed = answers.values().any(|answer| match answer {
            Answer::Node(node) => !node.knows_ids,
            answer => matches!(answer, Answer::Anonymous(_)),
        });
        let fresh = draw_cluster_id().map_err(|error| format!("getrandom: {error}"))?;
        match agreement.decide(&answers, fresh) {
            IdStep::Store(record) => self.store(record, node.record.as_ref()).await,
            IdStep::Settle(record) if self.leads_in(record.term).await => {
                self.store(record, node.record.as_ref()).await
            }
            IdStep::Keep if agreement.is_complete() => Ok(Progress::Idle),
            IdStep::Keep | IdStep::Settle(_) => Ok(Progress::Waiting),
        }
    }

    /// Whether this node has led in `term` at some moment since the call.
    async fn leads_in(&self, term: u64) -> bool {
        let confirmed = timeout(CONFIRM_TIMEOUT, self.shared.resources.confirm_read()).await;
        matches!(confirmed, Ok(Ok(()))) && self.shared.membership.leading_term.load(Ordering::SeqCst) == term
    }

    /// Publishes a record when it is durable.
    async fn store(&self, record: IdRecord, old: Option<&IdRecord>) -> Result<Progress, String> {
        let file = self.file.clone();
        let writing = tokio::task::spawn_blocking(move || file.write(&record).map(|()| record));
        let record = writing.await.map_err(|error| error.to_string())??;
        let id = record.lineage.id;
        if record.is_settled && IdRecord::settled(old).is_none_or(|old| old.lineage.id != id) {
            self.shared.records.journal.info(format!("the cluster has the id {id}"));
        }
        self.shared.membership.set_record(Some(record));
        Ok(Progress::Stored)
    }
}

/// Result of a round.
#[derive(Debug, PartialEq, Eq)]
enum Progress {
    /// No round is needed until something changes.
    Idle,
    /// Other servers must do something first.
    Waiting,
    /// The record has changed.
    Stored,
}
