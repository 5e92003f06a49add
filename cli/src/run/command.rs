//! Defines the arguments of `dqlite run`, and starts the user's application either directly or under a lock.
//!
//! `dqlite run` starts an unmodified SQLite application with a preloaded library, through which the
//! application can open databases in a dqlite cluster. Without a lock, the process sets `LD_PRELOAD` and
//! replaces itself with the application (`exec`).
//!
//! With `--lock-for` or `--lock`, the same command is started on several machines, and only the one that
//! holds a lock in the cluster runs the application. The process must then stay alive to renew the lock, so
//! this module hands control to [`supervisor::run`].

use std::convert::Infallible;
use std::ffi::OsString;
use std::path::{Path, PathBuf, absolute};
use std::process::{self, Command};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::builder::NonEmptyStringValueParser as NonEmpty;
use dqlite::Client;
use dqlite::tooling::units::duration;

use super::lock::application::{ApplicationArguments, SHELL};
use super::lock::database_path::DatabasePath;
use super::lock::supervisor::{self, LOST_EXIT_CODE, LockSettings};
use super::lock::{fencing, job, mount_watch};
use super::preload::{libraries, preloading};
use super::{inherited, launch};
use crate::cluster::arguments::{ClusterArguments, TlsArguments, address_or_file, explain_read};
use crate::error::{Reword, followed_by, render};
use crate::output::{CommandOutcome, failed, printable, program_name};
use crate::subcommand::{ProcessKind, Properties, Subcommand, is_typed};

const LOCK_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const LOCK_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// Runs a program with support for link files, and optionally with failover
///
/// The command adds dqlite's library preload.so to LD_PRELOAD, so that the program and its child processes
/// can open link files. Without a lock, the command then replaces itself with the program, like the shell's
/// exec. Signal settings, file descriptors, resource limits and the other environment variables are passed on
/// unchanged.
///
/// Link files work under `dqlite run` only if the program uses SQLite as a shared library. A program that has
/// SQLite built in must use a mount instead, or load dqlite's SQLite extension, vfs.so, itself.
///
/// With --lock-for or --lock, the command waits for the application lock before it starts the program. While
/// the program runs, the command renews the lock and forwards signals to the program. If the lock is lost,
/// the command kills the program and all its child processes, and exits with status 75. The command does the
/// same if --health keeps failing, if a mount that the program uses fails, if the program uses a local file
/// in place of its link file, or if the program cannot open its link file while another instance waits.
///
/// A program that uses a mount can run under a lock even if the libraries for link files (preload.so and
/// vfs.so) are not installed.
///
/// The exit status of `dqlite run` is normally that of the program. It is 127 if the program is not found,
/// and 126 if the program cannot be started.
///
/// Example: dqlite run -- sqlite3 notes.db "SELECT * FROM notes"
///
/// Example: dqlite run --lock-for db.sqlite3 -- gunicorn shop.wsgi
#[derive(clap::Args)]
#[command(mut_arg("certificate", |certificate| certificate.requires("locking")))]
#[command(group = clap::ArgGroup::new("locking").args(["lock_for", "lock"]))]
pub struct RunArguments {
    /// Directory that contains preload.so and vfs.so, the two libraries that let a program open link files.
    /// The default is lib/dqlite under the installation prefix, for example /usr/local/lib/dqlite for
    /// /usr/local/bin/dqlite
    #[arg(long, value_name = "DIRECTORY")]
    libraries: Option<PathBuf>,
    /// Wait for the application lock of the database at this path, and run the program only while holding
    /// that lock. If you start the same command on several machines, one machine runs the program and the
    /// other machines wait to take over. PATH is the program's link file, or its database on a mount, and
    /// supplies the addresses and the certificate. An instance takes the lock only if it could write the
    /// cluster's database through PATH
    #[arg(long, value_name = "PATH", conflicts_with = "lock")]
    lock_for: Option<PathBuf>,
    /// Wait for the same lock as --lock-for, but name the database and give -s. A waiting instance is then
    /// not checked, so use this option only for a program that has no link file or mount
    #[arg(long, value_name = "DATABASE", requires = "servers", value_parser = NonEmpty::new())]
    lock: Option<String>,
    /// Time after which the application lock expires if its holder has not renewed it, so that a waiting
    /// `dqlite run` can take over. The range is 1s to 1h. A number without a unit means seconds
    #[arg(long, value_name = "DURATION", default_value = "10s", requires = "locking", value_parser = timeout)]
    lock_timeout: Duration,
    #[command(flatten)]
    application: ApplicationArguments,
    /// Do not wait for the lock. Run the program, such as a cron job, only if the holder of the lock runs on
    /// this machine, and otherwise exit with status 0. The program's writes are refused once that holder has
    /// lost the lock
    #[arg(long, requires = "locking")]
    #[arg(conflicts_with_all = ["before_start", "health", "health_timeout", "startup_time"])]
    if_holder: bool,
    /// Addresses of the nodes of the cluster that stores the application lock, separated by commas.
    /// Alternatively, file://PATH reads the addresses from a cluster.yaml file, which is go-dqlite's format
    /// for a list of nodes. With --lock-for, the options -s, -c and -k override what a mount reports, and a
    /// link file takes none of them
    #[arg(
        short = 's',
        long,
        value_name = "ADDRESS,...",
        value_delimiter = ',',
        requires = "locking",
        value_parser = address_or_file
    )]
    servers: Vec<String>,
    #[command(flatten)]
    tls: TlsArguments,
    /// Program to run, followed by its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "PROGRAM")]
    command: Vec<OsString>,
    /// Whether addresses or a certificate are on the command line.
    #[arg(skip)]
    types_cluster: bool,
}

impl Subcommand for RunArguments {
    fn note_sources(&mut self, given: &clap::ArgMatches) {
        self.types_cluster = is_typed(given, "servers") || is_typed(given, "certificate");
    }

    fn properties(&mut self) -> Properties<'_> {
        Properties::default().kind(ProcessKind::Launcher)
    }
}

fn timeout(text: &str) -> Result<Duration> {
    let timeout = duration(text).map_err(anyhow::Error::msg)?;
    if !(LOCK_TIMEOUT_MIN..=LOCK_TIMEOUT_MAX).contains(&timeout) {
        bail!("expected 1s to 1h; a number alone is seconds");
    }
    Ok(timeout)
}

impl RunArguments {
    /// Runs the application, and ends the process with the application's exit status. If the application
    /// cannot be started, the process exits with 126 or 127.
    ///
    /// Returns only if the libraries are missing or unusable, or if the setup for a lock fails.
    pub fn run(&self) -> CommandOutcome {
        let (program, arguments) = self.command.split_first().expect("clap demands a program");
        let found = libraries(self.libraries.as_deref());
        let found = found.and_then(|directory| Ok((preloading(&directory)?, directory)));
        let error = match (self.lock_settings(), found) {
            (Err(problem), _) => return failed(false, &printable(&render(&problem))),
            (Ok(None), Ok((variables, _))) => {
                inherited::set_variables(&variables);
                inherited::exec(Command::new(program).args(arguments))
            }
            (Ok(Some(wanted)), found) if found.is_ok() || !self.needs_libraries(&wanted) => {
                match launch::check(program) {
                    Ok(()) => {
                        let directory = found.map(|(_, directory)| directory).unwrap_or_default();
                        let Err(error) = self.run_locked(wanted, &directory);
                        return failed(
                            false,
                            &printable(&render(&error.context("the program was not started"))),
                        );
                    }
                    Err(error) => error,
                }
            }
            (_, found) => return failed(false, &found.err().as_ref().map(render).unwrap_or_default()),
        };
        let (problem, code) = launch::failure(program, &error);
        failed(false, &problem);
        process::exit(code)
    }

    /// Returns whether the application cannot run under the lock without the libraries. One that reaches its
    /// database through the file system of `dqlite mount` does not need them.
    fn needs_libraries(&self, wanted: &LockSettings) -> bool {
        self.libraries.is_some() || wanted.path.is_some() && wanted.mount_point.is_none()
    }

    /// Returns the lock that the options ask for, if any.
    fn lock_settings(&self) -> Result<Option<LockSettings>> {
        let timeout = self.lock_timeout;
        let application = self.application.clone();
        if let Some(database) = self.lock.clone() {
            let client = self.client(None)?;
            return Ok(Some(LockSettings {
                client,
                database,
                path: None,
                mount_point: None,
                timeout,
                application,
            }));
        }
        let Some(path) = &self.lock_for else { return Ok(None) };
        let path = absolute(path).with_context(|| path.display().to_string())?;
        let found = DatabasePath::resolve(&path).context("the program was not started")?;
        let cluster = found.cluster(timeout)?;
        let client = if found.mount_point().is_some() {
            self.client(Some(&cluster)).map_err(|problem| {
                followed_by(problem, "If this user cannot read the mount's files, give others with -c and -k")
            })?
        } else {
            if self.types_cluster {
                bail!("-s, -c and -k have no effect: the link file has its own settings. Leave them out");
            }
            let link = path.display();
            cluster.client().reword(|problem| format!("the link {link} does not work: {problem}"))?
        };
        let mount_point = found.mount_point().map(Path::to_owned);
        Ok(Some(LockSettings {
            client,
            database: found.database,
            path: Some(path),
            mount_point,
            timeout,
            application,
        }))
    }

    /// Returns a client for the cluster that the options name. What they leave open is taken from `reported`.
    fn client(&self, reported: Option<&ClusterArguments>) -> Result<Client> {
        let servers = match reported {
            Some(reported) if self.servers.is_empty() => reported.servers(),
            _ => &self.servers,
        };
        let files = self.tls.files().or(reported.and_then(ClusterArguments::tls_files));
        let files = files.map(|(certificate, key)| (certificate.into(), key.into()));
        ClusterArguments::new(servers.into(), files, self.lock_timeout).client()
    }

    /// Runs the application under the lock. `libraries` is empty if nothing is preloaded. Returns only if the
    /// setup fails, with the reason.
    fn run_locked(&self, wanted: LockSettings, libraries: &Path) -> Result<Infallible> {
        if let Some(tool) = launch::daemon_client(&self.command).filter(|_| !self.if_holder) {
            bail!(
                "{tool} may start it through a daemon. `dqlite run` cannot kill such a program, so it would \
                 keep running after the loss of the lock. Put `dqlite run` inside the container or unit, \
                 directly before the program. If {tool} starts nothing that lasts, call it from a script"
            );
        }
        if launch::hides_token(&self.command) {
            bail!("a program in a sandbox without DQLITE_LOCK_TOKEN is not fenced. Pass that variable on");
        }
        if self.application.before_start.is_some() || self.application.health.is_some() {
            launch::check(SHELL.as_ref())
                .with_context(|| format!("--before-start and --health need {SHELL}"))?;
        }
        if let Some(problem) = mount_watch::unfenced_mount(wanted.mount_point.as_deref()) {
            bail!(problem);
        }
        if self.if_holder {
            return self.run_job(wanted, libraries);
        }
        supervisor::run(&wanted, libraries, &self.command).map_err(Into::into)
    }

    /// Replaces this process with the job of `--if-holder`, or exits if the job must not run here.
    fn run_job(&self, wanted: LockSettings, libraries: &Path) -> Result<Infallible> {
        let LockSettings { client, database, path, application, .. } = wanted;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let found = runtime.block_on(job::local_holder(&client, &database));
        // This ends the runtime's threads, so that the environment can be changed.
        drop((client, runtime));
        let holder = match found {
            Ok(Ok(holder)) => holder,
            Ok(Err(reason)) => {
                eprintln!("{}: skipped the job: {reason}", program_name());
                process::exit(0);
            }
            Err(error) => {
                failed(
                    false,
                    &format!("the job was not run: cannot read the lock: {}", explain_read(&error)),
                );
                process::exit(LOST_EXIT_CODE);
            }
        };
        fencing::export_token(holder, &database)?;
        application.export(path.as_deref())?;
        if libraries.is_absolute() {
            inherited::set_variables(&preloading(libraries)?);
        }
        Err(inherited::exec(Command::new(&self.command[0]).args(&self.command[1..])).into())
    }
}
