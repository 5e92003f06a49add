//! Simulator of clusters on one network. Its nodes have the Raft core and the rules of `node::membership`
//! that ship; it models what waits in a real node: disks, connections and the rounds of questions.
//!
//! All clusters have the server ids 1, 2 and 3 and begin in the same term, and each start has another
//! latency setting. A former cluster runs first, at the addresses of a later one. Two clusters then get their
//! ids while their nodes crash and go back to C dqlite. Afterwards addresses are reused and swapped, and
//! volumes are lost, copied and brought from the former cluster.
//!
//! `SIM_CLUSTERS_RUNS=1000` runs that many seeds, beginning with `SEED`.

mod faults;
mod node;
mod rounds;
mod world;

use dqlite::internals::node::membership::planted::IdentityDefect;

use crate::number;
use world::World;

/// Largest number of seeds until a defect is found.
const SEEDS_FOR_DEFECT: u64 = 40;

#[test]
fn nothing_reaches_another_cluster_and_no_cluster_gets_two_ids() {
    let first = number("SEED", 1);
    let mut refusals = 0;
    for seed in first..first + number("SIM_CLUSTERS_RUNS", 8) {
        let mut world = World::new(seed, None);
        assert_eq!(world.run(), Ok(()), "seed {seed}");
        refusals += world.refusals;
    }
    assert!(refusals > 0, "the clusters have never met");
}

#[test]
fn planted_defects_of_the_id_are_found() {
    for (defect, expected) in [
        (IdentityDefect::NoCheckWithoutLeader, "reads a message of cluster"),
        (IdentityDefect::IdDrawnTwice, "has two ids"),
    ] {
        let found = (1..=SEEDS_FOR_DEFECT).find_map(|seed| World::new(seed, Some(defect)).run().err());
        assert!(found.as_ref().is_some_and(|why| why.contains(expected)), "{defect:?}: {found:?}");
    }
}
