//! Defines the options of `dqlite run` that describe an application under a lock: the files that it may keep
//! local, the command that prepares its start, and the check of its health.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf, absolute};
use std::time::Duration;

use dqlite::tooling::link_files::{LOCAL_RULES_VARIABLE, LocalFileRules};
use dqlite::tooling::units::{duration, positive_duration};
use dqlite_mount::mount_points;

use super::database_path::follow;
use crate::run::inherited;

/// The shell that runs `--before-start` and `--health`. The application's `PATH` may lack it.
pub const SHELL: &str = "/bin/sh";
/// The variables of the options that concern only this `dqlite run`. If the application inherited them, a
/// `dqlite run` that it starts would wait for the lock that this process holds, or repeat its migrations.
const OWN_VARIABLES: [&str; 8] = [
    "DQLITE_LOCK",
    "DQLITE_LOCK_FOR",
    "DQLITE_IF_HOLDER",
    "DQLITE_LOCAL",
    "DQLITE_BEFORE_START",
    "DQLITE_HEALTH",
    "DQLITE_HEALTH_TIMEOUT",
    "DQLITE_STARTUP_TIME",
];

/// The options that describe an application under a lock.
#[derive(clap::Args, Clone)]
#[group(skip)]
pub struct ApplicationArguments {
    /// Let the program write ordinary SQLite files that match this pattern, although they are lost at a
    /// failover. Otherwise a program under a lock cannot write such a file in the directory of a link. In the
    /// pattern, * stands for any characters. A pattern with a slash is compared with a file's whole path, and
    /// any other with its name. Repeat the option for several patterns
    #[arg(long, value_name = "PATTERN", requires = "locking")]
    local: Vec<PathBuf>,
    /// Run this shell command under the lock before the program starts, for example to migrate the database.
    /// The command runs at every takeover, so it must be safe to repeat. If it fails, the program is not
    /// started, and the lock is released
    #[arg(long, value_name = "COMMAND", requires = "locking")]
    pub before_start: Option<OsString>,
    /// Check the running program with this shell command, which must exit with status 0 while the program
    /// works. If the command keeps failing after --startup-time, the program is killed, and the lock is
    /// released. Failures do not count while the cluster accepts no writes
    #[arg(long, value_name = "COMMAND", requires = "locking")]
    pub health: Option<OsString>,
    /// Time for which --health must keep failing. The command runs six times in this time, and may take a
    /// third of it. A number without a unit means seconds
    #[arg(long, value_name = "DURATION", default_value = "30s", requires = "locking")]
    #[arg(value_parser = positive_duration)]
    pub health_timeout: Duration,
    /// Time that the program may need to start. Until then, failures of --health do not count. With
    /// --lock-for, `dqlite status --require-holder` reports a program that has not opened its database by
    /// then. A number without a unit means seconds
    #[arg(long, value_name = "DURATION", default_value = "2m", requires = "locking", value_parser = duration)]
    pub startup_time: Duration,
}

impl ApplicationArguments {
    /// Prepares the environment that the application inherits, and returns the rules for its local files.
    /// `link` is the absolute path of `--lock-for`. The process must have no other thread.
    pub fn export(&self, link: Option<&Path>) -> io::Result<LocalFileRules> {
        // Under nested locks, the rules of the outer `dqlite run` continue to apply.
        let mut rules = LocalFileRules::inherited().unwrap_or_default();
        for pattern in &self.local {
            let has_slash = pattern.as_os_str().as_bytes().contains(&b'/');
            rules.patterns.push(if has_slash { resolved(pattern)? } else { pattern.clone() });
        }
        if let Some(link) = link {
            let mounts = mount_points();
            let (target, mount) = follow(&mounts, link);
            let own = link.parent().and_then(|directory| directory.canonicalize().ok());
            rules
                .link_directories
                .extend(own.filter(|own| !mounts.iter().any(|mount| own.starts_with(mount))));
            rules.link_directories.extend(target.parent().filter(|_| mount.is_none()).map(Path::to_owned));
            rules.link_directories.dedup();
        }
        inherited::set_variables(&[(LOCAL_RULES_VARIABLE, rules.encode())]);
        for name in OWN_VARIABLES {
            inherited::remove_variable(name);
        }
        Ok(rules)
    }
}

/// Makes `pattern` absolute, and follows the symbolic links in those of its directories that exist, as SQLite
/// does with the paths that it opens. A pattern that begins with a star already covers any directory.
fn resolved(pattern: &Path) -> io::Result<PathBuf> {
    if pattern.as_os_str().as_bytes().starts_with(b"*") {
        return Ok(Path::new("/").join(pattern));
    }
    let pattern = absolute(pattern)?;
    let real = |start: &Path| Some(start.canonicalize().ok()?.join(pattern.strip_prefix(start).ok()?));
    let found = pattern.ancestors().skip(1).find_map(real);
    Ok(found.unwrap_or(pattern))
}
