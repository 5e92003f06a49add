//! Checks the command line that `dqlite run` is asked to start, and reports why an application could not be
//! started.
//!
//! With `--lock`, `dqlite run` starts an application only once it holds a lock in the cluster, and kills the
//! application if it loses the lock. A machine may wait for the lock for months, until the machine that holds
//! the lock fails. Some mistakes in the command line would show only during such a failover, so `dqlite run`
//! looks for them before it starts to wait:
//!
//! * The executable is missing, or lacks execute permission. This is an error ([`check`]).
//! * The command, for example `docker run`, only asks a daemon to start the real application. Killing that
//!   command would leave the application running without the lock. [`daemon_client`] recognises well-known
//!   commands of this kind by name, and `dqlite run` refuses them.
//! * The command starts a sandbox with an empty environment, in which the application cannot find the fencing
//!   token of the lock. [`hides_token`] recognises well-known forms, and `dqlite run` refuses them.

use std::ffi::{OsStr, OsString};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use rustix::fs::{Access, access};

use crate::output::printable;

/// Commands that may have a daemon or another machine do their work.
const DAEMON_CLIENTS: &str = "docker docker-compose podman nerdctl ctr kubectl lxc incus machinectl \
    systemd-run systemctl service supervisorctl pm2 ssh";
/// Commands that run their arguments as another command.
const WRAPPERS: &str = "sh bash dash env sudo doas runuser setpriv nice nohup timeout";

/// Returns the word of `command` that names one of the [`DAEMON_CLIENTS`], if there is one. Only the first
/// word is examined, unless that word is one of the [`WRAPPERS`].
pub fn daemon_client(command: &[OsString]) -> Option<String> {
    let line = command.join(OsStr::new(" ")).to_string_lossy().into_owned();
    let is_in = |list: &str, word: &str| list.split(' ').any(|name| word.rsplit('/').next() == Some(name));
    let count = if is_in(WRAPPERS, &command[0].to_string_lossy()) { usize::MAX } else { 1 };
    let client = line.split_whitespace().take(count).find(|word| is_in(DAEMON_CLIENTS, word))?;
    // With `--scope`, `systemd-run` replaces itself with the application, which can therefore be killed.
    (!line.contains(" --scope ")).then(|| client.into())
}

/// Returns whether `command` seems to both enter a PID namespace and remove the fencing token from the
/// environment. The application could then not even tell that it runs under a lock.
pub fn hides_token(command: &[OsString]) -> bool {
    let line = command.join(OsStr::new(" ")).to_string_lossy().into_owned();
    let has_any = |phrases: &[&str]| phrases.iter().any(|phrase| line.contains(phrase));
    has_any(&["--mount-proc", "--unshare-pid", "--unshare-all", "firejail "])
        && has_any(&["env -i ", "--clearenv", "--reset-env", " DQLITE_LOCK_TOKEN "])
        && !has_any(&["DQLITE_LOCK_TOKEN=", "--setenv DQLITE_LOCK_TOKEN"])
}

/// Returns the message and the exit code for an application that could not be started. As in shells, the code
/// is 127 if the executable was not found, and 126 otherwise.
pub fn failure(program: &OsStr, error: &io::Error) -> (String, i32) {
    let code = if error.kind() == ErrorKind::NotFound { 127 } else { 126 };
    (format!("cannot run {}: {error}", printable(&program.to_string_lossy())), code)
}

/// Fails if `program` is missing or not executable. A name without a slash is searched in `PATH`.
pub fn check(program: &OsStr) -> io::Result<()> {
    let places: Vec<PathBuf> = match env::var_os("PATH") {
        _ if program.as_bytes().contains(&b'/') => vec![program.into()],
        Some(path) => env::split_paths(&path).map(|directory| directory.join(program)).collect(),
        // Without `PATH`, libc searches a default path of its own, so nothing can be checked here.
        None => return Ok(()),
    };
    let is_executable = |place: &Path| place.is_file() && access(place, Access::EXEC_OK).is_ok();
    match places.iter().any(|place| is_executable(place)) {
        true => Ok(()),
        false if places.iter().any(|place| fs::metadata(place).is_ok()) => {
            Err(rustix::io::Errno::ACCESS.into())
        }
        false => Err(rustix::io::Errno::NOENT.into()),
    }
}
