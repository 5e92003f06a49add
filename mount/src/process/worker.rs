//! Implements the main thread of the worker, the process of `dqlite mount` that answers the kernel's FUSE
//! requests.
//!
//! The worker is a child of a supervisor process, which replaces the worker after a crash or for an upgrade.
//! The worker receives from the supervisor the file descriptors that keep the [mount] alive, such as that of
//! `/dev/fuse`. It restores the state that earlier workers have saved for each open SQLite connection, and
//! starts the threads that handle requests. The main thread then executes the supervisor's commands.
//!
//! If the supervisor stops or dies while the mount is in use, the worker *lingers*: it holds back new
//! transactions, and waits to pass the descriptors to the next `dqlite mount`. This lets applications keep
//! their databases open across a restart. If no successor arrives within `--timeout`, the worker makes all
//! connections fail, and exits.
//!
//! The worker normally ignores signals, because `pkill` and service managers send them to both processes, and
//! the supervisor decides what they mean. A lingering worker has no supervisor, so it does end the mount on
//! SIGTERM or SIGINT. It still ignores these signals in its first two seconds of lingering, when they are
//! probably the worker's copy of the signal that has stopped the supervisor.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use std::convert::Infallible;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};
use std::{io, process, thread};

use dqlite_client::pages::before_exit as return_leases;
use rustix::fs::{FileType, fstat};
use signal_hook::consts::{SIGINT, SIGTERM};

use super::channel::{ControlChannel, ControlMessage, HANDOVER_GRACE, ReceivedControlMessage};
use super::descriptors::MountDescriptors;
use super::events::{abort_at_panic, spawn, watch_signals};
use super::handover_socket::HandoverListener;
use crate::databases::MountedDatabases;
use crate::file_system::FileSystem;
use crate::gate::GatePosition;
use crate::open_database::OpenDatabase;
use crate::settings::{Catalog, MountSettings};
use crate::{fuse, log, records};

/// Time that open write transactions get to finish before the supervisor exits. In a container, that exit
/// kills the worker too.
const STOP_GRACE: Duration = Duration::from_secs(1);
/// Interval at which the worker checks for lost write locks.
const RENEWAL_PERIOD: Duration = Duration::from_millis(100);
/// Interval at which the worker checks the symbolic links of `--link`.
const WATCH_PERIOD: Duration = Duration::from_secs(1);
const LINGER_POLL_PERIOD: Duration = Duration::from_millis(10);
/// Time that the reply to the last commit gets to reach its application before the worker exits.
const LAST_ANSWER_WAIT: Duration = Duration::from_millis(100);
/// Time after the start of lingering during which a signal counts as a copy of the signal that stopped the
/// supervisor.
const SIGNAL_ECHO: Duration = Duration::from_secs(2);

enum MountWorkerEvent {
    Signal(i32),
    Supervisor(ReceivedControlMessage),
    DeviceEnded,
}

struct MountWorker {
    file_system: Arc<FileSystem>,
    descriptors: MountDescriptors,
    timeout: Duration,
    supervisor: Option<ControlChannel>,
    /// While the worker lingers: the socket for the next supervisor, and the time at which lingering began.
    lingering: Option<(HandoverListener, Instant)>,
    sender: Sender<MountWorkerEvent>,
}

/// Runs the worker process with the settings that `setup` returns. Returns only if the worker cannot start to
/// serve.
pub fn run(setup: impl FnOnce() -> Result<(MountSettings, Box<dyn Catalog>), String>) {
    abort_at_panic();
    if let Ok(supervisor) = ControlChannel::from_standard_input() {
        let Err(problem) = setup().and_then(|(settings, catalog)| start(&settings, catalog, &supervisor));
        supervisor.send(&ControlMessage::Failed(problem));
    }
}

fn start(
    settings: &MountSettings,
    catalog: Box<dyn Catalog>,
    supervisor: &ControlChannel,
) -> Result<Infallible, String> {
    let (sender, events) = mpsc::channel();
    watch_signals(sender.clone(), MountWorkerEvent::Signal)?;
    follow(supervisor, &sender)?;
    let databases = MountedDatabases::new(settings, catalog)?;
    let descriptors = loop {
        let Ok(MountWorkerEvent::Supervisor(received)) = events.recv() else { continue };
        match received {
            Some((ControlMessage::Prepare { version, asks_cluster }, _))
                if records::can_take_over(version) =>
            {
                if asks_cluster {
                    databases.connect(settings.timeout)?;
                }
                supervisor.send(&ControlMessage::Prepared(databases.cluster_name()));
            }
            Some((ControlMessage::Serve(description), descriptors)) => {
                break MountDescriptors::adopt(description, descriptors);
            }
            _ => {
                return Err(
                    "the installed release cannot take over the connections of the running one".into()
                );
            }
        }
    };
    let failed = |error: io::Error| format!("cannot serve the mount: {error}");
    let descriptors = descriptors.map_err(failed)?;
    let records = records::MountRecords::with_spill_file(&descriptors.records, descriptors.spill.as_ref());
    let records = records.map_err(failed)?;
    let beneath = descriptors.beneath.try_clone().map_err(failed)?;
    let file_system = FileSystem::resume(settings, descriptors.path(), databases, &records, beneath);
    let file_system = Arc::new(file_system.map_err(failed)?);
    records.own();
    // Dropping the file system after a failure would erase the records that the next worker needs.
    std::mem::forget(file_system.clone());
    file_system.directory.close_files_of_dead_devices(&descriptors.devices);
    let watched = file_system.clone();
    spawn("dqlite/relock", move || renew_locks(&watched))?;
    for device in &descriptors.devices {
        let sender = sender.clone();
        let at_end = move || {
            let _ = sender.send(MountWorkerEvent::DeviceEnded);
        };
        fuse::serve(device.clone(), file_system.clone(), at_end).map_err(failed)?;
    }
    supervisor.send(&ControlMessage::Serving);
    let timeout = settings.timeout;
    MountWorker {
        file_system,
        descriptors,
        timeout,
        supervisor: Some(supervisor.clone()),
        lingering: None,
        sender,
    }
    .run(&events)
}

/// Periodically takes the write locks again that connections have lost because the worker or the leader has
/// changed. Also ends the programs that cannot go on without their lock. Never returns.
fn renew_locks(file_system: &FileSystem) {
    loop {
        let writers = file_system.directory.writers();
        // Each renewal gets a thread of its own, because one may wait for a silent leader while another
        // database's renewal is due.
        thread::scope(|scope| {
            for open in writers.iter().skip(1) {
                let renewing = thread::Builder::new().spawn_scoped(scope, || open.renew_lock());
                if renewing.is_err() {
                    open.renew_lock();
                }
            }
            if let Some(first) = writers.first() {
                first.renew_lock();
            }
        });
        drop(writers);
        for open in file_system.directory.broken() {
            open.end_outdated_reader();
        }
        thread::sleep(RENEWAL_PERIOD);
    }
}

fn follow(supervisor: &ControlChannel, sender: &Sender<MountWorkerEvent>) -> Result<(), String> {
    let sender = sender.clone();
    supervisor.forward(move |received| {
        let _ = sender.send(MountWorkerEvent::Supervisor(received));
    })
}

impl MountWorker {
    fn run(mut self, events: &Receiver<MountWorkerEvent>) -> ! {
        loop {
            let period = if self.lingering.is_some() { LINGER_POLL_PERIOD } else { WATCH_PERIOD };
            match events.recv_timeout(period) {
                Ok(MountWorkerEvent::Supervisor(Some((ControlMessage::Leave, _)))) => self.leave(events),
                Ok(MountWorkerEvent::Supervisor(Some((ControlMessage::End, _)))) => {
                    self.drain(STOP_GRACE);
                    self.end();
                }
                Ok(MountWorkerEvent::Supervisor(Some((ControlMessage::Linger { unmounts }, _)))) => {
                    self.stop(unmounts)
                }
                Ok(MountWorkerEvent::Supervisor(None)) => self.lose_supervisor(),
                Ok(MountWorkerEvent::Signal(SIGTERM | SIGINT)) if self.has_lingered(SIGNAL_ECHO) => {
                    self.end()
                }
                Ok(MountWorkerEvent::DeviceEnded) => {
                    self.file_system.directory.close_files_of_dead_devices(&self.descriptors.devices);
                    if self.lingering.is_none()
                        && self.descriptors.devices.last().is_some_and(|d| d.has_ended())
                    {
                        self.send_to_supervisor(&ControlMessage::Unmounted);
                    }
                }
                Ok(_) => {}
                Err(_) if self.supervisor.is_none() => self.await_supervisor(),
                Err(_) => self.file_system.health.watch_links(),
            }
        }
    }

    fn send_to_supervisor(&self, message: &ControlMessage) {
        if let Some(supervisor) = &self.supervisor {
            supervisor.send(message);
        }
    }

    /// Holds back new writers, and waits up to `grace` for the open write transactions to finish. A
    /// connection in exclusive locking mode counts only while it commits, because the servers reserve its
    /// write lock for it anyway.
    fn drain(&self, grace: Duration) {
        let is_writing = |open: &Arc<OpenDatabase>| !open.is_exclusive() || open.is_committing();
        self.file_system.gate.drain(grace, || self.file_system.directory.writers().iter().any(is_writing));
    }

    fn leave(&mut self, events: &Receiver<MountWorkerEvent>) {
        self.drain(HANDOVER_GRACE);
        if events.try_iter().any(|event| matches!(event, MountWorkerEvent::Supervisor(None))) {
            return self.lose_supervisor();
        }
        self.lingering = None;
        exit();
    }

    fn stop(&mut self, unmounts: bool) {
        self.linger();
        self.drain(STOP_GRACE);
        if unmounts {
            // If this fails, the supervisor tries again and reports the failure.
            let _ = self.descriptors.unmount();
        }
        self.end_if_unused();
        self.send_to_supervisor(&ControlMessage::Lingering);
    }

    fn lose_supervisor(&mut self) {
        self.supervisor = None;
        self.linger();
        // A script that captures the output of `dqlite mount` waits until the pipe is closed, so close our
        // end.
        let is_pipe = |mode| FileType::from_raw_mode(mode) == FileType::Fifo;
        if fstat(io::stderr()).is_ok_and(|status| is_pipe(status.st_mode))
            && let Ok(null) = File::options().write(true).open("/dev/null")
        {
            let _ = rustix::stdio::dup2_stderr(null);
        }
    }

    fn linger(&mut self) {
        self.file_system.health.is_stopped.store(true, Ordering::SeqCst);
        self.file_system.gate.set(GatePosition::Closed);
        if self.lingering.is_some() {
            return;
        }
        match HandoverListener::bind(self.descriptors.path()) {
            Ok(listener) => self.lingering = Some((listener, Instant::now())),
            Err(error) => {
                log::say(&format!("cannot wait for the next mount, so open connections fail: {error}"));
                self.drain(STOP_GRACE);
                self.end();
            }
        }
    }

    /// Returns whether the worker has lingered for at least `time`, and no supervisor is about to take over.
    fn has_lingered(&self, time: Duration) -> bool {
        self.supervisor.is_none() && self.lingering.as_ref().is_some_and(|(_, since)| since.elapsed() >= time)
    }

    fn await_supervisor(&mut self) {
        if self.has_lingered(self.timeout) {
            log::say("no mount has taken over, so open connections fail: restart their programs");
            self.end();
        }
        self.end_if_unused();
        if let Some(supervisor) = self.lingering.as_ref().and_then(|(listener, _)| listener.accept())
            && follow(&supervisor, &self.sender).is_ok()
        {
            let cluster = self.file_system.directory.databases.cluster_name();
            self.descriptors.description.version = records::VERSION;
            let offer = ControlMessage::Offer(self.descriptors.description.clone(), cluster);
            supervisor.send_with(&offer, &self.descriptors.descriptors());
            self.supervisor = Some(supervisor);
        }
    }

    fn end_if_unused(&mut self) {
        if self.file_system.directory.connections().is_empty() && self.descriptors.attached().is_none() {
            self.end();
        }
    }

    /// Ends the mount permanently, and exits. Commits that are in progress finish first, so that applications
    /// learn their outcomes.
    fn end(&mut self) -> ! {
        self.file_system.gate.set(GatePosition::Ended);
        if let Err(problem) = self.descriptors.end() {
            log::say(&problem);
        }
        self.lingering = None;
        let is_served = || self.descriptors.devices.iter().any(|device| !device.has_ended());
        while is_served() && self.file_system.directory.connections().iter().any(|open| open.is_committing())
        {
            thread::sleep(LINGER_POLL_PERIOD);
        }
        thread::sleep(LAST_ANSWER_WAIT);
        // When SQLite finished those commits, it overwrote the WAL-index headers that the first `end` had
        // stored.
        let _ = self.descriptors.end();
        exit()
    }
}

fn exit() -> ! {
    return_leases();
    process::exit(0)
}
