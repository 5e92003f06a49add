//! Defines the options of `dqlite mount`, and passes them to the crate `dqlite-mount`.
//!
//! `dqlite-mount` implements a FUSE file system that shows the databases of a cluster as SQLite files, so
//! that unmodified applications can use them. The `dqlite mount` command runs in one of three modes:
//!
//! * By default, it is the *supervisor* process. The supervisor mounts the file system, starts a worker
//!   process, and starts a new worker after a crash or an upgrade, so that the file system stays mounted.
//! * With a hidden option that the supervisor passes, it is that *worker* process, which serves the kernel's
//!   requests.
//! * With `--check`, it mounts nothing, and only tests whether an existing mount is healthy.
//!
//! When an application lists or deletes files, the file system must list or delete databases in the cluster.
//! The subcommand `dqlite database` already has code for both operations, so this module passes that code to
//! the file system as [`SqlCatalog`].

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use clap::parser::ValueSource;
use dqlite::Client;
use dqlite::tooling::clusters::ClusterId;
use dqlite::tooling::rights::Pattern;
use dqlite::tooling::units::positive_duration;
use dqlite_mount::{Catalog, FencedDeletion, FileOwnership, MountSettings, WORKER_OPTION, WatchedLink};
use nix::unistd::{Group, Uid, User, getegid, geteuid};
use tokio::runtime::Runtime;

use crate::cluster::arguments::{ClusterArguments, explain_read, runtime};
use crate::database::drop_database;
use crate::database::list::databases;
use crate::error::render;
use crate::link::parameters::Parameters;
use crate::output::{CommandOutcome, failed, printable};
use crate::serve::notify::notify;
use crate::serve::raise_descriptor_limit;

/// The parameters of `-p` that have an effect on a mount. All others are refused.
const PARAMETERS: [&str; 5] = ["cache_size", "lease", "max_age", "mode", "cluster"];

/// Shows the databases as files, for programs that have SQLite built in
///
/// The databases of the cluster appear as DIR/db/NAME. A program opens such a path, or a symbolic link to it,
/// with its own unchanged SQLite. Its transactions are strictly serializable, and its first commit creates
/// the database. The files cannot be renamed or overwritten. They are symbolic links, so DIR/.snapshots has
/// each database as a regular file for `cp -a`, tar and rsync.
///
/// Open connections wait for a cluster that is away, and new ones fail after --timeout. If that option is
/// given, so does the begin of a transaction, with "database is locked".
///
/// The command needs FUSE. SIGHUP reloads it from the installed program. SIGTERM and SIGINT unmount, and
/// SIGUSR2 stops it without unmounting. Open connections then wait for the next `dqlite mount DIR`, up to
/// --timeout. Programs get only general errors; the reasons go to standard error. A small file DIR/db stays
/// beneath the mount, so that no program makes a local database while nothing is mounted.
#[derive(clap::Args)]
pub struct MountArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(flatten)]
    parameters: Parameters,
    /// Owner of the databases, by name or number. The default is the user who mounts; another one needs
    /// --allow-other
    #[arg(long, value_name = "USER[:GROUP]", value_parser = owner)]
    owner: Option<(u32, u32)>,
    /// Rights to the databases, as for chmod
    #[arg(long, value_name = "OCTAL", default_value = "600", value_parser = mode)]
    mode: u16,
    /// Admit other users than the one who mounts, as far as owner and mode allow. Unless root mounts,
    /// /etc/fuse.conf needs the line user_allow_other
    #[arg(long)]
    allow_other: bool,
    /// Let programs delete the databases with these names from the cluster, by removing their files. * stands
    /// for any text
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = pattern)]
    allow_remove: Vec<Pattern>,
    /// Create a symbolic link at PATH to the database NAME, and watch it. If a program replaces it, the log
    /// has an error and --check fails. Can be repeated
    #[arg(long = "link", value_name = "PATH=NAME", value_parser = WatchedLink::parse)]
    links: Vec<WatchedLink>,
    /// Fail a commit whose outcome is still unknown after this time. It may be stored all the same, so a
    /// retry can store it twice. A number alone is seconds. Without this option, it waits
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    commit_timeout: Option<Duration>,
    /// Do not mount, but check the mount at DIR. Exits with status 0 if it serves, its links are in place and
    /// the cluster answers. `cat DIR/.ready` does the same
    #[arg(long)]
    check: bool,
    /// With --check, ignore cluster and links: for liveness probes. `cat DIR/.health` does the same
    #[arg(long, requires = "check")]
    alive: bool,
    #[arg(long = WORKER_OPTION, hide = true)]
    worker: bool,
    /// Empty directory on which to mount
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

/// Runs the supervisor, the worker or the check. `timeout_source` says where the value of `--timeout` came
/// from, because only an explicit timeout limits how long the start of a transaction waits.
pub fn run(arguments: &MountArguments, timeout_source: Option<ValueSource>) -> CommandOutcome {
    let limits_begin = timeout_source != Some(ValueSource::DefaultValue);
    if arguments.check {
        return probe(arguments);
    }
    if arguments.worker {
        dqlite_mount::run_worker(|| arguments.setup(limits_begin).map_err(|error| render(&error)));
        return CommandOutcome::Bad;
    }
    let settings = match arguments.validate().and_then(|()| arguments.setup(limits_begin)) {
        Ok((settings, _)) => settings,
        Err(problem) => {
            failed(false, &printable(&render(&problem)));
            return CommandOutcome::Unusable;
        }
    };
    raise_descriptor_limit();
    let Err(problem) = dqlite_mount::run_supervisor(&settings, notify) else { return CommandOutcome::Good };
    let problem = printable(&problem);
    notify(&format!("STATUS=Failed: {problem}"));
    failed(false, &problem)
}

/// Implements `--check`.
fn probe(arguments: &MountArguments) -> CommandOutcome {
    let MountArguments { directory, alive, cluster, .. } = arguments;
    let state = if *alive { "alive" } else { "ready" };
    if let Err(problem) = dqlite_mount::probe(directory, *alive, cluster.timeout()) {
        return failed(
            false,
            &printable(&format!("the mount {} is not {state}: {problem}", directory.display())),
        );
    }
    println!("{state}");
    CommandOutcome::Good
}

/// Lists and deletes databases for the mount, through an SQL client.
struct SqlCatalog {
    client: Client,
    runtime: &'static Runtime,
}

impl SqlCatalog {
    /// Returns the client. If the mount knows the id of its cluster, first restricts the client to that
    /// cluster.
    fn client(&self, cluster: Option<ClusterId>) -> Result<&Client, dqlite::Error> {
        if let Some(cluster) = cluster {
            self.client.keep_to(cluster)?;
        }
        Ok(&self.client)
    }
}

// The crate `dqlite-mount` defines this trait, and takes an error as its rendered message.
impl Catalog for SqlCatalog {
    fn list(&self, cluster: Option<ClusterId>) -> Result<BTreeSet<String>, String> {
        let listed = self.runtime.block_on(async { databases(self.client(cluster)?).await });
        Ok(listed.map_err(|error| explain_read(&error))?.into_iter().map(|database| database.name).collect())
    }

    fn delete(
        &self,
        cluster: Option<ClusterId>,
        name: &str,
        fenced: Option<FencedDeletion<'_>>,
    ) -> Result<(), String> {
        let client = self.client(cluster).map_err(|error| explain_read(&error))?;
        drop_database(self.runtime, client, name, fenced).map_err(|error| render(&error))
    }
}

impl MountArguments {
    /// Returns the settings of the mount and its catalog, without connecting to the cluster yet.
    /// `limits_begin` is whether `--timeout` also applies to the start of a transaction.
    fn setup(&self, limits_begin: bool) -> Result<(MountSettings, Box<dyn Catalog>)> {
        let settings = MountSettings {
            directory: self.directory.clone(),
            uri: self.parameters.uri(&self.cluster, "")?,
            servers: self.cluster.servers().iter().cloned().collect(),
            keeps_to_cluster: !self.parameters.names_cluster(),
            timeout: self.cluster.timeout(),
            limits_begin,
            commit_timeout: self.commit_timeout,
            rights: self.rights(),
            allows_other: self.allow_other,
            removable: self.allow_remove.clone(),
            links: self.links.clone(),
        };
        dqlite_mount::validate(&settings).map_err(anyhow::Error::msg)?;
        Ok((settings, Box::new(SqlCatalog { client: self.cluster.builder()?.build(), runtime: runtime()? })))
    }

    /// Returns the owner, group and file mode that the database files have in the mount.
    fn rights(&self) -> FileOwnership {
        let (user, group) = self.owner.unwrap_or((geteuid().as_raw(), getegid().as_raw()));
        FileOwnership { user, group, mode: self.mode }
    }

    /// Fails if an option could have no effect, or if a link or a parameter is given twice.
    fn validate(&self) -> Result<()> {
        if self.rights().user != geteuid().as_raw() && !self.allow_other {
            bail!("--owner names another user, whom only --allow-other admits: add it");
        }
        for (position, link) in self.links.iter().enumerate() {
            if self.links[..position].iter().any(|other| other.path == link.path) {
                bail!("--link {} is given twice: remove one", link.path.display());
            }
        }
        let names: Vec<&str> = self.parameters.names().collect();
        for (position, name) in names.iter().enumerate() {
            if !PARAMETERS.contains(name) {
                bail!("-p {name} is not for a mount, which takes {}", PARAMETERS.join(", "));
            }
            if names[..position].contains(name) {
                bail!("-p {name} is given twice: remove one");
            }
        }
        Ok(())
    }
}

/// Parses `USER[:GROUP]` into numeric IDs. Each part is a name or a number. The default group is the user's
/// primary group.
fn owner(text: &str) -> Result<(u32, u32)> {
    let (user, group) = text.split_once(':').map_or((text, None), |(user, group)| (user, Some(group)));
    let account = match user.parse() {
        Ok(number) => User::from_uid(Uid::from_raw(number)),
        Err(_) => User::from_name(user),
    };
    let account = account.ok().flatten();
    let user_id = user.parse().ok().or(account.as_ref().map(|account| account.uid.as_raw()));
    let user_id = user_id.with_context(|| format!("there is no user {user:?}: give its number"))?;
    let group_id = match group {
        // The user of a container often has no account on this machine. Such a user usually has a group with
        // the same number.
        None => account.map_or(user_id, |account| account.gid.as_raw()),
        Some(group) => {
            let by_name = || Some(Group::from_name(group).ok()??.gid.as_raw());
            group
                .parse()
                .ok()
                .or_else(by_name)
                .with_context(|| format!("there is no group {group:?}: give its number"))?
        }
    };
    if user_id == u32::MAX || group_id == u32::MAX {
        bail!("{} is no valid number of a user or a group", u32::MAX);
    }
    Ok((user_id, group_id))
}

fn pattern(text: &str) -> Result<Pattern> {
    Pattern::parse(text.trim()).map_err(anyhow::Error::msg)
}

fn mode(text: &str) -> Result<u16> {
    match u16::from_str_radix(text, 8) {
        Ok(mode @ 0o400..=0o777) => Ok(mode),
        _ => Err(anyhow!("expected three octal digits that let the owner read, as in 600 or 660")),
    }
}
