//! Planted defects: the simulator must find each of them, which proves that it checks the right things.
//!
//! Run with `cargo test --config tests/sim/optimised.toml --features planted-bugs --test sim`.
//! `SIM_BUG=VoteTwice,HalfIsQuorum` selects defects, `SIM_BUG_SEEDS=1000` sets the number of seeds, and
//! `SIM_BUG=VoteTwice SIM_SEED=7` traces one seed.

use crate::campaign::find_defects;
use crate::world::World;
use crate::{Defect, number};
use dqlite::internals::{node::replica, raft};

/// Largest number of seeds until a defect is found. Most need fewer than 50, and the slowest one 636.
const SEEDS: u64 = 2000;

/// Defects that have an effect only with databases: see `databases/campaign.rs`.
pub const NEED_DATABASES: [Defect; 1] = [Defect::Replica(replica::ReplicaDefect::SpaceStaysLow)];

#[test]
fn every_planted_bug_is_found() {
    let core = raft::RaftDefect::ALL.iter().filter(|defect| !crate::majority::DEFECTS.contains(defect));
    let core = core.map(|defect| Defect::Core(*defect));
    let around = replica::ReplicaDefect::ALL.iter().map(|defect| Defect::Replica(*defect));
    let defects = core.chain(around.filter(|defect| !NEED_DATABASES.contains(defect)));
    let defects = defects.map(|defect| (defect, 1)).collect();
    find_defects::<World>(defects, "SIM_BUG", number("SIM_BUG_SEEDS", SEEDS), number("SIM_SECONDS", 20));
}
