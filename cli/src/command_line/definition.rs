//! Builds clap's description of the whole command line, with the top-level help text.

use clap::{Arg, ArgAction, Args, Command};
use dqlite::tooling::BUILD_ID;
use dqlite::tooling::data_directory::COMPATIBLE_VERSION;

use super::{CommandGroup, entries};
use crate::output::program_name;
use crate::shell::ShellArguments;

const ABOUT: &str = "SQL shell and administration tool for dqlite clusters";

/// Introduction of the manual page and of the long help text.
const DESCRIPTION: &str = "If the first argument is not the name of a command, dqlite opens a SQL shell on \
                           one database of a running cluster. The shell reads SQL statements, which end with \
                           a semicolon, and dot commands such as .help, which lists all dot commands. When \
                           the shell runs a script, it stops at the first error.\n\n\
                           The dqlite program also works with the clusters and data directories of C dqlite, \
                           and accepts the options of go-dqlite's shell, which is also called dqlite. You \
                           can also run this program under its second name, dqlite-dir, which is useful \
                           if both are installed.\n\n\
                           Example: dqlite -s 10.0.0.1:9001 shop \"SELECT * FROM orders\"";

/// Returns the definition of the arguments of the SQL shell, and of all subcommands.
pub fn definition(groups: &[CommandGroup]) -> Command {
    let version = env!("CARGO_PKG_VERSION");
    let version = format!("{version} (compatible with dqlite {COMPATIBLE_VERSION}), build {BUILD_ID}");
    let command = ShellArguments::augment_args(Command::new("dqlite"))
        .subcommands(entries(groups).map(|entry| (entry.add_arguments)(Command::new(entry.name))))
        .version(version)
        .propagate_version(true)
        .about(ABOUT)
        .long_about(format!("{ABOUT}.\n\n{DESCRIPTION}"))
        // With this, only the first word can name a subcommand.
        .args_conflicts_with_subcommands(true)
        .subcommand_negates_reqs(true)
        .arg_required_else_help(true)
        .max_term_width(100)
        .disable_help_subcommand(true)
        // Otherwise `dqlite check --version` would print the name "dqlite-check".
        .mut_subcommands(|command| command.display_name("dqlite").mut_args(allow_repeated_switch));
    let help = help(&command, groups);
    command.help_template(help)
}

/// Allows a boolean flag to be given more than once. That happens when a script adds `--json` or `--yes` to
/// the arguments of its own caller.
fn allow_repeated_switch(option: Arg) -> Arg {
    let id = option.get_id().clone();
    if matches!(option.get_action(), ArgAction::SetTrue) { option.overrides_with(id) } else { option }
}

/// Returns the template of the top-level help text.
fn help(command: &Command, groups: &[CommandGroup]) -> String {
    let program = program_name();
    let mut text = format!("{ABOUT}\n\nSQL shell:\n  {program} -s ADDRESS[,ADDRESS...] DATABASE [SQL]\n\n");
    for (heading, entries) in groups {
        text += &format!("{heading}:\n");
        for name in entries.iter().map(|entry| entry.name) {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            text += &format!("  {program} {name:<15} {about}\n");
        }
        text += "\n";
    }
    text + &format!(
        "Run {program} COMMAND --help for a description of a command, with an example.\n\n\
         The exit status is 0 on success, 1 if the command failed or found a problem, and 2 if the\n\
         arguments are wrong or a data directory cannot be read.\n\n\
         Every option except --yes and --force can also come from the environment. For example,\n\
         DQLITE_SERVERS sets --servers.\n\
         Without -s, -c and -k, client commands read these three from ~/.config/dqlite/client.env,\n\
         or with -C NAME from NAME.env in that directory.\n\n\
         Arguments of the SQL shell:\n\
         {{positionals}}\n\n\
         Options of the SQL shell:\n\
         {{options}}\n"
    )
}
