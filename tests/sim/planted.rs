//! Planted defects: the simulator must find each of them, which proves that it checks the right things.
//!
//! Run with `cargo test --config tests/sim/optimised.toml --features planted-bugs --test sim`.
//! `SIM_BUG=VoteTwice,HalfIsQuorum` selects defects, `SIM_BUG_SEEDS=1000` sets the number of seeds, and
//! `SIM_BUG=VoteTwice SIM_SEED=7` traces one seed.

use crate::world::{Summary, World};
use crate::{Defect, in_parallel, number, run, write_trace};
use dqlite::internals::{node::replica, raft};
use std::sync::Mutex;

/// Largest number of seeds until a defect is found. Most need fewer than 50, and the slowest one 471.
const SEEDS: u64 = 2000;

/// Returns the first seed up to `seeds` that fails with the defect, and the failure.
fn find(defect: Defect, seeds: u64, seconds: u64) -> Option<(u64, String)> {
    (1..=seeds).find_map(|seed| {
        let result: Result<Summary, String> = run(&mut World::new(seed, seconds, Some(defect), false));
        result.err().map(|why| (seed, why.lines().next().unwrap_or_default().chars().take(120).collect()))
    })
}

/// Defects that have an effect only with databases: see `databases/campaign.rs`.
pub const NEED_DATABASES: [Defect; 1] = [Defect::Replica(replica::ReplicaDefect::SpaceStaysLow)];

/// Returns all defects that this simulator must find.
fn defects() -> Vec<Defect> {
    let core = raft::RaftDefect::ALL.iter().map(|defect| Defect::Core(*defect));
    let around = replica::ReplicaDefect::ALL.iter().map(|defect| Defect::Replica(*defect));
    core.chain(around.filter(|defect| !NEED_DATABASES.contains(defect))).collect()
}

#[test]
fn every_planted_bug_is_found() {
    let seconds = number("SIM_SECONDS", 20);
    let seeds = number("SIM_BUG_SEEDS", SEEDS);
    let only = std::env::var("SIM_BUG").ok();
    let is_wanted =
        |defect: &Defect| only.as_ref().is_none_or(|only| only.split(',').any(|o| o == defect.name()));
    let defects: Vec<Defect> = defects().into_iter().filter(is_wanted).collect();
    if let ([defect], Some(_)) = (&defects[..], std::env::var_os("SIM_SEED")) {
        println!("{}", write_trace(number("SIM_SEED", 0), seconds, Some(*defect)));
        return;
    }
    std::panic::set_hook(Box::new(|_| {}));
    let missed = Mutex::new(Vec::new());
    in_parallel(0..defects.len() as u64, |n| {
        let defect = defects[n as usize];
        match find(defect, seeds, seconds) {
            Some((seed, why)) => println!("{}: seed {seed}: {why}", defect.name()),
            None => missed.lock().unwrap().push(defect),
        }
    });
    drop(std::panic::take_hook());
    let missed = missed.into_inner().unwrap();
    assert!(missed.is_empty(), "not found with {seeds} seeds: {missed:?}");
}
