//! Clients that read the copy of any server, in every third seed. `LocalCopy`, the publisher and the
//! connections are those of a node; the questions to the leader travel over the simulated network.
//!
//! A read must show a committed state, with everything that any server had applied when the read began, or
//! its maximum staleness earlier, and with everything that its client has seen on other servers.

use super::reference::{NAMES, Observation};
use super::tasks::Sim;
use super::{World, trace};
use crate::settings::node_of;
use bytes::Bytes;
use dqlite::internals::db::{ClientState, DatabaseConnection, ReadIndexRequest, RequestFailure, Resources};
use dqlite::internals::node::follower_reads::Publisher;
use dqlite::internals::node::raft_thread::applier::Applier;
use dqlite::internals::node::replica::{Replica, ReplicaEvent};
use dqlite::internals::raft::{Index, Term, Time};
use dqlite::internals::wire::changes::Position;
use dqlite::internals::wire::failure;
use dqlite::internals::wire::reads::{ANY_AGE, Freshness, ReadIndex};
use dqlite::internals::wire::tuple::WireParams;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::oneshot;

/// Maximum staleness of the readers of each server, in milliseconds.
const AGES_MS: [u64; 4] = [0, 10, 40, ANY_AGE];

/// State of the readers of a world.
#[derive(Default)]
pub struct FollowerReads {
    pub is_on: bool,
    /// Simulated time in milliseconds.
    clock_ms: Arc<AtomicU64>,
    publishers: BTreeMap<usize, Publisher>,
    /// Position that each server has on its disk.
    stored: BTreeMap<usize, (Index, Term)>,
    /// Highest index that any server has applied, by the time from which this holds.
    applied: BTreeMap<u64, Index>,
    /// Highest index that the client of the readers of any age has been told, and the rows that it has seen.
    seen: Rc<Cell<(u64, i64)>>,
}

impl FollowerReads {
    pub fn new(seed: u64) -> FollowerReads {
        FollowerReads { is_on: seed % 3 == 1, ..FollowerReads::default() }
    }

    pub fn set_time(&self, now_us: u64) {
        self.clock_ms.store(now_us / 1000, Ordering::Relaxed);
    }
}

impl World {
    /// Starts the readers of a server whose replica has started.
    pub(super) fn start_follower_reads(
        &mut self,
        node: usize,
        resources: &Resources,
        replica: &Replica<Applier>,
    ) {
        if !self.followers.is_on {
            return;
        }
        let clock_ms = self.followers.clock_ms.clone();
        resources.copy.set_clock(move || clock_ms.load(Ordering::Relaxed));
        let mut publisher = Publisher::new(resources.copy.clone());
        publisher.start(replica, self.followers.stored.get(&node).copied());
        self.followers.publishers.insert(node, publisher);
        let sim = self.sim();
        let seen = self.followers.seen.clone();
        self.spawn_on(node, |resources| ask(sim.clone(), node, resources));
        for max_age_ms in AGES_MS {
            let seen = if max_age_ms == ANY_AGE { seen.clone() } else { Rc::default() };
            self.spawn_on(node, |resources| read(sim.clone(), node, resources, max_age_ms, seen));
        }
    }

    /// Publishes the position of a server after an event, like the Raft thread.
    pub(super) fn publish_applied(&mut self, node: usize, replica: &Replica<Applier>) {
        let FollowerReads { publishers, stored, applied, .. } = &mut self.followers;
        let Some(publisher) = publishers.get_mut(&node) else { return };
        publisher.publish(replica);
        stored.extend(
            publisher.take_to_store(replica, Time(self.now / 1000)).map(|at| (node, (at.index, at.term))),
        );
        if applied.last_key_value().is_none_or(|(_, highest)| *highest < replica.applied()) {
            applied.insert(self.now, replica.applied());
        }
    }

    fn announce(&mut self, node: usize, at: Position) {
        self.handle(node, ReplicaEvent::Committed { index: Index(at.index), term: Term(at.term) });
    }

    /// Returns the time that a message of a reader takes; `None` if it is lost.
    fn way_us(&mut self, sim: &Sim, from: usize, to: usize) -> Option<u64> {
        let stall_us = if sim.permille(30) { sim.between((0, 100_000)) } else { 0 };
        (self.blocked[from][to] <= self.now).then(|| sim.between(self.settings.delay_us) + stall_us)
    }

    fn check_copy(&mut self, node: usize, (begin_us, max_age_ms): (u64, u64), floor: i64, seen: Observation) {
        trace!(self, "a reader of server {} with the age {max_age_ms} ms sees {} rows", node + 1, seen.rows);
        let then_us = begin_us.saturating_sub(max_age_ms.saturating_mul(1000));
        let index = self.followers.applied.range(..then_us).next_back().map_or(Index(0), |(_, index)| *index);
        let rows = self.reference.at(index, 0).seen.map_or(0, |then| then.rows);
        let verdict = match () {
            () if !self.reference.has(0, &seen) => Err("which was never committed".to_owned()),
            () if seen.rows < rows => {
                Err(format!("and index {index} had {rows} rows {max_age_ms} ms before"))
            }
            () if seen.rows < floor => Err(format!("and its client had seen {floor} rows")),
            () => Ok(()),
        };
        self.judge(verdict.map_err(|why| format!("the copy of server {} shows {seen:?}, {why}", node + 1)));
        self.count(match max_age_ms {
            _ if self.leaders().contains(&node) => "read of the copy of a leader",
            0 => "linearizable read on a follower",
            ANY_AGE if self.leaders().is_empty() => "read of any age without a leader",
            _ => "read of an age on a follower",
        });
    }
}

/// Sends the questions of a server, like the task of a node.
async fn ask(sim: Sim, node: usize, resources: Arc<Resources>) {
    let copy = &resources.copy;
    let unanswered = Rc::new(());
    loop {
        copy.due().await;
        while !copy.may_ask(Rc::strong_count(&unanswered) - 1) {
            sim.sleep(500).await;
        }
        if let Some(recovered) = copy.recovered() {
            sim.with(move |world| world.announce(node, recovered)).await;
        }
        let question = copy.ask();
        let place = unanswered.clone();
        let carrier = sim.clone();
        sim.tell(move |world| world.spawn_on(node, |own| carry(carrier, node, own, question, place)));
    }
}

/// Carries a question to the server that this one takes for the leader, and the answer back.
async fn carry(sim: Sim, node: usize, resources: Arc<Resources>, question: ReadIndexRequest, _place: Rc<()>) {
    let status = move |world: &mut World| {
        let leader =
            world.servers[node].running.as_ref().and_then(|own| own.replica().core().status().leader);
        (leader.map(node_of), world.settings.election_ms * 3000)
    };
    let (leader, timeout_us) = sim.with(status).await;
    let travel = async |from, to| {
        let dice = sim.clone();
        let way_us =
            if from == to { 0 } else { sim.with(move |world| world.way_us(&dice, from, to)).await? };
        sim.sleep(way_us).await;
        Some(())
    };
    let asking = async {
        let leader = leader?;
        let (reply, answer) = oneshot::channel::<Option<ReadIndex>>();
        travel(node, leader).await?;
        let answering = |theirs: Arc<Resources>| async move {
            let _ = reply.send(theirs.read_index().await.ok());
        };
        sim.tell(move |world| world.spawn_on(leader, answering));
        let answer = answer.await.ok()?;
        travel(leader, node).await.and(answer)
    };
    match sim.within(timeout_us, asking).await.flatten() {
        Some(answer) if resources.copy.answered(question, answer) => {
            sim.tell(move |world| world.announce(node, answer.position));
        }
        Some(_) => {}
        None => resources.copy.refuse(failure::COPY_UNCONFIRMED),
    }
}

/// Reads the first database again and again. `seen` is what the client knows.
async fn read(sim: Sim, node: usize, resources: Arc<Resources>, max_age_ms: u64, seen: Rc<Cell<(u64, i64)>>) {
    let name = Bytes::from_static(NAMES[0].as_bytes());
    let mut open = None;
    loop {
        sim.sleep(sim.between((200, 20_000))).await;
        let (index, floor) = seen.get();
        let begin_us = sim.now();
        let freshness = Freshness { max_age_ms, seen: index };
        let reading = async {
            if open.is_none() {
                resources.reach_database(&name, freshness).await?;
                let watch = Arc::new(|| ClientState::Waiting);
                open = Some(DatabaseConnection::open_local(&resources, &name, watch, freshness)?);
            }
            look(open.as_mut().expect("it was opened"), freshness).await
        };
        match reading.await {
            Ok((Ok(state), index)) => {
                seen.set((seen.get().0.max(index), seen.get().1.max(state.rows)));
                sim.tell(move |world| world.check_copy(node, (begin_us, max_age_ms), floor, state));
            }
            Err(RequestFailure { code: failure::CODE_NOT_LEADER | failure::CODE_NOT_FOUND, .. }) => {
                sim.tell(|world| world.count("read of a copy refused"));
            }
            other => sim.tell(move |world| world.fail(format!("the copy of server {}: {other:?}", node + 1))),
        }
    }
}

/// Executes a query like the gateway. Returns the state, and the index that the client is told.
async fn look(
    connection: &mut DatabaseConnection,
    freshness: Freshness,
) -> Result<(Result<Observation, String>, u64), RequestFailure> {
    connection.set_freshness(freshness);
    let mut query = connection.query_sql(Observation::sql(), WireParams::none()).await?;
    let state = Observation::step(&mut query.statement);
    connection.end_query(query).await?;
    Ok((state, connection.seen().index))
}
