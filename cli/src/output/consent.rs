//! Asks the operator for confirmation before a command makes a destructive change, such as deleting a
//! database.
//!
//! The operator confirms by typing `yes` in a terminal, or in advance with `--yes`. A script cannot answer a
//! prompt. So if standard input is not a terminal, or if `--json` is given, there is no prompt, and the
//! command changes nothing unless `--yes` is present.

use std::io::{IsTerminal, Write, stdin, stdout};

use anyhow::{Result, anyhow, bail};

use super::printable;
use super::progress::without_line;

/// Options of commands that ask before they change something.
#[derive(clap::Args)]
pub struct Consent {
    /// Make the change without asking for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Print the result as one JSON object, and never prompt for confirmation. If the change needs
    /// confirmation and --yes is not given, the command only prints what it would do, and exits with status 1
    #[arg(long)]
    pub json: bool,
}

/// Returns an error unless the operator confirms. If no prompt is possible, the error message includes
/// `question`, so that the author of a script learns what `--yes` would agree to.
pub fn demand(options: &Consent, question: &str) -> Result<()> {
    if !options.yes && (options.json || !stdin().is_terminal()) {
        bail!("{question} Nothing was changed. To do it, run the same command with --yes");
    }
    if is_given(options, &printable(question)) { Ok(()) } else { Err(anyhow!("the answer was not yes")) }
}

/// Returns whether the operator confirms, with `--yes` or by typing `yes` in a terminal. If not, prints that
/// nothing was changed.
pub fn is_given(options: &Consent, question: &str) -> bool {
    if options.yes {
        return true;
    }
    if options.json || !stdin().is_terminal() {
        eprintln!("dqlite: nothing was changed. To do it, run the same command with --yes");
        return false;
    }
    let mut answer = String::new();
    let read = without_line(|| {
        print!("{question} Type yes: ");
        stdout().flush().and_then(|()| stdin().read_line(&mut answer))
    });
    let agrees = read.is_ok() && answer.trim() == "yes";
    if !agrees {
        println!("Nothing was changed.");
    }
    agrees
}
