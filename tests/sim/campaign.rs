//! Runs of many seeds, and the search for planted defects, for each simulator.

use crate::{Defect, number};
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Number of failures after which no further seeds are started.
const FAILURES_MAX: usize = 5;
/// Time between two reports of the progress.
const REPORT_PERIOD: Duration = Duration::from_secs(5);

/// Names of the settings of a simulator in the environment.
pub struct Variables {
    pub seed: &'static str,
    pub first: &'static str,
    pub runs: &'static str,
    pub length: &'static str,
}

/// World whose run depends only on its seed and its length.
pub trait Simulator {
    type Summary: Default + PartialEq + Debug + Send;
    /// Beginning of its lines of output, and of the names of its traces.
    const NAME: &str;
    const VARIABLES: Variables;
    /// Full name of the test that runs its seeds.
    const TEST: &str;

    fn create(seed: u64, length: u64, defect: Option<Defect>, traced: bool) -> Self;
    fn simulate(&mut self) -> Result<Self::Summary, String>;
    fn take_trace(&mut self) -> Option<Vec<String>>;
    /// Adds a run to a sum of runs. Returns the simulated microseconds and the fingerprint of the sum.
    fn add(total: &mut Self::Summary, run: &Self::Summary) -> (u64, u64);
}

/// Returns the single seed that the environment selects.
fn selected_seed<S: Simulator>() -> Option<u64> {
    std::env::var_os(S::VARIABLES.seed).map(|_| number(S::VARIABLES.seed, 0))
}

/// Runs a world to its end. A panic counts as a failure of the run.
fn run<S: Simulator>(world: &mut S) -> Result<S::Summary, String> {
    catch_unwind(AssertUnwindSafe(|| world.simulate())).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| text.to_string()));
        Err(format!("panicked: {}", text.unwrap_or_default()))
    })
}

/// Returns the number of seeds that run twice, which shows that they are deterministic.
fn repeated_seeds() -> u64 {
    if number("SIM_ONCE", 0) == 1 { 0 } else { number("SIM_TWICE", u64::MAX) }
}

/// Runs a seed once or twice.
fn run_seed<S: Simulator>(seed: u64, length: u64, is_repeated: bool) -> Result<S::Summary, String> {
    let first = run(&mut S::create(seed, length, None, false))?;
    if !is_repeated {
        return Ok(first);
    }
    let second = run(&mut S::create(seed, length, None, false))?;
    if first == second { Ok(first) } else { Err(format!("not deterministic: {first:?} then {second:?}")) }
}

/// Runs a seed and writes its trace. Returns the path and the end of the trace.
fn write_trace<S: Simulator>(seed: u64, length: u64, defect: Option<Defect>) -> String {
    let mut world = S::create(seed, length, defect, true);
    let result = run(&mut world);
    let path = format!("{}/{}-{seed}.txt", env!("CARGO_TARGET_TMPDIR"), S::NAME);
    let mut lines = world.take_trace().unwrap_or_default();
    lines.push(format!("{result:?}"));
    std::fs::write(&path, lines.join("\n") + "\n").unwrap();
    format!("{path}\n{}", lines[lines.len().saturating_sub(25)..].join("\n"))
}

/// Calls `work` with every number of the range, on `SIM_THREADS` threads.
fn in_parallel(range: std::ops::Range<u64>, work: impl Fn(u64) + Sync) {
    let next = AtomicU64::new(range.start);
    let numbers = || std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
    let processors = std::thread::available_parallelism().map_or(2, |count| count.get() as u64);
    std::thread::scope(|scope| {
        for _ in 0..number("SIM_THREADS", processors) {
            scope.spawn(|| numbers().take_while(|number| *number < range.end).for_each(&work));
        }
    });
}

/// Progress of the runs of many seeds.
#[derive(Default)]
struct Progress<T> {
    done: u64,
    total: T,
    simulated_us: u64,
    /// Two machines have the same one if their runs were equal.
    fingerprint: u64,
    failures: Vec<(u64, String)>,
    reported_after: Duration,
}

/// Runs the seeds that the environment selects, and panics if one fails. Returns the number of runs and their
/// sum, or `None` after the trace of a single seed.
pub fn run_seeds<S: Simulator>(default_runs: u64, length: u64) -> Option<(u64, S::Summary)> {
    if let Some(seed) = selected_seed::<S>() {
        println!("{}", write_trace::<S>(seed, length, None));
        run_seed::<S>(seed, length, repeated_seeds() > 0).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
        return None;
    }
    let name = S::NAME;
    let first = number(S::VARIABLES.first, 1);
    let runs = number(S::VARIABLES.runs, default_runs);
    let begin = Instant::now();
    let report = |progress: &Progress<S::Summary>| {
        let elapsed_s = begin.elapsed().as_secs_f64();
        let left_minutes = elapsed_s / progress.done as f64 * (runs - progress.done) as f64 / 60.0;
        println!(
            "{name}: {} of {runs} seeds from {first} on, {} failed; {:.1} simulated minutes in \
             {elapsed_s:.0} s, {left_minutes:.1} minutes left",
            progress.done,
            progress.failures.len(),
            progress.simulated_us as f64 / 6e7,
        );
    };
    let progress = Mutex::new(Progress::default());
    in_parallel(first..first + runs, |seed| {
        if progress.lock().unwrap().failures.len() >= FAILURES_MAX {
            return;
        }
        let result = run_seed::<S>(seed, length, seed - first < repeated_seeds());
        let mut progress = progress.lock().unwrap();
        progress.done += 1;
        match result {
            Ok(one) => (progress.simulated_us, progress.fingerprint) = S::add(&mut progress.total, &one),
            Err(why) => {
                println!("{name}: seed {seed} FAILED: {why}\n{name}: {}", command::<S>(seed, length));
                progress.failures.push((seed, why));
            }
        }
        if begin.elapsed() >= progress.reported_after + REPORT_PERIOD {
            progress.reported_after = begin.elapsed();
            report(&progress);
        }
    });
    let mut progress = progress.into_inner().unwrap();
    report(&progress);
    let twice = repeated_seeds().min(runs);
    println!("{name}: {twice} seeds twice, fingerprint {:016x}, {:?}", progress.fingerprint, progress.total);
    progress.failures.sort();
    if let Some((seed, why)) = progress.failures.first() {
        let all: Vec<u64> = progress.failures.iter().map(|(seed, _)| *seed).collect();
        let trace = write_trace::<S>(*seed, length, None);
        panic!("seeds {all:?} failed; {}: {why}\n{trace}", command::<S>(*seed, length));
    }
    Some((runs, progress.total))
}

/// Returns the command that runs a seed again.
fn command<S: Simulator>(seed: u64, length: u64) -> String {
    let feature = if cfg!(feature = "planted-bugs") { " --features planted-bugs" } else { "" };
    let cargo = format!("cargo test --config tests/sim/optimised.toml{feature} --test sim");
    format!(
        "{}={seed} {}={length} {cargo} -- --nocapture --exact {}",
        S::VARIABLES.seed,
        S::VARIABLES.length,
        S::TEST
    )
}

/// Checks that each of these defects, or each that the variable names, fails one of so many seeds. The
/// number beside a defect is the distance between its seeds.
#[cfg(feature = "planted-bugs")]
pub fn find_defects<S: Simulator>(mut defects: Vec<(Defect, u64)>, variable: &str, seeds: u64, length: u64) {
    if let Ok(only) = std::env::var(variable) {
        defects.retain(|(defect, _)| only.split(',').any(|name| name == defect.name()));
    }
    if let ([(defect, _)], Some(seed)) = (&defects[..], selected_seed::<S>()) {
        return println!("{}", write_trace::<S>(seed, length, Some(*defect)));
    }

    std::panic::set_hook(Box::new(|_| {}));
    let missed = Mutex::new(Vec::new());
    in_parallel(0..defects.len() as u64, |position| {
        let (defect, distance) = defects[position as usize];
        let failure =
            |seed| run(&mut S::create(seed, length, Some(defect), false)).err().map(|why| (seed, why));
        match (1..=seeds).find_map(|count| failure(count * distance)) {
            Some((seed, why)) => println!("{}, {}: seed {seed}: {why:.160}", S::NAME, defect.name()),
            None => missed.lock().unwrap().push(defect),
        }
    });
    drop(std::panic::take_hook());
    let missed = missed.into_inner().unwrap();
    assert!(missed.is_empty(), "not found with {seeds} seeds: {missed:?}");
}
