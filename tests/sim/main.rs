//! Deterministic simulator of the Raft core: several servers with model disks, clocks and a model network,
//! with faults of all kinds. The seed determines the whole run. Each run is made twice and compared.
//!
//! * `SIM_SEED=7` runs one seed and writes its trace, one event per line, to `target/tmp/sim-7.txt`.
//! * `SIM_RUNS=1000` runs that many seeds, beginning with `SEED`, on `SIM_THREADS` threads.
//! * `SIM_SECONDS=60` sets how long faults occur in each run, in simulated time.
//! * `SIM_ONCE=1` runs each seed only once, and `SIM_TWICE=5` all but the first five.
//! * `SIM_CONDITIONS_RUNS=1000` runs that many seeds of `world::conditions`, beginning with `SEED`. A
//!   single seed prints its trace.
//!
//! `make check ALL=1` and `make campaign NAME=sim` build an optimised simulator, with the settings in
//! `optimised.toml`. A seed gives the same run there if both builds have the feature `planted-bugs`, or
//! neither has it: with this feature, some servers vote like C servers.

#![allow(clippy::incompatible_msrv, reason = "tests have the Rust of the workspace")]
// An unexpected state must end the test.
#![allow(clippy::unwrap_used)]

mod campaign;
mod check;
mod clusters;
mod coverage;
mod databases;
mod describe;
mod disk;
mod history;
mod majority;
#[cfg(feature = "planted-bugs")]
mod planted;
mod random;
mod settings;
mod world;

use campaign::{Simulator, Variables};
use dqlite::internals::{node::replica, pages, raft, vfs};
use world::{Summary, World};

/// Known defect that is planted in every server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "planted-bugs"), allow(dead_code))]
pub(crate) enum Defect {
    Core(raft::RaftDefect),
    Replica(replica::ReplicaDefect),
    Databases(vfs::DatabaseDefect),
    Client(pages::core::ClientDefect),
}

#[cfg(feature = "planted-bugs")]
impl Defect {
    fn name(self) -> String {
        match self {
            Defect::Core(defect) => format!("{defect:?}"),
            Defect::Replica(defect) => format!("{defect:?}"),
            Defect::Databases(defect) => format!("{defect:?}"),
            Defect::Client(defect) => format!("{defect:?}"),
        }
    }
}

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

impl Simulator for World {
    type Summary = Summary;
    const NAME: &str = "sim";
    const VARIABLES: Variables =
        Variables { seed: "SIM_SEED", first: "SEED", runs: "SIM_RUNS", length: "SIM_SECONDS" };
    const TEST: &str = "no_seed_breaks_a_promise";

    fn create(seed: u64, length: u64, defect: Option<Defect>, traced: bool) -> World {
        World::new(seed, length, defect, traced)
    }

    fn simulate(&mut self) -> Result<Summary, String> {
        self.run()
    }

    fn take_trace(&mut self) -> Option<Vec<String>> {
        self.trace.take()
    }

    fn add(total: &mut Summary, run: &Summary) -> (u64, u64) {
        total.add(run);
        (total.simulated_us, total.hash)
    }
}

#[test]
fn no_seed_breaks_a_promise() {
    let seconds = number(World::VARIABLES.length, 10);
    let Some((runs, total)) = campaign::run_seeds::<World>(20, seconds) else { return };
    // Only builds with this feature have C servers.
    if cfg!(feature = "planted-bugs") {
        coverage::assert_reached(coverage::CORE, runs, seconds * 1000, &total.counts);
    }
}
