//! Runs the handshakes of read leases, the leader's lease and the write lane under loom, which tries the
//! orders of their threads and the old values that weak memory may show.
//!
//! ```text
//! thread-orders                  runs all, and each again with its planted reordering, which must fail
//! thread-orders NAME [planted]   runs one
//! ```
//!
//! `build.rs` takes the code under test from the library.

// These files have their lints in the library.
#[allow(dead_code, clippy::all)]
mod lane {
    include!(concat!(env!("OUT_DIR"), "/lane.rs"));
}
#[allow(dead_code, clippy::all)]
mod leadership {
    include!(concat!(env!("OUT_DIR"), "/leadership.rs"));
}
#[allow(dead_code, clippy::all)]
mod read_leases {
    include!(concat!(env!("OUT_DIR"), "/read_leases.rs"));
}

mod handshakes;
mod stubs;
mod wrappers;

use handshakes::{HANDSHAKES, Handshake};
use std::process::{Command, ExitCode, Output};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Defect that `build.rs` plants into the copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reordering {
    /// A grant looks at the pipeline before it counts its holder.
    HolderCountedLate,
    /// A grant reads the period of the leadership before it looks at the pipeline.
    PeriodReadEarly,
    /// The lease may become visible before what was written earlier.
    LeaseStoredRelaxed,
    /// The next period begins before the lease has ended.
    LeaseEndedLate,
    /// The holder of an idle lock looks for waiting sessions before it listens for new ones.
    ListensAfterCheck,
    /// A session that gives up leaves the queue a moment after it has seen that it does not hold the lane.
    LeavesQueueLate,
}

static PLANTED: OnceLock<Reordering> = OnceLock::new();
static EXECUTIONS: AtomicU64 = AtomicU64::new(0);

fn has(reordering: Reordering) -> bool {
    PLANTED.get() == Some(&reordering)
}

fn explore(handshake: &Handshake) {
    let run = handshake.run;
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = handshake.preemptions_max;
    builder.check(move || {
        EXECUTIONS.fetch_add(1, Ordering::Relaxed);
        run();
    });
    println!("{}: {} executions", handshake.name, EXECUTIONS.load(Ordering::Relaxed));
}

/// Runs this program again, because a failure ends its process.
fn child(arguments: &[&str]) -> Output {
    let program = std::env::current_exe().expect("the program has a path");
    Command::new(program).args(arguments).output().expect("the program can be started")
}

/// Returns whether a handshake passes, and fails with its reordering.
fn check(handshake: &Handshake) -> bool {
    let plain = child(&[handshake.name]);
    print!("{}", String::from_utf8_lossy(&plain.stdout));
    if !plain.status.success() {
        println!("{}: FAILED\n{}", handshake.name, String::from_utf8_lossy(&plain.stderr));
        return false;
    }
    let (reordering, message) = handshake.planted;
    let planted = child(&[handshake.name, "planted"]);
    let errors = String::from_utf8_lossy(&planted.stderr);
    let is_found = !planted.status.success() && errors.contains(message);
    if is_found {
        println!("  {reordering:?} fails it: {message}");
    } else {
        println!("  FAILED: {reordering:?} is not found\n{errors}");
    }
    is_found
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let Some((name, rest)) = words.split_first() else {
        let failures = HANDSHAKES.iter().filter(|handshake| !check(handshake)).count();
        return if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    };
    let chosen = HANDSHAKES.iter().find(|handshake| handshake.name == name);
    let Some(handshake) = chosen.filter(|_| rest.is_empty() || rest == ["planted"]) else {
        let names = HANDSHAKES.map(|handshake| handshake.name).join(" ");
        eprintln!("usage: thread-orders [NAME [planted]]\nnames: {names}");
        return ExitCode::from(2);
    };
    if !rest.is_empty() {
        PLANTED.get_or_init(|| handshake.planted.0);
    }
    // The first message says it all, and threads that unwind could wait for each other.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        std::process::exit(1);
    }));
    explore(handshake);
    ExitCode::SUCCESS
}
