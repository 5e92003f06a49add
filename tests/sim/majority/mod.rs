//! Simulator of clusters in which a majority loses log entries, so that roll calls decide what survives.
//!
//! The main simulator lets only a minority lose data, because its checker demands that no commit is ever
//! lost. This simulator has the weaker promises of a roll call, which `oracle` states. Its servers run the
//! Raft core alone. Meanwhile an administrator changes their roles, the network is partitioned, and any
//! number of servers lose the ends of their logs, their whole logs, or their votes. Others are moved to new
//! disks. With an odd seed the servers have the defaults of the C API, and otherwise our own.
//!
//! `SIM_MAJORITY_RUNS=1000` runs that many seeds, beginning with `SEED`. `SIM_MAJORITY_SEED=7`
//! traces one seed, and `SIM_MAJORITY_SECONDS` sets how long faults occur in each run.

mod faults;
mod oracle;
mod server;
mod world;

use crate::campaign::{self, Simulator, Variables};
use crate::{Defect, number};
use world::{MajoritySummary, MajorityWorld};

const SECONDS: u64 = 8;
/// Number of runs from which each of the [`EXPECTED`] events must have occurred.
const RUNS_FOR_COVERAGE: u64 = 2000;
/// Events without which the seeds would prove little.
const EXPECTED: [&str; 8] = [
    "verdict",
    "commits lost",
    "change of voters lost",
    "waits for a silent server",
    "waits because a non-voter is ahead",
    "waits because of a later configuration",
    "waits because a commit is missing",
    "waits because logs differ",
];

impl Simulator for MajorityWorld {
    type Summary = MajoritySummary;
    const NAME: &str = "sim-majority";
    const VARIABLES: Variables = Variables {
        seed: "SIM_MAJORITY_SEED",
        first: "SEED",
        runs: "SIM_MAJORITY_RUNS",
        length: "SIM_MAJORITY_SECONDS",
    };
    const TEST: &str = "majority::no_seed_breaks_a_promise_of_the_roll_call";

    fn create(seed: u64, length: u64, defect: Option<Defect>, traced: bool) -> MajorityWorld {
        MajorityWorld::new(seed, length, defect, traced)
    }

    fn simulate(&mut self) -> Result<MajoritySummary, String> {
        self.run()
    }

    fn take_trace(&mut self) -> Option<Vec<String>> {
        self.trace.take()
    }

    fn add(total: &mut MajoritySummary, run: &MajoritySummary) -> (u64, u64) {
        total.simulated_ms += run.simulated_ms;
        total.hash ^= run.hash;
        for (what, count) in &run.counts {
            *total.counts.entry(what).or_default() += count;
        }
        (total.simulated_ms * 1000, total.hash)
    }
}

#[test]
fn no_seed_breaks_a_promise_of_the_roll_call() {
    let seconds = number(MajorityWorld::VARIABLES.length, SECONDS);
    let Some((runs, total)) = campaign::run_seeds::<MajorityWorld>(30, seconds) else { return };
    let expected = if runs >= RUNS_FOR_COVERAGE { &EXPECTED[..] } else { &EXPECTED[..1] };
    for what in expected {
        assert!(total.counts.contains_key(what), "no run has reached {what:?}");
    }
}

/// Defects that have an effect only if a majority loses data.
#[cfg(feature = "planted-bugs")]
pub const DEFECTS: [dqlite::internals::raft::RaftDefect; 11] = {
    use dqlite::internals::raft::RaftDefect::*;
    [
        RollCallSkipsStandbys,
        RollCallSkipsFormerVoters,
        RollCallIgnoresLongerLog,
        RollCallIgnoresLaterConfiguration,
        RollCallIgnoresForks,
        RollCallIgnoresLostCommits,
        RollCallIgnoresTermOfLostCommit,
        ElectionEndsAmnesia,
        VerdictAllowsAnyCandidate,
        VerdictKeepsTerm,
        VerdictWithoutAlarm,
    ]
};

#[cfg(feature = "planted-bugs")]
#[test]
fn every_planted_bug_of_the_roll_call_is_found() {
    let defects = DEFECTS.iter().map(|defect| (Defect::Core(*defect), 1)).collect();
    let seeds = number("SIM_BUG_SEEDS", 50_000);
    campaign::find_defects::<MajorityWorld>(defects, "SIM_BUG", seeds, SECONDS);
}
