//! `dqlite repair`: keeps the undamaged part of a directory, and moves the other files to a subdirectory.

use std::path::{Path, PathBuf};

use dqlite::data_directory::{Error, Inspection, RepairPlan, give_to_owner};

use crate::datadir::check::{self, reason, step_text, steps_json, unreadable};
use crate::output::Outcome;
use crate::output::consent::{self, Consent};
use crate::output::json::Json;

const WARNING: &str = "\
Repair this directory only if no other server has the data. If the other servers have a leader, empty this
directory and let the server join again. Otherwise it could help to elect a leader without all transactions.";

/// Keeps everything in a damaged directory that is sound. Damaged files move into DIR/removed-N
#[derive(clap::Args)]
pub struct Arguments {
    /// Data directory of a node
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    #[command(flatten)]
    consent: Consent,
}

/// Prints the plan, asks, executes it, and checks the directory again.
pub fn run(arguments: &Arguments) -> Outcome {
    let (directory, options) = (&arguments.directory, &arguments.consent);
    let plan = match RepairPlan::plan(directory) {
        Ok(plan) => plan,
        Err(error @ Error::Load(_)) => {
            say(options, directory, "refused", vec![("error", reason(&error).into())]);
            eprintln!("dqlite: {}: {}", directory.display(), reason(&error));
            eprintln!("Restore a backup, or empty the directory and let the server join a cluster again.");
            return Outcome::Bad;
        }
        Err(error) => return unreadable(directory, &error, options.json),
    };
    if plan.steps.is_empty() {
        say(options, directory, "sound", Vec::new());
        if !options.json {
            println!("{}: sound, nothing to do.", directory.display());
        }
        return Outcome::Good;
    }
    let steps = steps_json(&plan);
    let last_index = plan.last_index.0;
    if !options.json {
        println!("{}: the repair keeps everything up to index {last_index}:", directory.display());
        for step in &plan.steps {
            println!("  {}", step_text(step));
        }
        println!("Nothing is deleted: the files move to {}/removed-N.", directory.display());
        println!("{WARNING}");
    }
    if !consent::is_given(options, "Do this?") {
        say(options, directory, "planned", vec![("steps", steps), ("last_index", last_index.into())]);
        return Outcome::Bad;
    }
    match plan.run() {
        Ok(aside) => {
            let owned = give_to_owner(directory);
            let aside = aside.map(|aside| aside.display().to_string());
            let is_sound =
                Inspection::of(directory).is_ok_and(|found| check::outcome(&found) == Outcome::Good);
            let done = vec![
                ("steps", steps),
                ("last_index", last_index.into()),
                ("removed_to", aside.clone().into()),
            ];
            say(options, directory, if is_sound { "repaired" } else { "still damaged" }, done);
            if let Err(error) = owned {
                eprintln!("dqlite: the new files could not be given to the owner of the directory: {error}");
            }
            if options.json {
                return if is_sound { Outcome::Good } else { Outcome::Bad };
            }
            println!("Done. {}", aside.map_or(String::new(), |aside| format!("Moved away: {aside}")));
            println!();
            check::inspect(directory, false)
        }
        Err(error) => {
            say(options, directory, "failed", vec![("error", reason(&error).into())]);
            eprintln!("dqlite: {}: {}", directory.display(), reason(&error));
            eprintln!(
                "The files that were moved are in {}/removed-N. You can run the command again.",
                directory.display()
            );
            Outcome::Bad
        }
    }
}

fn say(options: &Consent, directory: &Path, result: &str, more: Vec<(&'static str, Json)>) {
    if options.json {
        let directory = directory.display().to_string();
        let mut object: Vec<(&'static str, Json)> =
            vec![("directory", directory.into()), ("result", result.into())];
        object.extend(more);
        println!("{}", Json::Object(object));
    }
}
