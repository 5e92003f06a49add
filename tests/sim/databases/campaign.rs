//! Runs of many seeds, and the planted defects that they must find.

use super::{Summary, World};
use crate::campaign::{self, Simulator, Variables};
use crate::{Defect, coverage, number};
#[cfg(feature = "planted-bugs")]
use dqlite::internals::{node::replica, pages::core::ClientDefect, raft::RaftDefect, vfs};

impl Simulator for World {
    type Summary = Summary;
    const NAME: &str = "sim-databases";
    const VARIABLES: Variables =
        Variables { seed: "SIM_DB_SEED", first: "SEED", runs: "SIM_DB_RUNS", length: "SIM_DB_TENTHS" };
    const TEST: &str = "databases::campaign::no_seed_breaks_a_promise_of_the_databases";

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
fn no_seed_breaks_a_promise_of_the_databases() {
    let tenths = number(World::VARIABLES.length, 10);
    let Some((runs, total)) = campaign::run_seeds::<World>(4, tenths) else { return };
    coverage::assert_reached(coverage::DATABASES, runs, tenths * 100, &total.counts);
}

/// Defects that show only with page clients, and whether they need the read leases of a quiet world. Only the
/// seeds of such worlds are tried.
#[cfg(feature = "planted-bugs")]
const NEED_PAGE_CLIENTS: [(Defect, bool); 15] = [
    (Defect::Databases(vfs::DatabaseDefect::CommitIgnoresVersion), false),
    (Defect::Databases(vfs::DatabaseDefect::CommitIgnoresRetry), false),
    (Defect::Client(ClientDefect::CacheKeepsChangedPage), false),
    (Defect::Databases(vfs::DatabaseDefect::ImagesAreSpeculative), false),
    (Defect::Databases(vfs::DatabaseDefect::CommitIgnoresHolders), true),
    (Defect::Databases(vfs::DatabaseDefect::LeaseBeforeOutcome), true),
    (Defect::Databases(vfs::DatabaseDefect::IdleLockOutlivesLeader), true),
    (Defect::Databases(vfs::DatabaseDefect::LeaseOutlivesSocket), true),
    (Defect::Databases(vfs::DatabaseDefect::LaggingServerSendsPages), false),
    (Defect::Client(ClientDefect::LeaseCountsFromAnswer), true),
    (Defect::Client(ClientDefect::LeaseOutlivesReturn), true),
    (Defect::Core(RaftDefect::TransferIgnoresReadLeases), true),
    (Defect::Core(RaftDefect::ChangeIgnoresReadLeases), true),
    (Defect::Core(RaftDefect::VoteIgnoresReadLeases), true),
    (Defect::Core(RaftDefect::StartIgnoresReadLeases), true),
];

/// Defects that show only in worlds that stage transactions.
#[cfg(feature = "planted-bugs")]
const NEED_STAGING: [Defect; 2] = [
    Defect::Databases(vfs::DatabaseDefect::FailoverAppliesPieces),
    Defect::Databases(vfs::DatabaseDefect::PiecesSurviveRollback),
];

/// Returns the distance between the seeds in which a defect is looked for.
#[cfg(feature = "planted-bugs")]
fn seed_distance(defect: Defect) -> u64 {
    if NEED_STAGING.contains(&defect) {
        return super::settings::STAGING_EVERY;
    }
    let needs = NEED_PAGE_CLIENTS.iter().find(|(other, _)| *other == defect);
    needs.map_or(1, |(_, is_quiet)| super::settings::PAGE_CLIENTS_EVERY * (1 + u64::from(*is_quiet)))
}

/// `SIM_DB_BUG=AnswerAtAppend` selects a defect. Together with `SIM_DB_SEED=7`, it traces that seed.
#[cfg(feature = "planted-bugs")]
#[test]
fn every_planted_bug_of_the_databases_is_found() {
    /// Largest number of seeds until a defect is found.
    const SEEDS: u64 = 60;
    let is_selected = std::env::var_os("SIM_DB_BUG").is_some();
    let defects = vfs::DatabaseDefect::ALL.iter().map(|defect| Defect::Databases(*defect));
    let around = replica::ReplicaDefect::ALL.iter().map(|defect| Defect::Replica(*defect));
    let around = around.filter(|defect| is_selected || crate::planted::NEED_DATABASES.contains(defect));
    let defects = defects
        .chain(around)
        .filter(|defect| seed_distance(*defect) == 1)
        .chain(NEED_PAGE_CLIENTS.map(|(defect, _)| defect))
        .chain(NEED_STAGING)
        .map(|defect| (defect, seed_distance(defect)));
    let seeds = number("SIM_DB_BUG_SEEDS", SEEDS);
    campaign::find_defects::<World>(
        defects.collect(),
        "SIM_DB_BUG",
        seeds,
        number(World::VARIABLES.length, 10),
    );
}
