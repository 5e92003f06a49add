//! Implements `dqlite completions`, which prints a tab-completion script for a shell such as bash, or the
//! manual page dqlite(1).
//!
//! Both are generated from the clap definition of the command line, so they always cover every subcommand and
//! option. Only the last sections of the manual page, about environment variables, exit codes and related
//! pages, are written out in this file.

use std::io::{self, Write, stdout};

use clap::Command;
use clap_complete::{Shell, generate};
use clap_mangen::Man;

use crate::output::{CommandOutcome, failed};
use crate::subcommand::{Properties, Subcommand};

/// The last sections of the manual page, in roff. No help text contains them.
const LAST_SECTIONS: &str = r".SH ENVIRONMENT
Every option except \-\-yes and \-\-force can also come from a variable:
DQLITE_SERVERS for \-\-servers, DQLITE_JOIN_TIMEOUT for \-\-join\-timeout, and so on.
An option on the command line overrides its variable.
LIBDQLITE_TRACE sets the level of the log: 1 debug, 2 info, 3 warnings, 4 errors.
.SH EXIT STATUS
.TP
0
The command succeeded, or a check found no problem.
.TP
1
The command failed or was refused, or a check found a problem.
.TP
2
The arguments are wrong, or a data directory cannot be read, for instance because a running node uses it.
.SH SEE ALSO
.BR libdqlite (3),
.BR dqlite\-data (5)
";

/// Prints a tab-completion script for a shell such as bash
///
/// Example: dqlite completions bash > ~/.local/share/bash-completion/completions/dqlite
#[derive(clap::Args)]
pub struct CompletionsArguments {
    /// Shell for which to print the completion script
    #[arg(required_unless_present = "manual")]
    shell: Option<Shell>,
    /// Print the man page dqlite(1) instead of a completion script
    #[arg(long, conflicts_with = "shell")]
    manual: bool,
}

impl Subcommand for CompletionsArguments {
    fn properties(&mut self) -> Properties<'_> {
        Properties::default()
    }
}

/// Prints the completion script or the manual page for `definition`, which describes the whole `dqlite`
/// command.
pub fn run(arguments: &CompletionsArguments, mut definition: Command) -> CommandOutcome {
    let mut text = Vec::new();
    let made = match arguments.shell {
        Some(shell) => {
            generate(shell, &mut definition, "dqlite", &mut text);
            Ok(())
        }
        None => manual_page(definition, &mut text),
    };
    match made.and_then(|()| stdout().write_all(&text)) {
        Ok(()) => CommandOutcome::Good,
        Err(error) => failed(false, &format!("cannot write the result: {error}")),
    }
}

/// Writes a single manual page that describes the SQL shell and then each subcommand.
fn manual_page(mut definition: Command, page: &mut Vec<u8>) -> io::Result<()> {
    definition.build();
    let source = concat!("dqlite ", env!("CARGO_PKG_VERSION"));
    let program = Man::new(definition.clone()).title("DQLITE").date("2026-12-26").source(source);
    program.render_title(page)?;
    program.render_name_section(page)?;
    program.render_synopsis_section(page)?;
    program.render_description_section(page)?;
    program.render_options_section(page)?;
    command_sections(&definition, "dqlite", page)?;
    page.write_all(LAST_SECTIONS.as_bytes())
}

/// Writes one section for each visible subcommand of `parent`, recursively. The sections that clap generates
/// for a subcommand become subsections.
fn command_sections(parent: &Command, parent_name: &str, page: &mut Vec<u8>) -> io::Result<()> {
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = format!("{parent_name} {}", command.get_name());
        let manual = Man::new(command.clone());
        let mut parts = Vec::new();
        manual.render_synopsis_section(&mut parts)?;
        manual.render_description_section(&mut parts)?;
        manual.render_options_section(&mut parts)?;
        writeln!(page, ".SH \"{}\"", name.to_uppercase())?;
        for line in String::from_utf8_lossy(&parts).lines() {
            match line.strip_prefix(".SH") {
                Some(heading) => writeln!(page, ".SS{heading}")?,
                None => writeln!(page, "{line}")?,
            }
        }
        command_sections(command, &name, page)?;
    }
    Ok(())
}

#[cfg(test)]
#[path = "completions_test.rs"]
mod tests;
