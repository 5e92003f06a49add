//! Defines the options of `dqlite mount`, and passes them to the crate `dqlite-mount`.
//!
//! That crate implements the [mount]. The `dqlite mount` command runs in one of three modes:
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
//!
//! [mount]: ../../docs/internals/glossary.md#mount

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
use crate::link::parameters::{DEFAULT_TIMEOUT, Parameters};
use crate::output::{CommandOutcome, failed, printable};
use crate::serve::notify::notify;
use crate::serve::raise_descriptor_limit;
use crate::subcommand::{ClusterUse, ProcessKind, Properties, Subcommand};

/// The parameters of `-p` that have an effect on a mount. All others are refused.
const PARAMETERS: [&str; 5] = ["cache_size", "lease", "max_age", "mode", "cluster"];

/// Mounts the cluster's databases as files, for programs with SQLite built in
///
/// The command mounts a FUSE file system on the directory DIR, in which each database appears as DIR/db/NAME.
/// An unmodified SQLite program can open that path, or a symbolic link to it. Transactions are strictly
/// serializable. If the database does not exist yet, the program's first commit creates it.
///
/// The database files in the mount's db directory cannot be renamed or overwritten. They are symbolic links,
/// so `cp -a`, tar and rsync would copy only the links and not the data. Point such tools at the mount's
/// .snapshots directory, which presents each database as a regular file.
///
/// While the cluster is unreachable, opening a new SQLite connection fails after 20 seconds by default, and
/// connections that are already open wait indefinitely. If you pass --timeout, that time limits both opening
/// a connection and starting a transaction. A transaction that cannot start in time fails with "database is
/// locked".
///
/// To stop `dqlite mount` and unmount the directory, send SIGTERM or SIGINT. To stop it without unmounting,
/// for example to restart it with other options, send SIGUSR2. In both cases, open SQLite connections wait up
/// to --timeout for you to start `dqlite mount` on the same directory again.
///
/// After you upgrade dqlite, send SIGHUP to a running `dqlite mount`. The mount then switches to the newly
/// installed executable.
///
/// When an operation on the mount fails, the application receives only a generic SQLite error, such as an I/O
/// error. `dqlite mount` writes the actual reason to its own standard error.
///
/// A running mount presents the databases in the directory DIR/db. While nothing is mounted, DIR/db is a
/// small regular file instead. Leave that file there: it prevents applications from creating a local,
/// unreplicated database under DIR/db by accident.
///
/// Example: dqlite mount -s 10.0.0.1:9001 /mnt/dqlite
#[derive(clap::Args)]
#[command(mut_arg("cluster_name", |name| name.hide(true)))]
#[command(mut_arg("timeout", |timeout| timeout.default_value(DEFAULT_TIMEOUT.0)))]
pub struct MountArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(flatten)]
    parameters: Parameters,
    /// User and group that own the database files in the mount, as names or numeric ids. The default is the
    /// user who runs `dqlite mount`. If you name a different user, also pass --allow-other
    #[arg(long, value_name = "USER[:GROUP]", value_parser = owner)]
    owner: Option<(u32, u32)>,
    /// Permissions of the database files in the mount, in octal as for chmod
    #[arg(long, value_name = "OCTAL", default_value = "600", value_parser = mode)]
    mode: u16,
    /// Allow other users to access the mount, subject to the file permissions set by --owner and --mode. By
    /// default, only the user who runs `dqlite mount` has access. If that user is not root, this option
    /// requires the line user_allow_other in /etc/fuse.conf
    #[arg(long)]
    allow_other: bool,
    /// Allow programs to delete the named databases from the cluster by removing the database files from the
    /// mount. In a name, `*` matches any text. By default, removing a database file fails
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = pattern)]
    allow_remove: Vec<Pattern>,
    /// Create a symbolic link at PATH that points to the database NAME in the mount. Use this option for an
    /// application whose database path cannot be configured. If a program later replaces the symbolic link,
    /// the mount logs an error and `dqlite mount --check` fails. Repeat the option to create several links
    #[arg(long = "link", value_name = "PATH=NAME", value_parser = WatchedLink::parse)]
    links: Vec<WatchedLink>,
    /// Return an error to the application if the cluster has neither confirmed nor rejected a commit within
    /// this time. The transaction may have been committed despite the error, so an application that retries
    /// it can store the data twice. A number without a unit means seconds. By default, a commit waits until
    /// its outcome is known
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    commit_timeout: Option<Duration>,
    /// Check the mount that is already running on DIR, instead of mounting. The exit status is 0 if the mount
    /// responds, the symbolic links created by its --link options are intact, and the cluster is reachable.
    /// `cat DIR/.ready` performs the same check
    #[arg(long)]
    check: bool,
    /// Make --check test only that the mount is running. Normally, --check also fails if the cluster is
    /// unreachable, or if a symbolic link created by --link was replaced. Use this option for liveness
    /// probes. `cat DIR/.health` performs the same check
    #[arg(long)]
    alive: bool,
    #[arg(long = WORKER_OPTION, hide = true)]
    worker: bool,
    /// Empty directory to use as the mount point
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Whether `--timeout` also applies to the start of a transaction. Its default does not.
    #[arg(skip)]
    limits_begin: bool,
}

impl Subcommand for MountArguments {
    fn note_sources(&mut self, given: &clap::ArgMatches) {
        self.limits_begin = given.value_source("timeout") != Some(ValueSource::DefaultValue);
    }

    fn properties(&mut self) -> Properties<'_> {
        let properties = match self.check {
            true => Properties::default(),
            false => Properties::connecting(&mut self.cluster, ClusterUse::Application),
        };
        let reason = "--check asks the running mount, which has its own options";
        properties
            .kind(ProcessKind::Service)
            .unused_if(!self.check, &["alive"], "it needs --check")
            .unused_if(self.check, &["servers", "cert", "key", "parameter", "commit-timeout"], reason)
            .unused_if(self.check, &["owner", "mode", "allow-other", "allow-remove", "link"], reason)
    }
}

/// Runs the supervisor, the worker or the check.
pub fn run(arguments: &MountArguments) -> CommandOutcome {
    if arguments.check {
        return probe(arguments);
    }
    if arguments.worker {
        dqlite_mount::run_worker(|| arguments.setup().map_err(|error| render(&error)));
        return CommandOutcome::Bad;
    }
    let settings = match arguments.validate().and_then(|()| arguments.setup()) {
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
    fn setup(&self) -> Result<(MountSettings, Box<dyn Catalog>)> {
        let settings = MountSettings {
            directory: self.directory.clone(),
            uri: self.parameters.uri(&self.cluster, "")?,
            servers: self.cluster.servers().iter().cloned().collect(),
            keeps_to_cluster: !self.parameters.names_cluster(),
            timeout: self.cluster.timeout(),
            limits_begin: self.limits_begin,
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
            bail!("--owner names another user, who can access the mount only if you add --allow-other");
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
    let user_id = user_id
        .with_context(|| format!("there is no user {user:?}: check the name, or give a numeric user id"))?;
    let group_id = match group {
        // The user of a container often has no account on this machine. Such a user usually has a group with
        // the same number.
        None => account.map_or(user_id, |account| account.gid.as_raw()),
        Some(group) => {
            let by_name = || Some(Group::from_name(group).ok()??.gid.as_raw());
            group.parse().ok().or_else(by_name).with_context(|| {
                format!("there is no group {group:?}: check the name, or give a numeric group id")
            })?
        }
    };
    if user_id == u32::MAX || group_id == u32::MAX {
        bail!("{} is not a valid user id or group id", u32::MAX);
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
