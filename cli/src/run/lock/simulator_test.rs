//! Simulator of contenders for one lock, with the real rules and the real SQL.
//!
//! One SQLite database stands for the cluster, which `tests/sim` shows to be linearizable. Requests are late,
//! lost, refused, or take effect after their sender has given up. Processes freeze and die, clocks differ,
//! and so do timeouts. Programs send commits, also after their time, which the cluster admits and evicts as
//! in `src/db/fencing.rs`. `LOCK_SIM_RUNS` is the number of seeds, and `LOCK_SIM_FIRST` the first one.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use dqlite::Value;
use dqlite::tooling::lock_database::{IS_FENCED, SCHEMA};
use rusqlite::{Connection, OptionalExtension, params_from_iter, types};

use super::rules::{Contender, LockChange, LockRow, LockStep, MARGIN, Time};
use super::statements::{ContenderIdentity, READ};
use crate::cluster::locks::Instance;
use crate::error::render;

const RUN_LENGTH: Duration = Duration::from_secs(300);
const WATCH_MAX: Duration = Duration::from_millis(500);

/// Mistakes in the use of the rules, which the simulator must find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Defect {
    CountsFromAnswer,
    IgnoresWarning,
    UsesOwnTimeout,
    TakesAnyVersion,
    ChecksNoToken,
    AwaitsNoCommit,
    NotesBeforeEnd,
}

#[derive(Clone, Copy)]
enum Event {
    /// The process sends a change, or a read.
    Send(Option<LockChange>),
    /// The cluster executes a request. Only one that the process still waits for is answered.
    Execute {
        change: Option<LockChange>,
        sent: Time,
        is_awaited: bool,
    },
    Row {
        holder: Option<LockRow>,
        sent: Time,
    },
    Changed {
        change: LockChange,
        sent: Time,
    },
    /// A commit of its program reaches the leader.
    Admit,
    /// The leader publishes that commit.
    Publish,
}

struct Process {
    identity: ContenderIdentity,
    rules: Contender,
    /// Speed of its clock.
    rate: f64,
    /// Whether the network treats it badly at times.
    has_network_faults: bool,
    cut_until: Duration,
    /// Whether its program has ended, or will never start.
    has_ended: bool,
    /// Whether it has left a note of that.
    has_note: bool,
    /// Time at which its last admitted commit is published.
    commits_until: Duration,
}

struct World {
    random: u64,
    now: Duration,
    database: Connection,
    events: BTreeMap<(Duration, u64), (usize, Event)>,
    processes: Vec<Process>,
    defect: Option<Defect>,
    full_until: Duration,
    /// Latest time by which a successor must have started, in a world without faults of the network.
    successor_due: Option<Duration>,
    is_calm: bool,
    faults: u64,
    /// Process whose program has started last.
    started: Option<usize>,
}

impl World {
    fn below(&mut self, limit: u64) -> u64 {
        self.random = self.random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (self.random >> 33) % limit
    }

    fn up_to(&mut self, limit: Duration) -> Duration {
        limit * self.below(1000) as u32 / 1000
    }

    fn happens(&mut self, one_in: u64) -> bool {
        let happens = self.below(one_in) == 0;
        self.faults += u64::from(happens);
        happens
    }

    fn after(&mut self, delay: Duration, id: usize, event: Event) {
        let order = self.below(1 << 30);
        self.events.insert((self.now + delay, order), (id, event));
    }

    fn start_process(&mut self) {
        let id = self.processes.len();
        let timeout = Duration::from_secs([2, 10, 10, 30][self.below(4) as usize]);
        let token = id as i64;
        let process = Process {
            identity: ContenderIdentity { token, timeout, instance: Instance::default() },
            rules: Contender::new(token, timeout),
            rate: [0.9951, 1.0, 1.0049][self.below(3) as usize],
            has_network_faults: !self.is_calm && self.below(4) > 0,
            cut_until: Duration::ZERO,
            has_ended: false,
            has_note: false,
            commits_until: Duration::ZERO,
        };
        self.processes.push(process);
        self.after(Duration::ZERO, id, Event::Send(None));
    }

    /// Returns the time of a message or of a pause of the process, which its rules cannot tell apart.
    fn delay(&mut self, id: usize) -> Duration {
        let is_long = self.processes[id].has_network_faults && self.happens(25);
        self.up_to(if is_long { self.processes[id].identity.timeout } else { Duration::from_millis(20) })
    }

    /// Returns the true time at which the guard of a process kills its program.
    fn deadline(&self, id: usize) -> Option<Duration> {
        Some(self.processes[id].rules.deadline()?.div_f64(self.processes[id].rate))
    }

    fn read(&self) -> Option<LockRow> {
        let holder = |row: &rusqlite::Row| {
            let timeout = Duration::from_millis(row.get::<_, u32>("timeout_ms")?.into());
            let token: i64 = row.get(0)?;
            let process = &self.processes[token as usize];
            let has_ended = process.has_note || self.defect == Some(Defect::NotesBeforeEnd);
            Ok(LockRow { token, version: row.get(1)?, is_warned: row.get(2)?, has_ended, timeout })
        };
        self.database.query_row(READ, [], holder).optional().unwrap()
    }

    fn write(&self, id: usize, mut change: LockChange) -> bool {
        if self.defect == Some(Defect::TakesAnyVersion) && matches!(change, LockChange::Take(_)) {
            change = LockChange::Take(self.read().map(|holder| holder.version));
        }
        let (sql, values) = self.processes[id].identity.change(change);
        let values = values.into_iter().map(|value| match value {
            Value::Integer(number) => types::Value::Integer(number),
            Value::Text(text) => types::Value::Text(text),
            _ => types::Value::Null,
        });
        self.now >= self.full_until && self.database.execute(&sql, params_from_iter(values)).unwrap() == 1
    }

    fn is_fenced(&self, id: usize) -> bool {
        let mut query = self.database.prepare(IS_FENCED).unwrap();
        self.defect != Some(Defect::ChecksNoToken) && query.exists([id as i64]).unwrap()
    }

    fn admit(&mut self, id: usize) {
        if self.is_fenced(id) || self.is_calm {
            return;
        }
        let limit = Duration::from_millis(if self.happens(10) { 3000 } else { 20 });
        let delay = if self.processes[id].has_network_faults { self.up_to(limit) } else { Duration::ZERO };
        let until = &mut self.processes[id].commits_until;
        *until = (self.now + delay).max(*until);
        self.after(delay, id, Event::Publish);
    }

    /// Returns how long the answer to a read waits for the commits of former holders.
    fn eviction(&self) -> Duration {
        let left = |id: usize| self.processes[id].commits_until.saturating_sub(self.now);
        let waits = |id: &usize| self.defect != Some(Defect::AwaitsNoCommit) && !left(*id).is_zero();
        let evicted = (0..self.processes.len()).filter(waits).filter(|id| self.is_fenced(*id));
        evicted.map(left).max().unwrap_or_default()
    }

    fn end_process(&mut self, id: usize, is_orderly: bool) {
        let process = &mut self.processes[id];
        process.has_ended = true;
        let limit = if is_orderly { Duration::ZERO } else { process.identity.timeout + MARGIN };
        if self.read().is_some_and(|holder| holder.token == id as i64) {
            self.successor_due = Some(self.now + limit + Duration::from_secs(1));
        }
        if is_orderly {
            let process = &mut self.processes[id];
            process.rules = Contender::new(process.identity.token, process.identity.timeout);
            process.has_note = true;
            let delay = self.delay(id);
            let change = Some(LockChange::Release(id as i64));
            // Otherwise no leader answers, and only the note tells.
            if self.below(2) == 0 {
                self.after(delay, id, Event::Execute { change, sent: Time::ZERO, is_awaited: false });
            }
        }
        self.start_process();
    }

    fn send(&mut self, id: usize, change: Option<LockChange>, sent: Time) {
        let timeout = self.processes[id].identity.timeout;
        if change == Some(LockChange::Renew) && self.deadline(id).is_some() {
            // A mount repeats it, a socket delays it, or a frozen program sends it when it wakes up.
            let limit = if self.happens(5) { timeout * 9 } else { timeout / 10 };
            let delay = self.up_to(limit);
            self.after(delay, id, Event::Admit);
        }
        if change.is_none() && self.happens(300) {
            let is_orderly = self.below(2) == 0;
            return self.end_process(id, is_orderly);
        }
        if self.processes[id].has_network_faults && self.happens(100) {
            self.processes[id].cut_until = self.now + self.up_to(timeout * 2);
        }
        if !self.is_calm && self.happens(500) {
            self.full_until = self.now + self.up_to(timeout * 3);
        }
        let is_awaited = self.now >= self.processes[id].cut_until;
        if is_awaited || self.happens(4) {
            let delay = if is_awaited { self.delay(id) } else { self.up_to(timeout * 3) };
            self.after(delay, id, Event::Execute { change, sent, is_awaited });
        }
        if !is_awaited {
            self.after(timeout / 4, id, Event::Send(None));
        }
    }

    fn execute(&mut self, id: usize, change: Option<LockChange>, sent: Time, is_awaited: bool) {
        let mut delay = self.delay(id);
        let answer = match change {
            None => {
                delay += self.eviction();
                Event::Row { holder: self.read(), sent }
            }
            Some(change) if self.write(id, change) => Event::Changed { change, sent },
            Some(_) => {
                delay += Duration::from_millis(100);
                Event::Send(None)
            }
        };
        if is_awaited {
            self.after(delay, id, answer);
        }
    }

    fn take_row(&mut self, id: usize, mut holder: Option<LockRow>, sent: Time, clock: Time) {
        let process = &mut self.processes[id];
        match (&mut holder, self.defect) {
            (Some(own), Some(Defect::IgnoresWarning)) if own.token == id as i64 => own.is_warned = false,
            (Some(other), Some(Defect::UsesOwnTimeout)) => other.timeout = process.identity.timeout,
            _ => {}
        }
        match process.rules.after_read(holder, sent, clock) {
            LockStep::Write(change) => self.after(Duration::ZERO, id, Event::Send(Some(change))),
            LockStep::Wait(limit) => {
                self.after(limit.min(WATCH_MAX) + Duration::from_millis(1), id, Event::Send(None))
            }
            LockStep::GiveUp => self.end_process(id, false),
        }
    }

    fn step(&mut self, id: usize, event: Event) -> Result<()> {
        let clock = self.now.mul_f64(self.processes[id].rate);
        let counted = |sent| if self.defect == Some(Defect::CountsFromAnswer) { clock } else { sent };
        let had_started = self.deadline(id).is_some();
        match event {
            Event::Admit => self.admit(id),
            Event::Publish => {
                let holder = self.read().map(|holder| holder.token as usize);
                if self.started != Some(id) && holder != Some(id) {
                    bail!("a commit of {id} is stored under its successor");
                }
            }
            Event::Execute { change, sent, is_awaited } => self.execute(id, change, sent, is_awaited),
            _ if self.processes[id].has_ended => {}
            _ if self.deadline(id).is_some_and(|deadline| deadline <= self.now) => {
                if !self.processes[id].has_network_faults {
                    bail!("{id} has lost the lock, although it reaches the leader");
                }
                self.end_process(id, false);
            }
            Event::Send(change) => self.send(id, change, clock),
            Event::Row { holder, sent } => self.take_row(id, holder, counted(sent), clock),
            Event::Changed { change, sent } => {
                let sent = counted(sent);
                self.processes[id].rules.after_change(change, sent);
                self.after(Duration::ZERO, id, Event::Send(None));
            }
        }
        if !had_started && self.deadline(id).is_some_and(|deadline| self.now < deadline) {
            self.started = Some(id);
        }
        self.check()
    }

    /// Demands that a program may run only after the margin of all others, and that a successor is punctual.
    fn check(&mut self) -> Result<()> {
        let lasts =
            |id: &usize, extra| self.deadline(*id).is_some_and(|deadline| self.now < deadline + extra);
        let all = 0..self.processes.len();
        let running: Vec<_> = all.clone().filter(|id| lasts(id, Duration::ZERO)).collect();
        let dying: Vec<_> = all.filter(|id| lasts(id, MARGIN.mul_f64(0.99))).collect();
        if !running.is_empty() && dying.len() > 1 {
            bail!("{dying:?} may run at once");
        }
        if running.iter().any(|id| !self.processes[*id].has_ended) {
            self.successor_due = None;
        }
        match self.successor_due {
            Some(due) if self.is_calm && self.now > due => Err(anyhow!("no successor at {due:?}")),
            _ => Ok(()),
        }
    }
}

/// Simulates three contenders, and returns the number of faults.
fn simulate(seed: u64, defect: Option<Defect>) -> Result<u64> {
    let database = Connection::open_in_memory().unwrap();
    SCHEMA.iter().for_each(|sql| database.execute_batch(sql).unwrap());
    let mut world = World {
        random: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15),
        now: Duration::ZERO,
        database,
        events: BTreeMap::new(),
        processes: Vec::new(),
        defect,
        full_until: Duration::ZERO,
        successor_due: None,
        is_calm: seed.is_multiple_of(4),
        faults: 0,
        started: None,
    };
    (0..3).for_each(|_| world.start_process());
    while let Some(((time, _), (id, event))) = world.events.pop_first()
        && time < RUN_LENGTH
    {
        world.now = time;
        world.step(id, event).with_context(|| format!("LOCK_SIM_FIRST={seed}, at {time:?}"))?;
    }
    Ok(world.faults)
}

#[test]
fn no_seed_lets_two_programs_run_or_a_former_one_commit_or_moves_a_lock_that_is_renewed() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().unwrap());
    let first = setting("LOCK_SIM_FIRST", 0);
    let runs = setting("LOCK_SIM_RUNS", 40);
    let faults: u64 = (first..first + runs).map(|seed| simulate(seed, None).unwrap()).sum();
    println!("{runs} runs, {faults} faults, {} simulated hours", runs * RUN_LENGTH.as_secs() / 3600);
}

#[test]
fn every_planted_defect_lets_two_programs_run() {
    use Defect::*;
    for defect in [CountsFromAnswer, IgnoresWarning, UsesOwnTimeout, TakesAnyVersion, NotesBeforeEnd] {
        let is_overlap =
            |seed| simulate(seed, Some(defect)).is_err_and(|problem| render(&problem).contains("at once"));
        assert!((0..200).any(is_overlap), "{defect:?}");
    }
}

#[test]
fn each_half_of_fencing_is_needed() {
    for defect in [Defect::ChecksNoToken, Defect::AwaitsNoCommit] {
        let is_late =
            |seed| simulate(seed, Some(defect)).is_err_and(|problem| render(&problem).contains("is stored"));
        assert!((0..200).any(is_late), "{defect:?}");
    }
}

#[test]
fn a_token_of_another_cluster_is_fenced_only_once_the_history_is_full() {
    let lock = Connection::open_in_memory().unwrap();
    SCHEMA.iter().for_each(|sql| lock.execute_batch(sql).unwrap());
    let fenced =
        |tokens: [i64; 3]| tokens.map(|token| lock.prepare(IS_FENCED).unwrap().exists([token]).unwrap());
    let take = |token: i64| lock.execute("REPLACE INTO holder (one, token) VALUES (1, ?)", [token]).unwrap();
    assert_eq!([take(1), take(2)], [1, 1]);
    assert_eq!(fenced([1, 2, -1]), [true, false, false]);
    (3..5000).for_each(|token| _ = take(token));
    assert_eq!(fenced([4998, 4999, -1]), [true, false, true]);
}
