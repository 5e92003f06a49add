//! Implements the supervisor process of `dqlite mount`, which mounts the file system and keeps one worker
//! process serving it.
//!
//! The worker, a child process, answers the kernel's FUSE requests. For that it needs file descriptors, above
//! all those of `/dev/fuse` and of an in-memory file in which it saves its state. If only the worker held
//! these descriptors, its exit would break the [mount] and every database that an application has open there.
//! So the supervisor keeps the descriptors open too, and passes them to the next worker.
//!
//! The supervisor runs an event loop on its main thread:
//!
//! * At the start, it mounts the file system, or takes over the descriptors from a worker that an earlier
//!   `dqlite mount` has left behind.
//! * If the worker crashes, the supervisor starts another worker. If no worker stays up within `--timeout`,
//!   the mount ends.
//! * On SIGHUP, it replaces the worker by one from the installed executable, which may be a newer release.
//! * On SIGTERM, SIGINT or SIGUSR2, it exits. If applications still have files open, the worker stays alive
//!   and keeps the descriptors. That worker makes new transactions wait until the next `dqlite mount` takes
//!   over. The exception is a supervisor that is process 1 of a container, because the kernel kills the
//!   worker when that process exits. Such a supervisor lets the worker wait briefly for open write
//!   transactions, and then ends the mount, which makes all open connections fail.
//!
//! A replacement has two steps. The new worker is first *prepared*: it starts, and checks its settings. Only
//! then is the old worker told to exit, and the new worker gets the descriptors once the old worker is gone.
//! So a failed upgrade leaves the old worker serving, and two workers never serve at once.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::collections::VecDeque;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};
use std::{env, thread};

use dqlite_client::pages::temporary_file;
use signal_hook::consts::{SIGHUP, SIGKILL, SIGUSR2};

use super::channel::{ControlChannel, ControlMessage, HANDOVER_GRACE, ReceivedControlMessage};
use super::descriptors::MountDescriptors;
use super::events::{abort_at_panic, watch_signals};
use super::mount_table::{self, DEVICE};
use super::{handover_socket, mount_point};
use crate::databases::ClusterName;
use crate::file_name::{DIRECTORY_NAME, resolve};
use crate::settings::{MountSettings, WORKER_OPTION};
use crate::{log, records};

/// Time within which a worker must reply to a command, in addition to any waiting that the command involves.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// Time that the worker of a just killed supervisor gets to start listening for the next supervisor.
const PREDECESSOR_WAIT: Duration = Duration::from_secs(2);
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// Minimum lifetime of a worker that counts as a successful start. If a worker crashes sooner, the timeout
/// for getting a working worker keeps running.
const STABLE_WORKER_AGE: Duration = Duration::from_secs(2);
/// Path of this process's executable, which works even if the file was replaced or removed.
const RUNNING_PROGRAM: &str = "/proc/self/exe";

enum MountSupervisorEvent {
    Signal(i32),
    /// A message from the worker with this number, or the exit of that worker.
    Worker(u64, ReceivedControlMessage),
}

/// Reason why the supervisor has stopped serving a mount.
#[derive(PartialEq)]
enum MountEndReason {
    Stopped,
    Aborted,
}

/// A worker process: a child of this supervisor, or a worker that an earlier supervisor has left behind.
struct SupervisedWorker {
    number: u64,
    channel: ControlChannel,
    child: Option<Child>,
    started_at: Instant,
}

impl SupervisedWorker {
    /// Kills the worker if it is a child of this process, and waits for its exit status.
    fn kill(&mut self) -> Option<ExitStatus> {
        let mut child = self.child.take()?;
        let _ = child.kill();
        child.wait().ok()
    }
}

struct MountSupervisor<'a> {
    settings: &'a MountSettings,
    /// Reports a state, such as `READY=1`, to the service manager.
    notify: fn(&str),
    /// Path at which an upgrade installs the new executable.
    installed_program: PathBuf,
    sender: Sender<MountSupervisorEvent>,
    events: Receiver<MountSupervisorEvent>,
    /// Events that arrived while the supervisor was waiting for a particular worker.
    deferred: VecDeque<MountSupervisorEvent>,
    last_number: u64,
    /// Number of the worker that is serving.
    serving: u64,
    /// Start of the current series of workers that have failed to start or have crashed early.
    failing_since: Option<Instant>,
}

/// Runs the supervisor until it is told to stop. `notify` reports states such as `READY=1` to the service
/// manager.
pub fn run(settings: &MountSettings, notify: fn(&str)) -> Result<(), String> {
    abort_at_panic();
    let (sender, events) = mpsc::channel();
    watch_signals(sender.clone(), MountSupervisorEvent::Signal)?;
    if !Path::new(DEVICE).exists() {
        return Err(format!(
            "there is no {DEVICE}: load the module fuse, or give the container this device. `dqlite run` \
             needs no FUSE"
        ));
    }
    let mut supervisor = MountSupervisor {
        settings,
        notify,
        installed_program: installed_program(),
        sender,
        events,
        deferred: VecDeque::new(),
        last_number: 0,
        serving: 0,
        failing_since: None,
    };
    loop {
        let (worker, descriptors) = match supervisor.start() {
            Err(_) if supervisor.is_told_to_stop() => {
                log::say("stopped before anything was mounted");
                return Ok(());
            }
            started => started?,
        };
        if supervisor.supervise(worker, &descriptors)? == MountEndReason::Stopped {
            return Ok(());
        }
        log::say("the kernel has aborted the mount, and its connections with it: restart their programs");
    }
}

/// Returns the path by which the `dqlite` command was started. Symbolic links in the path are not resolved,
/// because an upgrade may change them.
fn installed_program() -> PathBuf {
    let running = env::current_exe().unwrap_or_else(|_| RUNNING_PROGRAM.into());
    let typed = PathBuf::from(env::args_os().next().unwrap_or_default());
    let search_path = env::var_os("PATH").unwrap_or_default();
    let mut paths =
        env::split_paths(&search_path).chain([".".into()]).map(|directory| directory.join(&typed));
    paths.find(|path| path.canonicalize().is_ok_and(|path| path == running)).unwrap_or(running)
}

impl MountSupervisor<'_> {
    /// Mounts the file system, or takes over an earlier mount. Returns a prepared worker, and the descriptors
    /// of a mount that no other worker is serving.
    fn start(&mut self) -> Result<(SupervisedWorker, MountDescriptors), String> {
        let path = resolve(&self.settings.directory)?;
        let spill = temporary_file::create();
        let mut predecessor = self.find_predecessor(&path)?;
        let is_attached = predecessor.as_ref().is_some_and(|(_, earlier, _)| earlier.attached().is_some());
        let beneath = if is_attached { None } else { Some(mount_point::prepare(&path)?) };
        let earlier_cluster = predecessor.as_ref().map(|(.., cluster)| cluster);
        let prepared = self.prepare_first(&path, earlier_cluster);
        let (worker, cluster) = prepared.map_err(|problem| format!("{problem}. Nothing was mounted"))?;

        if let Some((mut other, earlier, _)) = predecessor.take_if(|(.., theirs)| !theirs.is_same(&cluster)) {
            log::say("closing the connections of the earlier mount, which was for another cluster");
            self.dismiss(&mut other, &ControlMessage::End);
            earlier.unmount()?;
        }
        let (predecessor, earlier) = predecessor.map(|(worker, earlier, _)| (worker, earlier)).unzip();
        let allows_other = self.settings.allows_other;
        let mut descriptors = match earlier {
            Some(same) if same.attached().is_some_and(|mount| mount.allows_other == allows_other) => same,
            earlier => {
                if let Some(earlier) = &earlier {
                    earlier.unmount()?;
                }
                let beneath = match beneath {
                    Some(prepared) => prepared,
                    None => mount_point::prepare(&path)?,
                };
                MountDescriptors::mount(&path, beneath, allows_other, earlier)?
            }
        };
        if let Some(mut predecessor) = predecessor {
            if !self.dismiss(&mut predecessor, &ControlMessage::Leave) {
                descriptors.unmount()?;
                return Err(mount_point::in_use(&path));
            }
            log::say("took over the connections of the earlier mount");
        }
        descriptors.limit_devices();
        // Prefer the new file to that of an earlier mount, whose temporary directory may have been another.
        if spill.is_some() && !descriptors.uses_spill_file() {
            descriptors.spill = spill;
        }
        Ok((worker, descriptors))
    }

    /// Creates the symbolic links of `--link`, and prepares the first worker. `earlier` is the cluster of an
    /// earlier mount whose connections are waiting. In that case, neither a replaced link nor an outage of
    /// that cluster fails the start, because a failed start would end these connections.
    fn prepare_first(
        &mut self,
        path: &Path,
        earlier: Option<&ClusterName>,
    ) -> Result<(SupervisedWorker, ClusterName), String> {
        let Some(earlier) = earlier else {
            // Go on after a failure, so that every replaced link gets its marker.
            let mut created = Ok(());
            for link in &self.settings.links {
                created = created.and(link.create(path, self.settings.rights));
            }
            created?;
            return self.prepare(&self.installed_program.clone(), true);
        };
        self.prepare_reload(path).or_else(|problem| {
            let (worker, cluster) = self.prepare(&self.installed_program.clone(), false)?;
            if self.is_told_to_stop() || !cluster.is_same(earlier) {
                return Err(problem);
            }
            log::say(&format!("warning: {problem}"));
            Ok((worker, cluster))
        })
    }

    /// Looks for a worker that an earlier `dqlite mount` has left for `path`. Returns the worker, the
    /// descriptors that it has sent, and its cluster.
    fn find_predecessor(
        &mut self,
        path: &Path,
    ) -> Result<Option<(SupervisedWorker, MountDescriptors, ClusterName)>, String> {
        let start = Instant::now();
        let channel = loop {
            let is_served = mount_table::find(path)?.is_some_and(|mount| !mount_point::is_dead(path, &mount));
            match handover_socket::connect(path).map_err(|error| format!("{}: {error}", path.display()))? {
                Some(channel) => break channel,
                None if is_served && start.elapsed() < PREDECESSOR_WAIT => thread::sleep(RETRY_BACKOFF),
                None => return Ok(None),
            }
        };
        let worker = self.follow(channel, None)?;
        match self.receive(&worker, ANSWER_TIMEOUT, MountSupervisor::is_told_to_stop) {
            Some(Some((ControlMessage::Offer(offer, cluster), descriptors)))
                if records::can_take_over(offer.version) =>
            {
                let descriptors = MountDescriptors::adopt(offer, descriptors);
                Ok(Some((
                    worker,
                    descriptors.map_err(|error| format!("cannot take over: {error}"))?,
                    cluster,
                )))
            }
            Some(Some(_)) => {
                Err("this release cannot take over the connections of the earlier mount: start \
                the release that ran before, or stop the programs and wait until its timeout has passed"
                    .into())
            }
            Some(None) => Ok(None),
            None => Err(mount_point::in_use(path)),
        }
    }

    /// Starts a worker from `program`, and waits until the worker reports that it is able to serve.
    fn prepare(
        &mut self,
        program: &Path,
        asks_cluster: bool,
    ) -> Result<(SupervisedWorker, ClusterName), String> {
        let failed = |error| format!("cannot start {}: {error}", program.display());
        let (channel, theirs) = ControlChannel::pair().map_err(failed)?;
        let mut words = env::args_os();
        // In its own process group, the worker gets neither the terminal's signals nor signals sent to the
        // supervisor's group.
        let child = Command::new(program)
            .arg0(words.next().unwrap_or_default())
            .args(words.next())
            .arg(format!("--{WORKER_OPTION}"))
            .args(words)
            .stdin(theirs)
            .stdout(Stdio::null())
            .process_group(0)
            .spawn();
        let mut worker = self.follow(channel, Some(child.map_err(failed)?))?;
        worker.channel.send(&ControlMessage::Prepare { version: records::VERSION, asks_cluster });
        let timeout = self.settings.timeout.saturating_add(ANSWER_TIMEOUT);
        let is_needed_elsewhere = |supervisor: &Self| {
            let is_crash = |event: &_| match event {
                MountSupervisorEvent::Worker(number, None) => *number == supervisor.serving,
                _ => false,
            };
            asks_cluster && (supervisor.is_told_to_stop() || supervisor.deferred.iter().any(is_crash))
        };
        let problem = match self.receive(&worker, timeout, is_needed_elsewhere) {
            Some(Some((ControlMessage::Prepared(cluster), _))) => return Ok((worker, cluster)),
            Some(Some((ControlMessage::Failed(problem), _))) => problem,
            _ => format!(
                "{} was started as the mount's worker process, but has not answered",
                program.display()
            ),
        };
        worker.kill();
        Err(problem)
    }

    fn follow(&mut self, channel: ControlChannel, child: Option<Child>) -> Result<SupervisedWorker, String> {
        self.last_number += 1;
        let number = self.last_number;
        let sender = self.sender.clone();
        channel.forward(move |received| {
            let _ = sender.send(MountSupervisorEvent::Worker(number, received));
        })?;
        Ok(SupervisedWorker { number, channel, child, started_at: Instant::now() })
    }

    /// Waits for the next message or the exit of the worker `from`, and defers all other events. Returns
    /// `None` after `timeout`, or as soon as `gives_up` returns true.
    fn receive(
        &mut self,
        from: &SupervisedWorker,
        timeout: Duration,
        gives_up: impl Fn(&Self) -> bool,
    ) -> Option<ReceivedControlMessage> {
        let start = Instant::now();
        loop {
            let is_wanted = |event: &_| match event {
                MountSupervisorEvent::Worker(number, _) => *number == from.number,
                _ => false,
            };
            let position = self.deferred.iter().position(is_wanted);
            if let Some(MountSupervisorEvent::Worker(_, received)) =
                position.and_then(|at| self.deferred.remove(at))
            {
                return Some(received);
            }
            if gives_up(self) {
                return None;
            }
            self.deferred.push_back(self.events.recv_timeout(timeout.checked_sub(start.elapsed())?).ok()?);
        }
    }

    fn is_told_to_stop(&self) -> bool {
        self.deferred
            .iter()
            .any(|event| matches!(event, MountSupervisorEvent::Signal(signal) if *signal != SIGHUP))
    }

    /// Sends a worker the command to exit, and waits for that. A child that does not exit in time is killed.
    /// Returns whether the worker is gone.
    fn dismiss(&mut self, worker: &mut SupervisedWorker, order: &ControlMessage) -> bool {
        worker.channel.send(order);
        loop {
            match self.receive(worker, HANDOVER_GRACE + ANSWER_TIMEOUT, |_| false) {
                Some(Some(_)) => {}
                ended => return worker.kill().is_some() || ended.is_some(),
            }
        }
    }

    fn let_serve(&mut self, worker: &SupervisedWorker, descriptors: &MountDescriptors) {
        self.serving = worker.number;
        worker
            .channel
            .send_with(&ControlMessage::Serve(descriptors.description.clone()), &descriptors.descriptors());
    }

    /// Lets the worker serve, and handles events until the supervisor is stopped or the kernel aborts the
    /// mount.
    fn supervise(
        &mut self,
        mut worker: SupervisedWorker,
        descriptors: &MountDescriptors,
    ) -> Result<MountEndReason, String> {
        let databases = descriptors.path().join(DIRECTORY_NAME);
        // Lines to log once a worker reports that it is serving.
        let mut news = vec![format!("ready: the databases of the cluster are in {}", databases.display())];
        loop {
            if self.serving != worker.number {
                self.let_serve(&worker, descriptors);
            }
            let event = self.deferred.pop_front().or_else(|| self.events.recv().ok());
            match event.expect("the supervisor has a sender") {
                MountSupervisorEvent::Signal(SIGHUP) => match self.prepare_reload(descriptors.path()) {
                    Ok((next, _)) => {
                        self.dismiss(&mut std::mem::replace(&mut worker, next), &ControlMessage::Leave);
                        news.push("reloaded".into());
                    }
                    Err(problem) => log::say(&format!("not reloaded, and serving as before: {problem}")),
                },
                MountSupervisorEvent::Signal(signal) => {
                    return self
                        .stop(worker, descriptors, signal != SIGUSR2)
                        .map(|()| MountEndReason::Stopped);
                }
                MountSupervisorEvent::Worker(number, _) if number != worker.number => {}
                MountSupervisorEvent::Worker(_, Some((ControlMessage::Serving, _))) => {
                    for line in news.drain(..) {
                        log::say(&line);
                    }
                    (self.notify)("READY=1");
                }
                MountSupervisorEvent::Worker(_, Some((ControlMessage::Unmounted, _))) => {
                    if !descriptors
                        .listed()
                        .is_some_and(|mount| mount_point::is_dead(descriptors.path(), &mount))
                    {
                        return self.stop(worker, descriptors, true).map(|()| MountEndReason::Stopped);
                    }
                    self.dismiss(&mut worker, &ControlMessage::End);
                    return Ok(MountEndReason::Aborted);
                }
                MountSupervisorEvent::Worker(_, Some((ControlMessage::Failed(problem), _))) => {
                    log::say(&problem)
                }
                MountSupervisorEvent::Worker(_, Some(_)) => {}
                MountSupervisorEvent::Worker(_, None) => {
                    worker = match self.replace(worker) {
                        Ok(successor) => successor,
                        Err(problem) => {
                            let _ = descriptors.end_unserved();
                            return Err(problem);
                        }
                    };
                    news.push("a new worker serves".into());
                    news.dedup();
                }
            }
        }
    }

    /// Creates the missing symbolic links of `--link`, and prepares a worker from the installed executable.
    fn prepare_reload(&mut self, path: &Path) -> Result<(SupervisedWorker, ClusterName), String> {
        for link in &self.settings.links {
            if let Err(problem) = link.create(path, self.settings.rights) {
                log::say(&problem);
            }
        }
        self.prepare(&self.installed_program.clone(), true)
    }

    /// Prepares the successor of a crashed worker. Fails if no worker has stayed up within `--timeout`.
    fn replace(&mut self, mut crashed: SupervisedWorker) -> Result<SupervisedWorker, String> {
        let status = crashed.kill().unwrap_or_default();
        log::say(&format!("the worker has ended with {status}"));
        if status.signal() == Some(SIGKILL) || crashed.started_at.elapsed() >= STABLE_WORKER_AGE {
            self.failing_since = None;
        }
        loop {
            if let Some(since) = self.failing_since {
                self.deferred.extend(self.events.try_iter());
                if since.elapsed() >= self.settings.timeout || self.is_told_to_stop() {
                    return Err(
                        "the worker process could not be restarted, so the mount ends. Start `dqlite mount` \
                         again, and then restart the programs that use the mount"
                            .into(),
                    );
                }
                thread::sleep(RETRY_BACKOFF);
            }
            // The installed executable may be the cause, for example in the middle of an upgrade. So later
            // attempts use the supervisor's own executable.
            let is_first_attempt = self.failing_since.is_none();
            let program =
                if is_first_attempt { self.installed_program.clone() } else { RUNNING_PROGRAM.into() };
            self.failing_since.get_or_insert_with(Instant::now);
            match self.prepare(&program, false) {
                Ok((worker, _)) => return Ok(worker),
                Err(problem) => log::say_once(&format!("cannot start a worker: {problem}")),
            }
        }
    }

    fn stop(
        &mut self,
        mut worker: SupervisedWorker,
        descriptors: &MountDescriptors,
        unmounts: bool,
    ) -> Result<(), String> {
        (self.notify)("STOPPING=1");
        // All processes of a container are killed when its process 1 exits, so no worker could stay behind.
        let is_final = std::process::id() == 1;
        let resident = descriptors
            .attached()
            .filter(|_| unmounts && !is_final)
            .as_ref()
            .and_then(mount_point::process_with_cwd_in);
        if let Some(resident) = &resident {
            log::say(&format!(
                "not unmounting yet, because the process {resident} has its working directory in the mount"
            ));
        }
        let unmounts = unmounts && resident.is_none();
        worker.channel.send(&if is_final {
            ControlMessage::End
        } else {
            ControlMessage::Linger { unmounts }
        });
        let timeout = self.settings.timeout;
        loop {
            match self.receive(
                &worker,
                timeout.saturating_add(ANSWER_TIMEOUT),
                MountSupervisor::is_told_to_stop,
            ) {
                Some(Some((ControlMessage::Lingering, _))) if unmounts => break,
                Some(Some((ControlMessage::Lingering, _))) => {
                    log::say(&format!("stopped: programs wait up to {timeout:?} for the next mount"));
                    return Ok(());
                }
                Some(Some(_)) => {}
                Some(None) => {
                    worker.kill();
                    descriptors.end_unserved()?;
                    break;
                }
                // The worker can finish the stop without a supervisor.
                None if self.is_told_to_stop() => return Err("ended by a second signal".into()),
                None => {
                    worker.kill();
                    descriptors.end_unserved()?;
                    return Err(
                        "killed a worker process that did not stop: restart the programs that use the mount. \
                         Commits that were under way may or may not be stored"
                            .into(),
                    );
                }
            }
        }
        descriptors.unmount()?;
        let mut line = format!("unmounted {}", descriptors.path().display());
        if worker.child.is_some() {
            line += &format!(": open connections wait up to {timeout:?} for the next mount");
        }
        log::say(&line);
        Ok(())
    }
}
