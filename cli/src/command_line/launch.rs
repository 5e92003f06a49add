//! Acts on the [`Properties`] that a subcommand declares, and then runs the subcommand.

use anyhow::{Context, Result, bail};
use clap::{ArgMatches, Command};

use super::client_settings::ClientSettings;
use super::{environment, unit_warnings};
use crate::output::progress::{self, ProgressLine};
use crate::output::{CommandOutcome, printable, printing, program_name};
use crate::sqlite_file::with_large_stack;
use crate::subcommand::{ClusterUse, ProcessKind, ProcessProperties, Properties, Subcommand, is_typed};

/// A whole command line after parsing.
pub struct Invocation<'a> {
    pub definition: &'a Command,
    pub matches: &'a ArgMatches,
}

/// The error for a subcommand that has no addresses. The field says where the variable may be set.
#[derive(Debug, thiserror::Error)]
#[error("the addresses of the cluster are missing: give --servers (-s), or set DQLITE_SERVERS{0}")]
pub struct MissingCluster(&'static str);

/// What remains to be done around a subcommand once its arguments are complete.
struct Launch {
    process: ProcessProperties,
    /// The file from which the cluster was taken, if any.
    settings: Option<ClientSettings>,
}

impl Invocation<'_> {
    /// Builds the arguments of the subcommand or of the SQL shell, and passes them to `run`.
    pub fn start<T: Subcommand>(&self, run: impl Fn(&T) -> CommandOutcome + Sync) -> Result<CommandOutcome> {
        let given = self.matches.subcommand().map_or(self.matches, |(_, given)| given);
        let mut arguments = T::from_arg_matches(given)?;
        arguments.note_sources(given);
        let launch = self.prepare(arguments.properties())?;
        launch.run(&|| run(&arguments))
    }

    /// Returns the definition and the arguments of the innermost subcommand, such as `database list`.
    fn innermost(&self) -> (&Command, &ArgMatches) {
        let mut command = self.definition;
        let mut given = self.matches;
        while let Some((name, inner)) = given.subcommand() {
            command = command.find_subcommand(name).expect("the matches are those of this definition");
            given = inner;
        }
        (command, given)
    }

    /// Checks the options, and completes those of the cluster.
    fn prepare(&self, properties: Properties) -> Result<Launch> {
        let (command, given) = self.innermost();
        let Properties { cluster, unused, process } = properties;
        let misspelt = environment::check_names(self.definition, command, given, process.kind)?;
        for sentence in [unit_warnings::unlikely(command, given), misspelt].concat() {
            eprintln!("{}: {sentence}", program_name());
        }
        for (options, reason) in unused {
            refuse_typed(command, given, options, reason)?;
        }
        if matches!(given.try_get_one::<bool>("json"), Ok(Some(true))) {
            progress::disable();
        }
        let Some((options, usage)) = cluster.filter(|_| !given.contains_id("servers")) else {
            return Ok(Launch { process, settings: None });
        };
        if usage == ClusterUse::Application && options.name().is_some() {
            bail!("--cluster-name would give an application the operator's key: give -s, -c and -k instead");
        }
        if usage == ClusterUse::Application || given.contains_id("certificate") {
            bail!(MissingCluster(""));
        }
        let settings = match options.name() {
            Some(name) => ClientSettings::named(name)?,
            None => ClientSettings::find(usage == ClusterUse::Inspects)?
                .ok_or(MissingCluster(" in the environment or in ~/.config/dqlite/client.env"))?,
        };
        if usage == ClusterUse::Destroys {
            print_origin(&settings);
        }
        options.select(settings.servers.clone(), settings.tls.clone());
        Ok(Launch { process, settings: Some(settings) })
    }
}

/// Fails if one of the long `options` is on the command line, because its user relies on an effect that it
/// does not have. A variable is no mistake: it is exported once, for many commands.
fn refuse_typed(command: &Command, given: &ArgMatches, options: &[&str], reason: &str) -> Result<()> {
    for long in options {
        let option = command.get_arguments().find(|option| option.get_long() == Some(long));
        let id = option.expect("a subcommand names only its own options").get_id();
        if is_typed(given, id.as_str()) {
            bail!("--{long} has no effect: {reason}. Nothing was done");
        }
    }
    Ok(())
}

fn print_origin(settings: &ClientSettings) {
    eprintln!("{}: {}", program_name(), printable(&settings.origin()));
}

impl Launch {
    fn run(self, subcommand: &(dyn Fn() -> CommandOutcome + Sync)) -> Result<CommandOutcome> {
        let Launch { process, settings } = self;
        if process.kind != ProcessKind::Launcher {
            survive_file_size_limit();
        }
        let progress = process.activity.map(ProgressLine::if_slow);
        let mut outcome = match process.opens_sqlite_files {
            true => with_large_stack(subcommand).context("cannot start a thread")?,
            false => subcommand(),
        };
        drop(progress);
        if !process.ignores_lost_output {
            outcome = printing::final_outcome(outcome);
        }
        // The package installs the node's file on every machine, so the user may not expect its address.
        if let Some(settings) = settings
            && settings.is_of_node()
            && outcome != CommandOutcome::Good
        {
            print_origin(&settings);
        }
        Ok(outcome)
    }
}

/// Makes a write beyond the limit of `ulimit -f` fail with an error, as on a full disk. By default, SIGXFSZ
/// would kill the process instead.
fn survive_file_size_limit() {
    // Registering fails only for a signal that cannot be caught.
    let _ = signal_hook::flag::register(signal_hook::consts::SIGXFSZ, std::sync::Arc::default());
}
