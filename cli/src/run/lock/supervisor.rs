//! Runs the main process of `dqlite run --lock`, from the wait for the lock to the final exit status.
//!
//! `dqlite run --lock` is started on several machines, and runs an application only on the machine that holds
//! a lock in the cluster. The lock is a lease: the application may run only until a deadline, and renewing
//! the lock extends that deadline. [`run`] takes these steps:
//!
//! 1. It starts the [`guard`], a helper process that will start the application, and will kill it if the
//!    deadline passes. The guard is a separate process so that it works even if this process hangs.
//! 2. It waits for the lock, and then keeps renewing it. It sends each new deadline to the guard, and the
//!    first deadline makes the guard start the application. Signals that this process receives are passed to
//!    the application through the guard.
//! 3. It stops renewing when the application exits, when the lock is lost, or at any other event that
//!    [`StopReason`] lists.
//! 4. It makes sure that no process of the application is left, and only then releases the lock. Otherwise
//!    another machine could start the application while the old one still runs.
//! 5. It exits with the application's exit status. If `dqlite run` or the guard had to kill the application,
//!    for example because the lock was lost, the exit code is instead 75 (`EX_TEMPFAIL`, "try again").

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{self, ExitStatus};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use dqlite::Client;
use dqlite::tooling::lock_database::lock_database_of;
use ring::rand::{SystemRandom, generate};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::application::ApplicationArguments;
use super::clock::now;
use super::descendants::{Descendants, Survivor};
use super::fencing::export_token;
use super::guard::{self, GuardCommand, GuardReport};
use super::health::HealthWatch;
use super::link_watch::LinkWatch;
use super::requests::{LockFailure, LockRequests};
use super::rules::Time;
use super::standby::StandbyCheck;
use super::statements::ContenderIdentity;
use super::{handover, mount_watch, signals, systemd};
use crate::cluster::locks::Instance;
use crate::database::list::{databases, shown};
use crate::output::{failed, print_warning, printable};
use crate::run::preload::preloading;
use crate::run::{inherited, launch};
use crate::serve::notify::notify;

/// Exit code after the lock was lost or given up. This is `EX_TEMPFAIL`, which asks the caller to try again.
pub const LOST_EXIT_CODE: i32 = 75;
/// Maximum time for releasing the lock. If the release takes longer, the lock is left to expire.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// The lock under which an application shall run.
pub struct LockSettings {
    /// Client of the cluster that stores the lock.
    pub client: Client,
    /// Name of the locked database.
    pub database: String,
    /// The absolute path of `--lock-for`.
    pub path: Option<PathBuf>,
    /// The mount to which that path leads.
    pub mount_point: Option<PathBuf>,
    /// The value of `--lock-timeout`.
    pub timeout: Duration,
    pub application: ApplicationArguments,
}

/// Event that makes this process stop waiting for the lock, or stop renewing it.
enum StopReason {
    /// The guard has sent its final report. `None` means that the guard has died without a report.
    Guard(Option<GuardReport>),
    /// The lock was lost, or the cluster refuses to grant it.
    LockFailed(LockFailure),
    /// The deadline has passed, and the guard has not reported that yet.
    Overdue,
    /// The application can no longer use its database, or writes to a local file. Contains the reason.
    DatabaseLost(String),
    /// The command of `--health` keeps failing. Contains the reason.
    Unhealthy(String),
    /// This signal has cancelled the wait for the lock.
    Cancelled(i32),
}

/// Runs the application `command` under the lock, and then ends the process. Returns only if the setup fails.
/// The process must have no other thread.
///
/// `libraries` is the directory of the library to preload, or empty if nothing is preloaded.
pub fn run(wanted: &LockSettings, libraries: &Path, command: &[OsString]) -> io::Result<Infallible> {
    let identity = identity(wanted.timeout, &command[0])?;
    let holder = identity.token;
    let token = export_token(holder, &wanted.database)?;
    let rules = wanted.application.export(wanted.path.as_deref())?;
    // The relay comes first, so that its helper process does not count as a part of the application.
    let relay = systemd::Relay::create()?;
    let descendants = Descendants::adopt()?;
    let links = LinkWatch::new(&wanted.database, wanted.path.clone(), holder, rules, descendants.clone())?;
    let preparation = wanted.application.before_start.as_deref().filter(|command| !command.is_empty());
    let guard =
        systemd::with_relay(relay.as_ref(), || guard::start(&token, libraries, preparation, command))?;
    guard.set_nonblocking(true)?;
    let (deadline, deadlines) = watch::channel(None);
    let cancellation = signals::relay(guard.try_clone()?, deadlines.clone())?;
    let (main_process, relayed_process) = mpsc::channel();
    if let Some(relay) = relay {
        relay.start(relayed_process, descendants.clone())?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _context = runtime.enter();
    let reports = tokio::net::UnixStream::from_std(guard.try_clone()?)?;
    let standby = wanted.path.clone().map(|path| StandbyCheck::new(path, &wanted.database, wanted.timeout));
    if standby.is_none() {
        runtime.spawn(warn_unless_existing(wanted.client.clone(), wanted.database.clone()));
    }
    let mut contest =
        LockRequests::new(&wanted.client, &wanted.database, identity, preparation.is_some(), standby);
    let variables = preloading(libraries).ok().filter(|_| libraries.is_absolute()).unwrap_or_default();
    let lock = wanted.client.database(&lock_database_of(&wanted.database));
    let health = HealthWatch::new(&wanted.application, variables, lock, holder, wanted.path.is_some());
    let extend = |until| {
        if deadline.borrow().is_none() {
            links.start();
        }
        if *deadline.borrow() != Some(until) {
            // If the guard does not read its socket and the message is lost, the guard keeps the earlier
            // deadline, which is safe.
            let _ = guard::send(&guard, &GuardCommand::RunUntil(until));
            deadline.send_replace(Some(until));
        }
    };
    let start = Notify::new();
    let started = |pid| {
        notify("STATUS=Running the program");
        // There is a receiver only under systemd.
        let _ = main_process.send(pid);
        start.notify_one();
    };
    let unhealthy = async {
        tokio::select! {
            () = start.notified() => {}
            () = systemd::feed_watchdog() => {}
        }
        health.failure(signals::is_stopping).await
    };
    let mut takeovers = deadlines.clone();
    let unable = async {
        let _ = takeovers.wait_for(Option::is_some).await;
        tokio::select! {
            problem = database_loss(wanted, holder, &links, descendants.clone()) => problem,
            never = health.publish(|| links.has_used_database()) => match never {},
        }
    };
    let end = runtime.block_on(async {
        tokio::select! {
            biased;
            report = guard::report(reports, started) => StopReason::Guard(report),
            () = overdue(deadlines) => StopReason::Overdue,
            Ok(signal) = cancellation => StopReason::Cancelled(signal),
            problem = unhealthy => StopReason::Unhealthy(problem),
            problem = unable => StopReason::DatabaseLost(problem),
            defeat = contest.contend(extend) => StopReason::LockFailed(defeat),
        }
    });
    // After a report of the guard, only a health check can be left.
    let is_clear = matches!(end, StopReason::Guard(Some(_))) && wanted.application.health.is_none();
    let killed = if is_clear { Ok(()) } else { descendants.end() };
    let status = announce(&end, &killed, &contest, wanted.timeout, &command[0]);
    if killed.is_err() {
        // A process of the application has survived, so the lock must not be released. Until the lock
        // expires, systemd or the container runtime can react to this exit by killing the remaining
        // processes.
        process::exit(LOST_EXIT_CODE);
    }
    runtime.block_on(release(&end, &health, &mut contest));
    exit(&end, status, &links)
}

/// Counts a failure of the application, if it has failed, and releases the lock.
async fn release(end: &StopReason, health: &HealthWatch<'_>, contest: &mut LockRequests) {
    if let Some(reason) = application_failure(end).filter(|_| !signals::is_stopping()) {
        let pauses =
            matches!(end, StopReason::Unhealthy(_) | StopReason::Guard(Some(GuardReport::NotPrepared(_))));
        let _ = timeout(RELEASE_TIMEOUT, health.record_failure(&reason, pauses)).await;
    }
    let left = timeout(RELEASE_TIMEOUT, contest.leave()).await;
    if matches!(end, StopReason::Guard(Some(GuardReport::Ended { .. }))) && !matches!(left, Ok(Ok(()))) {
        print_warning(&format!(
            "the lock of {} may not have been released, so other instances may have to wait until it expires",
            contest.name
        ));
    }
}

/// Returns what has gone wrong with the application. Returns `None` if it has ended normally, or only because
/// the lock was lost.
fn application_failure(end: &StopReason) -> Option<String> {
    match end {
        StopReason::Guard(Some(GuardReport::Ended { status: 0, leftovers: 0 })) => None,
        StopReason::Guard(Some(GuardReport::Ended { status: 0, .. })) => {
            Some("the program has left the foreground".into())
        }
        StopReason::Guard(Some(GuardReport::Ended { status, .. })) => {
            Some(format!("the program has ended ({})", ExitStatus::from_raw(*status)))
        }
        StopReason::Guard(Some(GuardReport::NotPrepared(status))) => {
            Some(format!("--before-start has failed ({})", ExitStatus::from_raw(*status)))
        }
        StopReason::Guard(Some(GuardReport::NotStarted(number))) => {
            Some(format!("the program cannot be run: {}", io::Error::from_raw_os_error(*number)))
        }
        StopReason::DatabaseLost(problem) | StopReason::Unhealthy(problem) => {
            Some(format!("the program was killed: {problem}"))
        }
        _ => None,
    }
}

/// Takes a last look at the application's files, and ends this process, normally with `status`.
fn exit(end: &StopReason, status: ExitStatus, links: &LinkWatch) -> ! {
    if !matches!(end, StopReason::DatabaseLost(_))
        && let Some(problem) = links.final_failure()
    {
        failed(false, &printable(&format!("the program's work is not replicated: {problem}")));
        if status.success() {
            process::exit(LOST_EXIT_CODE);
        }
    }
    match status.signal() {
        Some(signal) => inherited::die_of(signal),
        None => process::exit(status.code().unwrap_or(1)),
    }
}

/// Waits until the running application of `holder` can no longer use its database, and returns the reason.
async fn database_loss(
    wanted: &LockSettings,
    holder: i64,
    links: &Arc<LinkWatch>,
    processes: Descendants,
) -> String {
    let lock = wanted.client.database(&lock_database_of(&wanted.database));
    let mount_failure = mount_watch::failure(
        &wanted.database,
        wanted.mount_point.clone(),
        processes,
        links.is_connected.clone(),
    );
    tokio::select! {
        problem = mount_failure => problem,
        problem = links.failure() => problem,
        problem = handover::reason(links, lock, holder) => problem,
    }
}

/// Creates the identity of this process, with a new random token.
fn identity(timeout: Duration, program: &OsStr) -> io::Result<ContenderIdentity> {
    let token = generate(&SystemRandom::new()).map_err(|_| io::Error::other("no random numbers"))?;
    let instance = Instance {
        host: std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().into(),
        pid: process::id(),
        program: Path::new(program).file_name().unwrap_or_default().to_string_lossy().into(),
    };
    Ok(ContenderIdentity { token: i64::from_le_bytes(token.expose()), timeout, instance })
}

/// Prints a warning if the cluster has no database `name`. The name may be mistyped, and instances that lock
/// different names do not exclude each other.
async fn warn_unless_existing(client: Client, name: String) {
    if databases(&client).await.is_ok_and(|all| all.iter().all(|database| database.name != name)) {
        let advice = match name.contains('/') || Path::new(&name).exists() {
            true => "--lock takes the name of the database, not a path. For a path, use --lock-for",
            false => "All instances must lock the same name",
        };
        print_warning(&format!("there is no database {} yet. {advice}", shown(&name)));
    }
}

/// Completes when the latest deadline has passed. This lets `dqlite run` kill the application itself if the
/// guard has been stopped, for example with SIGSTOP.
async fn overdue(mut deadlines: watch::Receiver<Option<Time>>) {
    loop {
        let deadline = *deadlines.borrow_and_update();
        let left = deadline.map_or(Duration::MAX, |deadline| deadline.saturating_sub(now()));
        if timeout(left, deadlines.changed()).await.is_err() {
            return;
        }
    }
}

/// Prints why the application was killed or could not run, and returns the status with which this process
/// must exit. `killed` is the result of killing the application's processes. No error is printed if the
/// application has exited by itself, or if a signal has cancelled the wait.
fn announce(
    end: &StopReason,
    killed: &Result<(), Survivor>,
    contest: &LockRequests,
    timeout: Duration,
    program: &OsStr,
) -> ExitStatus {
    let name = &contest.name;
    let lost = |reason: &str| match killed {
        Ok(()) => (format!("killed the program: {reason}"), LOST_EXIT_CODE),
        Err(survivor) => {
            (format!("the program still runs, end it now: {survivor}; {reason}"), LOST_EXIT_CODE)
        }
    };
    let (problem, code) = match end {
        StopReason::Guard(Some(GuardReport::Ended { status, leftovers })) => {
            if *leftovers > 0 {
                print_warning("the program has ended, so the processes that it has left behind were killed");
            }
            return ExitStatus::from_raw(*status);
        }
        StopReason::Cancelled(signal) => return ExitStatus::from_raw(*signal),
        StopReason::Guard(Some(GuardReport::NotStarted(number))) => {
            launch::failure(program, &io::Error::from_raw_os_error(*number))
        }
        StopReason::LockFailed(LockFailure::Refused(refusal)) => (refusal.clone(), 1),
        StopReason::Guard(Some(GuardReport::Expired)) | StopReason::Overdue => {
            let cause =
                contest.problem.as_deref().unwrap_or("no answer came in time, or this process was paused");
            lost(&format!("the lock of {name} was not renewed in {timeout:?}: {cause}"))
        }
        StopReason::LockFailed(LockFailure::Replaced) => {
            lost(&format!("the lock of {name} was taken over or deleted"))
        }
        StopReason::Guard(Some(GuardReport::NotPrepared(_))) => {
            let reason = application_failure(end).unwrap_or_default();
            (format!("the program was not started: {reason}"), LOST_EXIT_CODE)
        }
        StopReason::DatabaseLost(problem) | StopReason::Unhealthy(problem) => lost(problem),
        StopReason::Guard(None) => lost(&format!("the process {} has died", guard::NAME)),
    };
    failed(false, &printable(&problem));
    ExitStatus::from_raw(code << 8)
}
