//! Defines the arguments of `dqlite backup`, and runs the operation that they select.
//!
//! The command has five forms. A *continuous backup* is a directory or S3 prefix (`PLACE`) with full copies
//! of a database and all transactions since, from which an earlier state can be restored.
//!
//! | arguments | operation |
//! |---|---|
//! | `DATABASE FILE` | copies one database into an SQLite file |
//! | `--continuous PLACE`, with `DATABASE` or `--all` | keeps a continuous backup up to date until stopped |
//! | `--all PLACE` | brings a continuous backup of all databases up to date once, and exits |
//! | `list PLACE` | shows which states a continuous backup can restore |
//! | `verify PLACE` | checks all files of a continuous backup |
//!
//! `list` and `verify` are not clap subcommands, because a database may have one of these names. So
//! `dqlite backup list x` can also mean "copy the database `list` into the file `x`".
//! [`BackupArguments::inspection`] decides which meaning applies.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use dqlite::tooling::units;

use crate::backup::continuous::{self, ANSWER_TIMEOUT, BackupSettings, KEEP_ALL};
use crate::backup::copy;
use crate::backup::encryption::{KeyArgument, warn_of_plain};
use crate::backup::inspect::{self, Depth};
use crate::backup::storage::{PART_SIZE_MAX, PART_SIZE_MIN};
use crate::backup::time::refuse_ambiguous_unit;
use crate::cluster::arguments::{AgeArgument, ClusterArguments};
use crate::error::{Reword, render};
use crate::extensions::ExtensionArguments;
use crate::output::{CommandOutcome, failed, program_name};

const USAGE: &str = "dqlite backup [OPTIONS] -s <ADDRESS,...> <DATABASE> <FILE>
       dqlite backup [OPTIONS] -s <ADDRESS,...> <DATABASE|--all> --continuous <PLACE>
       dqlite backup [OPTIONS] -s <ADDRESS,...> --all <PLACE>
       dqlite backup list [--json] <PLACE>
       dqlite backup verify [--json] [--quick] <PLACE>";

/// Copies a database into a plain SQLite file, or follows it with a continuous backup
///
/// A copy has the state after a committed transaction, and every transaction that was committed before the
/// command began, unless --max-age allows less. Clients read and write meanwhile. The file is written under
/// another name, checked, and then renamed: an existing FILE is replaced by a whole copy or not at all.
///
/// `backup list PLACE` shows which states a continuous backup has, and its gaps. `backup verify PLACE` reads
/// all its files back, and fails if it finds damage or a gap. PLACE is a directory or s3://BUCKET/PREFIX.
/// With -s and a FILE, "list" and "verify" are names of databases.
#[derive(clap::Args)]
#[command(override_usage = USAGE)]
pub struct BackupArguments {
    #[command(flatten)]
    cluster: OptionalCluster,
    #[command(flatten)]
    age: AgeArgument,
    /// Name of the database.
    #[arg(required_unless_present = "all")]
    database: Option<String>,
    /// Name of the new file. FILE.partial is used meanwhile. A symbolic link is followed; pipes and devices
    /// are refused.
    #[arg(required_unless_present_any = ["continuous", "all"])]
    file: Option<PathBuf>,
    /// Follow the database until the command is stopped, and store copies and all changes in this directory
    /// or bucket. `restore` then brings back the database of any moment. SIGTERM stores what is
    /// committed. The command may also be killed at any time, and continues where it has ended.
    #[arg(long, value_name = "DIR|s3://BUCKET/PREFIX", conflicts_with_all = ["file", "quick", "max_age"])]
    continuous: Option<String>,
    /// Back up all databases of the cluster, each in a folder of PLACE. With --continuous also those that are
    /// created later. Without it, the command brings such a backup up to date once, and exits.
    #[arg(long, conflicts_with_all = ["file", "quick", "max_age"])]
    all: bool,
    /// Time for which a continuous backup keeps all states, as in 36h, 6mo or 1y. A number alone is days. The
    /// backup stores this time, and later runs without --keep use it. A new backup has 7d.
    #[arg(long, value_name = "DURATION",
        value_parser = |text: &str| refuse_ambiguous_unit(text).and_then(|()| positive(text, 24 * 3600)))]
    keep: Option<Duration>,
    /// Time between two copies in a continuous backup. More copies make it larger, and the restore faster. A
    /// number alone is minutes.
    #[arg(long, value_name = "DURATION", default_value = "1d",
        value_parser = |text: &str| positive(text, 60))]
    copy_every: Duration,
    /// Time after which a continuous backup stores a committed transaction. A number alone is seconds.
    #[arg(long, value_name = "DURATION", default_value = "10s",
        value_parser = |text: &str| positive(text, 1))]
    store_every: Duration,
    /// Size above which a file is sent to a bucket in parts of this size, from 5MiB to 5GiB. A number alone
    /// is bytes.
    #[arg(long, value_name = "SIZE", default_value = "64MiB",
        value_parser = part_size)]
    part_size: u64,
    /// Check the copy with PRAGMA quick_check instead of integrity_check. This is faster, and does not
    /// compare indexes with their tables.
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    encryption: KeyArgument,
    #[command(flatten)]
    extensions: ExtensionArguments,
    /// Print the result as JSON. A continuous backup prints a line for each event.
    #[arg(long)]
    json: bool,
}

fn positive(text: &str, unit_s: u64) -> Result<Duration> {
    let duration = units::duration_in(text, Duration::from_secs(unit_s)).map_err(anyhow::Error::msg)?;
    if duration.is_zero() { Err(anyhow!("it must be more than 0")) } else { Ok(duration) }
}

fn part_size(text: &str) -> Result<u64> {
    let size = Some(units::size_in(text, 1).map_err(anyhow::Error::msg)?)
        .filter(|size| (PART_SIZE_MIN..=PART_SIZE_MAX).contains(size));
    size.context("S3 takes parts from 5MiB to 5GiB")
}

/// The arguments that name a cluster, with `-s` made optional, because `list` and `verify` need no cluster.
struct OptionalCluster {
    arguments: ClusterArguments,
    /// Where the list of servers came from, such as the command line or the environment. `None` if no servers
    /// were given.
    source: Option<ValueSource>,
}

impl FromArgMatches for OptionalCluster {
    fn from_arg_matches(matches: &ArgMatches) -> Result<OptionalCluster, clap::Error> {
        let arguments = ClusterArguments::from_arg_matches(matches)?;
        Ok(OptionalCluster { arguments, source: matches.value_source("servers") })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = OptionalCluster::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for OptionalCluster {
    fn augment_args(command: Command) -> Command {
        ClusterArguments::augment_args(command).mut_arg("servers", |servers| servers.required(false))
    }

    fn augment_args_for_update(command: Command) -> Command {
        OptionalCluster::augment_args(command)
    }
}

impl BackupArguments {
    /// If the arguments mean `backup list` or `backup verify`, returns the backup's location and which of the
    /// two is meant.
    ///
    /// A database may also be called `list` or `verify`. The word is taken as a database name if the servers
    /// were given on the command line, and the next argument is neither a directory nor an S3 URL.
    pub fn inspection(&self) -> Option<(&Path, Depth)> {
        let depth = match self.database.as_deref()? {
            "list" => Depth::List,
            "verify" => Depth::Verify { is_quick: self.quick },
            _ => return None,
        };
        let place = self.file.as_deref()?;
        let is_place = place.is_dir() || place.to_string_lossy().starts_with("s3://");
        (is_place || self.cluster.source != Some(ValueSource::CommandLine)).then_some((place, depth))
    }
}

/// Runs `dqlite backup`, and prints any error in the output format that the arguments ask for.
pub fn run(arguments: &BackupArguments) -> CommandOutcome {
    let BackupArguments { database, continuous, all, json, .. } = arguments;
    let has_events = (continuous.is_some() || *all) && arguments.inspection().is_none();
    execute(arguments).unwrap_or_else(|error| {
        let problem = render(&error);
        if !(*json && has_events) {
            return failed(*json, &problem);
        }
        continuous::print_failure(database.as_deref().filter(|_| !all), &problem);
        CommandOutcome::Bad
    })
}

fn execute(arguments: &BackupArguments) -> Result<CommandOutcome> {
    let BackupArguments { database, file, quick, json, .. } = arguments;
    let cluster = &arguments.cluster.arguments;
    arguments.extensions.load()?;
    let key = arguments.encryption.load()?;
    if let Some((place, depth)) = arguments.inspection() {
        return inspect::run(&place.to_string_lossy(), key, depth, *json);
    }
    if arguments.cluster.source.is_none() {
        let program = program_name();
        eprintln!("{program}: a backup needs the servers of a cluster: -s <ADDRESS,...>\n\nUsage: {USAGE}");
        return Ok(CommandOutcome::Unusable);
    }
    if arguments.all && database.is_some() == arguments.continuous.is_some() {
        eprintln!("{}: --all takes one PLACE, and no database\n\nUsage: {USAGE}", program_name());
        return Ok(CommandOutcome::Unusable);
    }
    if let Some(key) = key {
        key.check_encrypts()?;
    }
    let client = cluster.client()?;
    let location = arguments.continuous.as_ref().or(database.as_ref()).map_or("", String::as_str);
    if key.is_none() {
        warn_of_plain(file.as_deref().unwrap_or(Path::new(location)), "--encryption-key is missing");
    }
    if let Some((database, file)) = database.as_ref().zip(file.as_ref()) {
        let copied = copy::run(&client, database, arguments.age.mode(), file, key, *quick, *json);
        let is_mistyped = ["list", "verify"].contains(&&**database) && !file.exists();
        let hint = format!(". If you mean the backup in {}: nothing is there", file.display());
        copied.reword(|problem| if is_mistyped { format!("{problem}{hint}") } else { problem.into() })?;
        return Ok(CommandOutcome::Good);
    }
    let BackupArguments { keep, copy_every, store_every, part_size, json, all, .. } = *arguments;
    let answer_timeout = cluster.timeout().min(ANSWER_TIMEOUT);
    let settings = BackupSettings {
        keep: KEEP_ALL,
        given_keep: keep,
        copy_every,
        store_every,
        answer_timeout,
        part_size,
        key,
        json,
        is_all: all,
    };
    let database = database.as_deref().filter(|_| !all);
    let once = arguments.continuous.is_none().then(|| cluster.timeout());
    continuous::run(&client, database, location, settings, once).map(|()| CommandOutcome::Good)
}
