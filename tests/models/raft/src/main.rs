//! Visits every state of three real Raft cores within small bounds, with stateright.
//!
//! ```text
//! raft-model [SCENARIO...]     searches the scenarios, all if none is named, and finds their planted defects
//! raft-model SCENARIO DEFECT   prints the shortest way to a violation with any planted defect
//! ```
//!
//! The core is compiled from the files of the library. `scenarios.rs` has the bounds, `cluster.rs` the
//! network and the clocks, and `history.rs` the promises. Not in the model: snapshots, full disks, C servers,
//! new members, duplicated messages, and the code around the core. The random parts of the timeouts come from
//! one seed for each start of a server.

// These files have their lints in the library.
#[macro_use]
#[path = "../../../../src/planted.rs"]
mod planted;
#[allow(dead_code, unused_imports, clippy::all)]
#[path = "../../../../src/config.rs"]
mod config;
#[allow(dead_code, unused_imports, clippy::all)]
#[path = "../../../../src/raft/mod.rs"]
mod raft;

mod cluster;
mod history;
mod scenarios;
mod server;
mod tables;

use cluster::{Cluster, GOAL, SAFE};
use dqlite_protocol::codec;
use history::Violation;
use raft::RaftDefect;
use scenarios::{SCENARIOS, Scenario};
use stateright::{Checker, HasDiscoveries, Model};
use std::process::ExitCode;

/// Number of steps after which a search counts as failed, so that its memory has a limit.
const STEPS_MAX: usize = 50_000_000;

/// Result of a search.
struct Report {
    states: usize,
    /// Number of actions on the longest of the shortest ways to a state.
    depth: usize,
    is_complete: bool,
    has_reached_goal: bool,
    /// First violation, and the actions that lead to it.
    violation: Option<(Violation, Vec<String>)>,
}

fn search(scenario: &'static Scenario, defect: Option<RaftDefect>) -> Report {
    let builder = Cluster::new(scenario, defect).checker().finish_when(HasDiscoveries::AnyFailures);
    let checker = builder.target_state_count(STEPS_MAX).spawn_bfs().join();
    let violation = checker.discovery(SAFE).map(|path| {
        let violation = path.last_state().violation.expect("the property does not hold");
        let steps = path.into_vec().into_iter();
        let actions = steps.filter_map(|(state, action)| Some(checker.model().describe(&state, action?)));
        (violation, actions.collect())
    });
    Report {
        states: checker.unique_state_count(),
        depth: checker.max_depth() - 1,
        is_complete: checker.state_count() < STEPS_MAX,
        has_reached_goal: checker.discovery(GOAL).is_some(),
        violation,
    }
}

/// Searches a scenario without a defect, and then with each of its own. Returns whether all is as it must be.
fn check(scenario: &'static Scenario) -> bool {
    let report = search(scenario, None);
    println!("{}: {} states, up to {} steps deep", scenario.name, report.states, report.depth);
    if let Some((violation, actions)) = report.violation {
        println!("  FAILED: {violation:?} after\n    {}", actions.join("\n    "));
        return false;
    }
    let mut is_right = report.is_complete && report.has_reached_goal;
    if !report.is_complete {
        println!("  FAILED: the search has not ended within {STEPS_MAX} steps");
    } else if !report.has_reached_goal {
        println!("  FAILED: no state is the goal, so the scenario does not show what it is for");
    }
    for defect in scenario.finds {
        if !finds(scenario, *defect) {
            println!("  FAILED: {defect:?} is not found");
            is_right = false;
        }
    }
    is_right
}

fn finds(scenario: &'static Scenario, defect: RaftDefect) -> bool {
    let Some((violation, actions)) = search(scenario, Some(defect)).violation else { return false };
    println!("  {defect:?}: {violation:?} after {} steps", actions.len());
    true
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let is_named = |name: &str| words.iter().any(|word| word == name);
    let defect = RaftDefect::ALL.iter().copied().find(|defect| is_named(&format!("{defect:?}")));
    let mut scenarios: Vec<&Scenario> = SCENARIOS.iter().filter(|scenario| is_named(scenario.name)).collect();
    if scenarios.len() + usize::from(defect.is_some()) < words.len() {
        let names: Vec<&str> = SCENARIOS.iter().map(|scenario| scenario.name).collect();
        eprintln!("usage: raft-model [SCENARIO...] [DEFECT]\nscenarios: {}", names.join(" "));
        return ExitCode::from(2);
    }
    if scenarios.is_empty() {
        scenarios.extend(SCENARIOS);
    }
    let mut is_right = true;
    for scenario in scenarios {
        if defect.is_none() {
            is_right &= check(scenario);
        } else if let Some((violation, actions)) = search(scenario, defect).violation {
            println!("{}: {violation:?} after\n    {}", scenario.name, actions.join("\n    "));
            is_right = false;
        }
    }
    if is_right { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
