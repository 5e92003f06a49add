//! `dqlite completions`: the scripts with which shells complete the commands of this program, and its manual
//! page. Both are made from the definition of the arguments, so they are complete.

use std::io::{self, Write, stdout};

use clap::Command;
use clap_complete::{Shell, generate};
use clap_mangen::Man;

use crate::output::{Outcome, failed};

/// Sections of the manual page that no help text has.
const LAST_SECTIONS: &str = r".SH ENVIRONMENT
Every option can also come from a variable: DQLITE_SERVERS for \-\-servers, DQLITE_JOIN_TIMEOUT for
\-\-join\-timeout, and so on.
The command line wins.
LIBDQLITE_TRACE sets the level of the log: 1 debug, 2 info, 3 warnings, 4 errors.
.SH EXIT STATUS
.TP
0
Sound, or done.
.TP
1
Damaged, refused or failed.
.TP
2
Wrong usage, or a directory that cannot be read, for instance because a running node uses it.
.SH SEE ALSO
.BR libdqlite (3),
.BR dqlite\-data (5)
";

/// Prints a script that completes commands and options in a shell
#[derive(clap::Args)]
pub struct Arguments {
    /// Shell that reads the script
    #[arg(required_unless_present = "manual")]
    shell: Option<Shell>,
    /// Print the manual page dqlite(1) instead
    #[arg(long, conflicts_with = "shell")]
    manual: bool,
}

/// Executes the command for the program that has this definition.
pub fn run(arguments: &Arguments, mut definition: Command) -> Outcome {
    let mut text = Vec::new();
    let made = match arguments.shell {
        Some(shell) => {
            generate(shell, &mut definition, "dqlite", &mut text);
            Ok(())
        }
        None => manual_page(definition, &mut text),
    };
    match made.and_then(|()| stdout().write_all(&text)) {
        Ok(()) => Outcome::Good,
        Err(error) => failed(false, &format!("cannot write the result: {error}")),
    }
}

/// Writes one page, with a section for the shell and one for each command.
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
