//! Defines the arguments of `dqlite run`, and starts the user's application either directly or under a lock.
//!
//! `dqlite run` starts an unmodified SQLite application with a preloaded library, through which the
//! application can open databases in a dqlite cluster. Without `--lock`, the process sets `LD_PRELOAD` and
//! replaces itself with the application (`exec`).
//!
//! With `--lock`, the same command is started on several machines, and only the one that holds a lock in the
//! cluster runs the application. The process must then stay alive to renew the lock, so this module hands
//! control to [`supervisor::run`].

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{self, Command};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use clap::builder::NonEmptyStringValueParser as NonEmpty;
use dqlite::tooling::units::duration;

use super::lock::supervisor::{self, LockSettings};
use super::preload::{libraries, preloading};
use super::{inherited, launch};
use crate::cluster::arguments::{ClusterArguments, TlsArguments, address_or_file};
use crate::error::render;
use crate::output::{CommandOutcome, failed, print_warning};

const LOCK_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const LOCK_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// Runs a program so that its SQLite can open link files, or on one machine at a time
///
/// The program takes the place of this process, with preload.so in LD_PRELOAD, which its children inherit.
/// Signals, descriptors, limits and the rest of the environment stay as they are.
/// Preloading reaches a SQLite in a shared library. A program with its own SQLite must load the extension
/// vfs.so instead, or use a mount. The exit code is that of the program, or 127 if it is not found, or 126 if
/// it cannot be started.
///
/// With --lock, this process first waits for the lock, and then stays to renew it and to pass on signals. If
/// it loses the lock, or the program its mount or link, it kills the program and all its children, and the
/// exit code is 75. It preloads nothing if the libraries are not installed.
#[derive(clap::Args)]
#[command(mut_arg("certificate", |certificate| certificate.requires("lock")))]
pub struct RunArguments {
    /// Directory with preload.so and vfs.so. By default lib/dqlite in the prefix of this program
    #[arg(long, value_name = "DIRECTORY")]
    libraries: Option<PathBuf>,
    /// Run the program only while no other `run` holds the lock of this database
    #[arg(long, value_name = "DATABASE", requires = "servers", value_parser = NonEmpty::new())]
    lock: Option<String>,
    /// Time after which a lock that was not renewed passes to a waiter: seconds, or as in 1m
    #[arg(long, value_name = "DURATION", default_value = "10s", requires = "lock", value_parser = timeout)]
    lock_timeout: Duration,
    /// Servers of the cluster that has the lock, with commas between them, or file://PATH of a cluster.yaml
    #[arg(
        short = 's',
        long,
        value_name = "ADDRESS,...",
        value_delimiter = ',',
        requires = "lock",
        value_parser = address_or_file
    )]
    servers: Vec<String>,
    #[command(flatten)]
    tls: TlsArguments,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "PROGRAM")]
    command: Vec<OsString>,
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
    /// Returns only if the libraries are missing or unusable, or if the setup for `--lock` fails.
    pub fn run(&self) -> CommandOutcome {
        let (program, arguments) = self.command.split_first().expect("clap demands a program");
        let found = libraries(self.libraries.as_deref());
        let found = found.and_then(|directory| Ok((preloading(&directory)?, directory)));
        let error = match (&self.lock, found) {
            (None, Ok((variables, _))) => {
                inherited::set_variables(&variables);
                inherited::exec(Command::new(program).args(arguments))
            }
            // With `--lock`, the libraries are optional unless `--libraries` names them. An application that
            // reaches its database through the file system of `dqlite mount` does not need them.
            (Some(database), found) if found.is_ok() || self.libraries.is_none() => {
                match launch::check(program) {
                    Ok(()) => {
                        let directory = found.map(|(_, directory)| directory).unwrap_or_default();
                        return failed(false, &render(&self.run_locked(database, &directory)));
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

    /// Runs the application under the lock of `database`. `libraries` is empty if nothing is preloaded.
    /// Returns only if the setup fails, with the reason.
    fn run_locked(&self, database: &str, libraries: &Path) -> anyhow::Error {
        let files = self.tls.files().map(|(certificate, key)| (certificate.into(), key.into()));
        let client = match ClusterArguments::new(self.servers.clone(), files, self.lock_timeout).client() {
            Ok(client) => client,
            Err(problem) => return problem,
        };
        if let Some(asker) = launch::daemon_client(&self.command) {
            print_warning(&format!(
                "{asker} may only ask a daemon to run the program, which would survive the loss of the lock. \
                 Put `dqlite run --lock` inside the container or unit, directly before the program"
            ));
        }
        if launch::hides_token(&self.command) {
            print_warning(
                "a program in a sandbox without DQLITE_LOCK_TOKEN is not fenced on a link. Pass that \
                 variable on, or use a mount",
            );
        }
        // The application must not inherit `DQLITE_LOCK`, which stands for `--lock`. Otherwise a `dqlite run`
        // that the application starts would wait for the lock that this process holds.
        inherited::remove_variable("DQLITE_LOCK");
        let wanted = LockSettings { client, database, timeout: self.lock_timeout };
        let Err(error) = supervisor::run(&wanted, libraries, &self.command);
        anyhow!(error).context("cannot supervise the program")
    }
}
