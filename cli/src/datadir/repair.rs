//! Implements `dqlite repair`, which makes a damaged data directory usable again.
//!
//! A node that cannot load its snapshot or its log refuses to start, unless the other servers have a leader
//! from which it can fetch the data again. A repair keeps the part of the data that is intact, and moves the
//! damaged files into a numbered subdirectory such as `removed-1`. Nothing is deleted. The library plans and
//! performs these steps in `src/store/repair.rs`, and this module is the dialogue with the operator.
//!
//! A repair can drop log entries that the server has acknowledged, and Raft's safety depends on servers
//! keeping such entries. With its shorter log, the server could vote for a candidate that lacks committed
//! transactions. So the command first prints its plan, with a warning if entries would be lost, and asks for
//! confirmation. After the repair, it checks the directory again.

use std::path::PathBuf;

use dqlite::tooling::data_directory::{self, Error, RepairPlan};
use serde::Serialize;

use super::advice::print_rejoin;
use super::check;
use super::identity::DirectoryIdentity;
use super::report::{reason, return_to_owner, step_texts, unreadable};
use crate::output::consent::{self, Consent};
use crate::output::{CommandOutcome, print_json};
use crate::subcommand::{Properties, Subcommand};

const WARNING: &str = "\
Repair this directory only if no other node has the data. Start the other nodes first, and
this one catches up by itself. After a repair it could help to elect a leader without all transactions.";

/// Repairs the damaged data directory of a stopped node
///
/// The command shows its plan and asks for confirmation. It then keeps the intact data, and moves the damaged
/// files into a new subdirectory of the data directory, named removed-N with a number for N.
///
/// A repair can lose transactions. If the other nodes have a leader, start the damaged node instead of
/// repairing it, because self-healing then fetches the missing data from the leader.
///
/// Example: dqlite repair /var/lib/dqlite
#[derive(clap::Args)]
pub struct RepairArguments {
    /// Data directory to repair. Stop the node that uses the directory first
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    #[command(flatten)]
    consent: Consent,
}

/// The JSON object that `dqlite repair --json` prints.
#[derive(Serialize)]
struct RepairReport {
    directory: String,
    result: &'static str,
    #[serde(flatten)]
    details: RepairDetails,
}

#[derive(Serialize)]
#[serde(untagged)]
enum RepairDetails {
    None {},
    Error { error: String },
    Planned { steps: Vec<String>, last_index: u64 },
    Done { steps: Vec<String>, last_index: u64, removed_to: Option<String> },
}

impl RepairArguments {
    fn print_json_result(&self, result: &'static str, details: RepairDetails) {
        if self.consent.json {
            print_json(&RepairReport { directory: self.directory.display().to_string(), result, details });
        }
    }

    fn fail(&self, result: &'static str, error: &Error) -> CommandOutcome {
        self.print_json_result(result, RepairDetails::Error { error: reason(error) });
        eprintln!("dqlite: {}: {}", self.directory.display(), reason(error));
        CommandOutcome::Bad
    }
}

/// Returns the message that tells the operator whether `plan` loses data, and so whether the repair is safe.
pub fn consequence(plan: &RepairPlan) -> &'static str {
    if plan.is_lossy { WARNING } else { "This loses no entry, so it is safe on any node." }
}

impl Subcommand for RepairArguments {
    fn properties(&mut self) -> Properties<'_> {
        Properties::default().activity("reading the data directory")
    }
}

/// Runs `dqlite repair`: prints the plan, asks for confirmation, performs the repair, and checks the
/// directory again.
pub fn run(arguments: &RepairArguments) -> CommandOutcome {
    let directory = &arguments.directory;
    let options = &arguments.consent;
    let identity = DirectoryIdentity::of(directory);
    let plan = match data_directory::plan_repair(directory) {
        Ok(plan) => plan,
        Err(error @ (Error::Load(_) | Error::Damaged { .. })) => {
            let outcome = arguments.fail("refused", &error);
            if !options.json {
                println!("What to do (use the first of these that is possible):");
                print_rejoin(directory, identity.server().map(|own| &*own.address), &identity.others(None));
                println!("  2. Rename the directory and keep it, and restore a backup.");
            }
            return outcome;
        }
        Err(error) => return unreadable(directory, &error, options.json),
    };
    if plan.steps.is_empty() {
        // The log needs no repair, but the identity files may be damaged. They cannot be repaired
        // automatically, because only the operator knows which server the directory belongs to. The report of
        // `dqlite check` shows how to rewrite them.
        if let Some(error) = identity.refusal() {
            arguments.print_json_result("refused", RepairDetails::Error { error: error.into() });
            return if options.json { CommandOutcome::Bad } else { check::inspect(directory, false) };
        }
        if identity.lacks_list() {
            arguments.print_json_result("list_damaged", RepairDetails::None {});
            return if options.json { CommandOutcome::Good } else { check::inspect(directory, false) };
        }
        arguments.print_json_result("sound", RepairDetails::None {});
        if !options.json {
            println!("{}: sound, nothing to do.", directory.display());
        }
        return CommandOutcome::Good;
    }
    let steps = step_texts(&plan);
    let last_index = plan.last_index.0;
    if !options.json {
        println!("{}: the repair keeps everything up to index {last_index}:", directory.display());
        for step in &steps {
            println!("  {step}");
        }
        println!("Nothing is deleted: the files move to {}/removed-N.", directory.display());
        println!("{}", consequence(&plan));
    }
    if !consent::is_given(options, "Do this?") {
        arguments.print_json_result("planned", RepairDetails::Planned { steps, last_index });
        return CommandOutcome::Bad;
    }
    let removed_to = match plan.run() {
        Ok(aside) => aside.map(|aside| aside.display().to_string()),
        Err(error) => {
            let outcome = arguments.fail("failed", &error);
            let directory = directory.display();
            eprintln!(
                "The files that were moved are in {directory}/removed-N. You can run the command again."
            );
            return outcome;
        }
    };
    return_to_owner(directory);
    if !options.json {
        println!("Done. {}\n", removed_to.map_or(String::new(), |aside| format!("Moved away: {aside}")));
        return check::inspect(directory, false);
    }
    let is_sound = identity.refusal().is_none()
        && data_directory::inspect(directory)
            .is_ok_and(|found| check::outcome(&found) == CommandOutcome::Good);
    let result = if is_sound { "repaired" } else { "still damaged" };
    arguments.print_json_result(result, RepairDetails::Done { steps, last_index, removed_to });
    if is_sound { CommandOutcome::Good } else { CommandOutcome::Bad }
}
