//! Clients that lose the answers to their writes and ask for the outcome, some at once and some much later.
//! The node does not notice that such a client is gone, and its request may arrive long after the question.
//!
//! The answer says whether the value was written, which the end of the run compares with the databases.

use super::reference::NAMES;
use super::tasks::Sim;
use super::{World, WriteOutcome, trace};
use bytes::Bytes;
use dqlite::internals::db::{ClientState, DatabaseConnection, RequestFailure, WatchedClient};
use dqlite::internals::wire::outcome::{OutcomeRequest, OutcomeResponse, Receipt};
use dqlite::internals::wire::rights::Rights;
use dqlite::internals::wire::tuple::WireParams;
use std::sync::Arc;
use tokio::sync::{Notify, oneshot};

const DATABASE: usize = 0;
/// Shortest and longest time between two writes, and before a question is retried.
const PAUSE_US: (u64, u64) = (100, 40_000);
/// Shortest and longest time until a session notices that it must end.
const NOTICE_US: (u64, u64) = (0, 3000);

#[derive(Default)]
struct Socket {
    dismissal: Notify,
}

impl WatchedClient for Socket {
    fn client_state(&self) -> ClientState {
        // The time between two checks is real, so an interruption would not follow from the seed.
        ClientState::Waiting
    }

    fn has_input(&self) -> bool {
        false
    }

    fn dismiss(&self) {
        self.dismissal.notify_one();
    }
}

/// Sends writes that get no answer, until the faults end.
pub(super) async fn write_in_vain(sim: Sim) {
    while !sim.with(|world| world.recovering).await {
        sim.tell(|world| _ = world.send_write());
        sim.sleep(sim.between(PAUSE_US)).await;
    }
}

/// Asks one leader after the other for the outcome of a write.
async fn ask(sim: Sim, value: u64, ticket: OutcomeRequest, after_us: u64) {
    sim.sleep(after_us).await;
    loop {
        let (answer, answered) = oneshot::channel();
        sim.tell(move |world| world.send_question(ticket, answer));
        match answered.await {
            Ok(Ok(outcome)) => return sim.tell(move |world| world.learn(value, outcome)),
            _ => sim.sleep(sim.between(PAUSE_US)).await,
        }
    }
}

impl World {
    /// Returns a server that regards itself as the leader and is not paused.
    fn answering_leader(&self) -> Option<usize> {
        let leaders = self.leaders();
        let last = leaders.len().checked_sub(1)? as u64;
        Some(leaders[self.sim().between((0, last)) as usize])
            .filter(|node| self.servers[*node].paused_until <= self.now)
    }

    fn send_write(&mut self) -> Option<()> {
        let node = self.answering_leader()?;
        let sim = self.sim();
        let resources = self.servers[node].running.as_ref()?.resources.clone();
        let socket = Arc::new(Socket::default());
        let value = self.number();
        let mut period = resources.leadership.period();
        let name = Bytes::from_static(NAMES[DATABASE].as_bytes());
        let mut connection = DatabaseConnection::open(&resources, &name, socket.clone()).ok()?;
        let ticket =
            connection.track_commits(value << 32, &Rights::ADMIN).expect("a leader gives ids").ticket(1);
        trace!(self, "value {value} is sent to server {}, and gets no answer", node + 1);
        self.write_outcomes[DATABASE].insert(value, WriteOutcome::Unknown);

        let long_us = 4000 * self.settings.election_ms;
        let short_or_long = |short_us| sim.between((0, if sim.permille(300) { long_us } else { short_us }));
        let way_us = short_or_long(2000);
        for after_us in [short_or_long(10_000), sim.between((0, 2 * long_us))] {
            self.spawn(ask(sim.clone(), value, ticket, after_us));
        }
        self.spawn_on(node, |_| async move {
            let end = async {
                tokio::select! {
                    biased;
                    () = socket.dismissal.notified() => {}
                    _ = period.changed() => {}
                }
                sim.sleep(sim.between(NOTICE_US)).await;
            };
            let request = async {
                sim.sleep(way_us).await;
                connection.count_request();
                let sql = format!("INSERT INTO log VALUES ({value}, 1, 2, NULL)");
                connection.exec_sql(sql.into(), WireParams::none()).await
            };
            tokio::select! {
                biased;
                () = end => {}
                _ = request => {}
            }
        });
        Some(())
    }

    fn send_question(
        &mut self,
        ticket: OutcomeRequest,
        answer: oneshot::Sender<Result<OutcomeResponse, RequestFailure>>,
    ) {
        if let Some(node) = self.answering_leader() {
            self.spawn_on(node, |resources| async move {
                let _ = answer.send(resources.outcome(ticket, &Rights::ADMIN).await);
            });
        }
    }

    fn learn(&mut self, value: u64, outcome: OutcomeResponse) {
        trace!(self, "the outcome of value {value} is {outcome:?}");
        let (write_outcome, what) = match outcome {
            OutcomeResponse::Forgotten => return self.count("outcome: forgotten"),
            OutcomeResponse::NotCommitted => (WriteOutcome::Refused, "outcome: not committed"),
            OutcomeResponse::Committed(receipt) => {
                let rows =
                    self.reference.column(DATABASE, &format!("SELECT rowid FROM log WHERE value = {value}"));
                let counters = receipt.counters();
                if rows != [counters.last_insert_id]
                    || (counters.rows_affected, receipt.code()) != (1, Receipt::DONE)
                {
                    self.fail(format!("value {value} is in the rows {rows:?}, and has {receipt:?}"));
                }
                (WriteOutcome::Acknowledged, "outcome: committed")
            }
        };
        self.count(what);
        let before = self.write_outcomes[DATABASE].insert(value, write_outcome);
        if before != Some(WriteOutcome::Unknown) && before != Some(write_outcome) {
            self.fail(format!("the outcome of value {value} was {before:?}, and is {write_outcome:?}"));
        }
    }
}
