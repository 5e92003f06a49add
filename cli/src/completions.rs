//! `dqlite completions`: scripts with which bash, zsh and fish complete the commands of this program.

use std::io::{Write, stdout};

use clap_complete::{Shell, generate};

use crate::output::{Outcome, failed};

/// Prints a script that completes commands and options in a shell
#[derive(clap::Args)]
pub struct Arguments {
    /// Shell that reads the script
    shell: Shell,
}

/// Executes the command.
pub fn run(arguments: &Arguments) -> Outcome {
    let mut script = Vec::new();
    generate(arguments.shell, &mut crate::definition(), "dqlite", &mut script);
    match stdout().write_all(&script) {
        Ok(()) => Outcome::Good,
        Err(error) => failed(false, &format!("cannot write the script: {error}")),
    }
}
