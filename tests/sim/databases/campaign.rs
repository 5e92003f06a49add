//! Runs of many seeds, and the planted defects that they must find.

use super::{Summary, World};
use crate::{Defect, coverage, in_parallel, number};
#[cfg(feature = "planted-bugs")]
use dqlite::internals::{node::replica, pages::core::ClientDefect, raft::RaftDefect, vfs};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// Number of failures after which no further seeds are started.
const FAILURES_MAX: usize = 5;
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// Runs a world to its end. A panic counts as a failure of the run.
fn run(world: &mut World) -> Result<Summary, String> {
    catch_unwind(AssertUnwindSafe(|| world.run())).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| text.to_string()));
        Err(format!("panicked: {}", text.unwrap_or_default()))
    })
}

fn run_seed(seed: u64, tenths: u64) -> Result<Summary, String> {
    let first = run(&mut World::new(seed, tenths, None, false))?;
    if number("SIM_ONCE", 0) == 1 {
        return Ok(first);
    }
    let second = run(&mut World::new(seed, tenths, None, false))?;
    if first != second {
        return Err(format!("not deterministic: {first:?} then {second:?}"));
    }
    Ok(first)
}

fn write_trace(seed: u64, tenths: u64, defect: Option<Defect>) -> String {
    let mut world = World::new(seed, tenths, defect, true);
    let result = run(&mut world);
    let path = format!("{}/sim-databases-{seed}.txt", env!("CARGO_TARGET_TMPDIR"));
    let mut lines = world.trace.take().unwrap_or_default();
    lines.push(format!("{result:?}"));
    std::fs::write(&path, lines.join("\n") + "\n").unwrap();
    let tail = lines.len().saturating_sub(25);
    format!("{path}\n{}", lines[tail..].join("\n"))
}

#[test]
fn no_seed_breaks_a_promise_of_the_databases() {
    let tenths = number("SIM_DB_TENTHS", 10);
    if std::env::var_os("SIM_DB_SEED").is_some() {
        let seed = number("SIM_DB_SEED", 0);
        let trace = write_trace(seed, tenths, None);
        let result = run_seed(seed, tenths);
        println!("{trace}\n{result:?}");
        assert!(result.is_ok(), "seed {seed}: {result:?}");
        return;
    }
    let first = number("SIM_DB_FIRST", 1);
    let runs = number("SIM_DB_RUNS", 4);
    let begin = Instant::now();
    let state = Mutex::new((Summary::default(), Vec::new(), 0, Instant::now()));
    in_parallel(first..first + runs, |seed| {
        if state.lock().unwrap().1.len() >= FAILURES_MAX {
            return;
        }
        let result = run_seed(seed, tenths);
        let mut state = state.lock().unwrap();
        let (total, failures, done, reported) = &mut *state;
        *done += 1;
        match result {
            Ok(summary) => total.add(&summary),
            Err(why) => {
                println!("sim: databases: seed {seed} FAILED: {why}");
                failures.push((seed, why));
            }
        }
        if reported.elapsed() >= REPORT_EVERY {
            *reported = Instant::now();
            println!("sim: databases: {done} of {runs} seeds, {} failed", failures.len());
        }
    });
    let (total, mut failures, done, _) = state.into_inner().unwrap();
    let times = if number("SIM_ONCE", 0) == 1 { "once" } else { "twice" };
    println!(
        "sim: databases: seeds {first} to {}: {done} done, each {times}, {} failed; {:.1} simulated minutes, \
         {} events, {} checks, {:.0} s, {:.1} times real time, fingerprint {:016x}\nsim: databases: {:?}",
        first + runs - 1,
        failures.len(),
        total.simulated_us as f64 / 6e7,
        total.events,
        total.checks,
        begin.elapsed().as_secs_f64(),
        total.simulated_us as f64 / begin.elapsed().as_micros() as f64,
        total.hash,
        total.counts
    );
    failures.sort();
    if let Some((seed, why)) = failures.first() {
        let others: Vec<u64> = failures.iter().map(|(seed, _)| *seed).collect();
        let trace = write_trace(*seed, tenths, None);
        panic!("seeds {others:?} failed; SIM_DB_SEED={seed} SIM_DB_TENTHS={tenths}: {why}\n{trace}");
    }
    coverage::assert_reached(coverage::DATABASES, runs, tenths * 100, &total.counts);
}

/// Defects that show only with page clients, and whether they need the read leases of a quiet world. Only the
/// seeds of such worlds are tried.
#[cfg(feature = "planted-bugs")]
const NEED_PAGE_CLIENTS: [(Defect, bool); 10] = [
    (Defect::Databases(vfs::DatabaseDefect::CommitIgnoresVersion), false),
    (Defect::Databases(vfs::DatabaseDefect::CommitIgnoresRetry), false),
    (Defect::Client(ClientDefect::CacheKeepsChangedPage), false),
    (Defect::Databases(vfs::DatabaseDefect::WriterSkipsRecall), true),
    (Defect::Client(ClientDefect::LeaseCountsFromAnswer), true),
    (Defect::Client(ClientDefect::LeaseOutlivesReturn), true),
    (Defect::Core(RaftDefect::TransferIgnoresReadLeases), true),
    (Defect::Core(RaftDefect::ChangeIgnoresReadLeases), true),
    (Defect::Core(RaftDefect::VoteIgnoresReadLeases), true),
    (Defect::Core(RaftDefect::StartIgnoresReadLeases), true),
];

/// Returns the distance between the seeds in which a defect is looked for.
#[cfg(feature = "planted-bugs")]
fn seed_step(defect: Defect) -> u64 {
    let needs = NEED_PAGE_CLIENTS.iter().find(|(other, _)| *other == defect);
    needs.map_or(1, |(_, is_quiet)| super::settings::PAGE_CLIENTS_EVERY * (1 + u64::from(*is_quiet)))
}

/// `SIM_DB_BUG=AnswerAtAppend` selects a defect. Together with `SIM_DB_SEED=7`, it traces that seed.
#[cfg(feature = "planted-bugs")]
#[test]
fn every_planted_bug_of_the_databases_is_found() {
    /// Largest number of seeds until a defect is found.
    const SEEDS: u64 = 60;
    let tenths = number("SIM_DB_TENTHS", 10);
    let seeds = number("SIM_DB_BUG_SEEDS", SEEDS);
    let only = std::env::var("SIM_DB_BUG").ok();
    let is_wanted =
        |defect: &Defect| only.as_ref().is_none_or(|only| only.split(',').any(|o| o == defect.name()));
    let defects = vfs::DatabaseDefect::ALL.iter().map(|defect| Defect::Databases(*defect));
    let around = replica::ReplicaDefect::ALL.iter().map(|defect| Defect::Replica(*defect));
    let around = around.filter(|defect| only.is_some() || crate::planted::NEED_DATABASES.contains(defect));
    let defects: Vec<Defect> = defects
        .chain(around)
        .filter(|defect| seed_step(*defect) == 1)
        .chain(NEED_PAGE_CLIENTS.map(|(defect, _)| defect))
        .filter(is_wanted)
        .collect();
    if let ([defect], Some(_)) = (&defects[..], std::env::var_os("SIM_DB_SEED")) {
        println!("{}", write_trace(number("SIM_DB_SEED", 0), tenths, Some(*defect)));
        return;
    }
    std::panic::set_hook(Box::new(|_| {}));
    let missed = Mutex::new(Vec::new());
    in_parallel(0..defects.len() as u64, |n| {
        let defect = defects[n as usize];
        let found = (1..=seeds).map(|n| n * seed_step(defect)).find_map(|seed| {
            let result = run(&mut World::new(seed, tenths, Some(defect), false));
            result.err().map(|why| (seed, why.chars().take(160).collect::<String>()))
        });
        match found {
            Some((seed, why)) => println!("databases, {}: seed {seed}: {why}", defect.name()),
            None => missed.lock().unwrap().push(defect),
        }
    });
    drop(std::panic::take_hook());
    let missed = missed.into_inner().unwrap();
    assert!(missed.is_empty(), "not found with {seeds} seeds: {missed:?}");
}
