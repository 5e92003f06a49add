//! The model for stateright: three servers, their network and their clocks, in one [`Scenario`].
//!
//! In each state, any message in flight may arrive, a slow disk may finish a write, and any event of the
//! scenario that has not happened yet may happen. Unless the scenario reorders them, the earlier messages of
//! a connection are lost when a later one arrives. No message has to arrive, and no timer has to fire on
//! time. So the search covers all losses, delays, partitions and pauses.

use crate::history::{History, Violation, check_majority};
use crate::raft::{RaftDefect, RollCallObstacle, Time};
use crate::scenarios::Scenario;
use crate::server::{Event, IDS, Id, Server, Settings};
use crate::tables::{Number, Stimulus, Tables};
use stateright::{Model, Property};
use std::sync::{Mutex, MutexGuard};

pub const SAFE: &str = "no promise is broken";
pub const GOAL: &str = "the goal of the scenario is reached";
/// A slow clock loses one millisecond in so many. The others are then faster by an eighth, as leases allow.
const DRIFT_PERIOD_MS: u64 = 9;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Flight {
    from: Id,
    to: Id,
    message: Number,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    servers: [Number; 3],
    /// Messages in flight, by connection and then by age.
    network: Vec<Flight>,
    now_ms: u64,
    /// One bit for each event of the scenario that has happened.
    happened: u16,
    /// One bit for each server that a recovery has left out.
    left_out: u8,
    pub history: History,
    pub violation: Option<Violation>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// The message at this place of the network arrives.
    Deliver(usize),
    Sync(Id),
    /// The event at this place of the scenario happens.
    Happen(usize),
}

pub struct Cluster {
    scenario: &'static Scenario,
    settings: Settings,
    tables: Mutex<Tables>,
}

impl State {
    fn server(&self, id: Id) -> Number {
        self.servers[usize::from(id) - 1]
    }

    fn takes_part(&self, id: Id) -> bool {
        self.left_out & 1 << id == 0
    }
}

impl Cluster {
    pub fn new(scenario: &'static Scenario, defect: Option<RaftDefect>) -> Cluster {
        Cluster { scenario, settings: Settings { defect, ..scenario.settings }, tables: Mutex::default() }
    }

    pub fn tables(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock().expect("panics of the core are caught")
    }

    /// Returns what the clock of a server shows.
    fn clock(&self, id: Id, now_ms: u64) -> Time {
        let is_slow = self.scenario.slow_clock == Some(id);
        Time(if is_slow { now_ms - now_ms / DRIFT_PERIOD_MS } else { now_ms })
    }

    fn step(&self, tables: &mut Tables, state: &mut State, id: Id, stimulus: Stimulus) {
        let place = tables.step(state.server(id), self.clock(id, state.now_ms), stimulus, self.settings);
        let outcome = &tables.outcomes[place];
        state.servers[usize::from(id) - 1] = outcome.server;
        for &(to, message) in &outcome.sent {
            if state.takes_part(to) {
                let place = state.network.partition_point(|other| (other.from, other.to) <= (id, to));
                state.network.insert(place, Flight { from: id, to, message });
            }
        }
        let known = tables.server(outcome.server);
        let commits_more = known.commit_index > state.history.committed.len();
        let mut checked = state.history.note(id, known, outcome, state.now_ms);
        if commits_more {
            checked = checked.and(check_majority(known, state.servers.map(|number| tables.server(number))));
        }
        for id in IDS.into_iter().filter(|id| state.takes_part(*id)) {
            let known = tables.server(state.server(id));
            checked = checked.and(state.history.check(known, self.clock(id, state.now_ms)));
        }
        state.violation = state.violation.or(checked.err());
        // A leader takes a refusal for a lost log only if its stamp is newer than the last acknowledgement,
        // and repeats its message until then. That would never end if the clocks stood still.
        state.now_ms += u64::from(outcome.has_repeated);
    }

    /// Lets a message arrive. Returns whether its receiver has changed or sent anything.
    fn deliver(&self, tables: &mut Tables, state: &mut State, place: usize) -> bool {
        let Flight { from, to, message } = state.network[place];
        let oldest = state.network.partition_point(|other| (other.from, other.to) < (from, to));
        let first = if self.scenario.reordered == Some((from, to)) { place } else { oldest };
        state.network.drain(first..=place);
        let before = (state.servers, state.network.len());
        self.step(tables, state, to, Stimulus::Receive { from, message });
        before != (state.servers, state.network.len()) || state.violation.is_some()
    }

    fn happen(&self, tables: &mut Tables, state: &mut State, id: Id, event: Event) {
        match event {
            Event::Timer => {
                let deadline = tables.server(state.server(id)).server.core.deadline().unwrap_or_default();
                while self.clock(id, state.now_ms) < deadline {
                    state.now_ms += deadline.0 - self.clock(id, state.now_ms).0;
                }
            }
            Event::Pause(duration_ms) => state.now_ms += duration_ms,
            Event::Read => state.history.begin_read(),
            Event::Restart | Event::Move | Event::Wipe | Event::LoseEnd | Event::LoseLog => {
                state.history.end_process(id);
            }
            Event::Force(voters) => return self.recover(tables, state, voters),
            _ => {}
        }
        self.step(tables, state, id, Stimulus::Event(event));
        if matches!(event, Event::LoseEnd | Event::LoseLog) {
            // A commit is promised as long as any server has it or, with our own defaults, has recorded it.
            let committed = &mut state.history.committed;
            let kept = |number: Number| {
                committed
                    .iter()
                    .zip(&tables.server(number).log)
                    .take_while(|((entry, _), own)| entry == *own)
                    .count()
            };
            let recorded = |number: Number| match tables.server(number).server.disk.lost_commit {
                Some((index, _)) if !self.settings.gives_up_commits => index.0 as usize,
                _ => 0,
            };
            let promised = state.servers.map(|number| kept(number).max(recorded(number)));
            committed.truncate(promised.into_iter().max().unwrap_or(0));
        }
    }

    /// Stops all servers, and starts those of a forced configuration. The new id of the cluster keeps the
    /// others away. Unless a majority survives, only the commits in the log of the first one are promised.
    fn recover(&self, tables: &mut Tables, state: &mut State, voters: &'static [Id]) {
        state.network.clear();
        state.left_out = IDS.iter().filter(|id| !voters.contains(id)).map(|id| 1 << id).sum();
        if let [survivor] = voters {
            let log = &tables.server(state.server(*survivor)).log;
            let committed = &mut state.history.committed;
            let kept = committed.iter().zip(log).take_while(|((entry, _), own)| entry == *own).count();
            committed.truncate(kept);
        }
        for id in voters {
            self.step(tables, state, *id, Stimulus::Event(Event::Force(voters)));
        }
    }

    /// Lets all writes finish and all messages arrive, except those from and to the server `cut_off`.
    fn settle(&self, tables: &mut Tables, state: &mut State, cut_off: Option<Id>) {
        while state.violation.is_none() {
            state.network.retain(|flight| ![Some(flight.from), Some(flight.to)].contains(&cut_off));
            match IDS.into_iter().find(|id| tables.server(state.server(*id)).server.is_writing()) {
                Some(id) => self.step(tables, state, id, Stimulus::Sync),
                None if state.network.is_empty() => return,
                None => _ = self.deliver(tables, state, 0),
            }
        }
    }

    /// Returns an action in words.
    pub fn describe(&self, state: &State, action: Action) -> String {
        match action {
            Action::Deliver(place) => {
                let Flight { from, to, message } = state.network[place];
                format!("server {to} gets from {from}: {:?}", self.tables().messages[message as usize])
            }
            Action::Sync(id) => format!("server {id} finishes a write"),
            Action::Happen(place) => {
                let (id, event) = self.scenario.events[place];
                format!("server {id}: {event:?}")
            }
        }
    }

    /// Whether all events have happened, and a server of the scenario's choice leads and has committed its
    /// whole log, while no server has amnesia. In a scenario that waits, that server must say why instead.
    fn is_goal(&self, state: &State) -> bool {
        let tables = self.tables();
        let last = tables.server(state.server(self.scenario.last_leader));
        let is_over = state.happened.count_ones() as usize == self.scenario.events.len();
        if self.scenario.waits {
            let obstacle = last.server.core.roll_call_obstacle();
            return is_over && matches!(obstacle, Some(RollCallObstacle::CommitMissing(..)));
        }
        is_over
            && last.leads.is_some_and(|term| state.history.leaders.last().is_some_and(|it| it.0 == term))
            && last.commit_index == last.log.len()
            && state.servers.iter().all(|number| !tables.server(*number).server.core.has_amnesia())
    }
}

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let tables = &mut *self.tables();
        let mut state = State {
            servers: IDS.map(|id| tables.add_server(Server::bootstrapped(id, self.settings))),
            network: Vec::new(),
            now_ms: 0,
            happened: 0,
            left_out: 0,
            history: History::default(),
            violation: None,
        };
        for &(id, event, cut_off) in self.scenario.prologue {
            self.happen(tables, &mut state, id, event);
            self.settle(tables, &mut state, cut_off);
        }
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.violation.is_some() {
            return;
        }
        let tables = self.tables();
        let server = |id: Id| &tables.server(state.server(id)).server;
        actions.extend((0..state.network.len()).map(Action::Deliver));
        let writing = IDS.into_iter().filter(|id| state.takes_part(*id) && server(*id).is_writing());
        actions.extend(writing.map(Action::Sync));
        let events = self.scenario.events;
        let is_open = |place: usize| state.happened & 1 << place == 0;
        for (place, &(id, event)) in events.iter().enumerate() {
            // Equal events happen in their order, since any other order would give the same.
            let is_next = is_open(place) && !(0..place).any(|it| is_open(it) && events[it] == (id, event));
            if is_next && state.takes_part(id) && server(id).allows(event) {
                actions.push(Action::Happen(place));
            }
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let tables = &mut *self.tables();
        let mut state = before.clone();
        match action {
            Action::Deliver(place) => {
                // Whatever can follow a message without an effect can also happen while it stays in flight.
                if !self.deliver(tables, &mut state, place) {
                    return None;
                }
            }
            Action::Sync(id) => self.step(tables, &mut state, id, Stimulus::Sync),
            Action::Happen(place) => {
                let (id, event) = self.scenario.events[place];
                state.happened |= 1 << place;
                self.happen(tables, &mut state, id, event);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Cluster>> {
        vec![
            Property::always(SAFE, |_, state: &State| state.violation.is_none()),
            Property::sometimes(GOAL, Cluster::is_goal),
        ]
    }
}
