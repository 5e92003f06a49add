//! `dqlite mount`: mounts, serves until a signal comes, and unmounts. It runs on the main thread.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use dqlite::tooling::main_file::return_leases;
use fuser::{Config, MountOption, Session, SessionACL};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use super::arguments::Arguments;
use super::databases::Databases;
use super::directory::Directory;
use super::file_system::{FileSystem, Mount};
use super::log;
use super::mount_point::{DIRECTORY_NAME, MountPoint, SOURCE};
use crate::output::{Outcome, failed, printable};
use crate::serve::notify::notify;
use crate::serve::raise_descriptor_limit;

const DEVICE: &str = "/dev/fuse";
/// Time in which open write transactions may finish after a signal.
const STOP_GRACE: Duration = Duration::from_secs(1);
const STOP_POLL_PERIOD: Duration = Duration::from_millis(5);

/// Reason for the main thread to go on.
enum Event {
    Connected(Result<(), String>),
    Signal,
    /// The kernel has closed the connection, as after `umount`.
    Ended(io::Result<()>),
}

/// Executes the command.
pub fn run(arguments: &Arguments) -> Outcome {
    let checked = arguments.check().and_then(|()| Databases::new(&arguments.cluster, &arguments.parameters));
    let databases = match checked {
        Ok(databases) => databases,
        Err(problem) => {
            failed(false, &printable(&problem));
            return Outcome::Unusable;
        }
    };
    abort_at_panic();
    raise_descriptor_limit();
    match serve(arguments, databases) {
        Ok(()) => Outcome::Good,
        Err(problem) => {
            let problem = printable(&problem);
            notify(&format!("STATUS=Failed: {problem}"));
            failed(false, &problem)
        }
    }
}

/// Ends the process at a panic. Unwinding would answer the request with `EIO`, which SQLite takes for damage.
fn abort_at_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}

fn serve(arguments: &Arguments, databases: Databases) -> Result<(), String> {
    let (sender, events) = mpsc::channel();
    watch_signals(sender.clone())?;
    if !Path::new(DEVICE).exists() {
        return Err(format!(
            "there is no {DEVICE}: load the module fuse, or give the container this device. `dqlite run` \
             needs no FUSE"
        ));
    }
    let mount_point = MountPoint::prepare(&arguments.directory)?;
    let mount = Mount::new(Directory::new(databases, arguments.rights()));
    if !connect(&mount, sender.clone(), &events)? {
        log::say("stopped before anything was mounted");
        return Ok(());
    }

    let path = mount_point.path.clone();
    let config = configuration(arguments, mount.threads.readers());
    let mut session =
        Session::new(FileSystem(mount.clone()), &path, &config).map_err(|error| explain(&path, &error))?;
    drop(mount_point);
    let mut unmounter = session.unmount_callable();
    mount.kernel.get_or_init(|| session.notifier());
    spawn("dqlite/fuse", move || drop(sender.send(Event::Ended(session.run()))))?;
    log::say(&format!("ready: the databases of the cluster are in {}", path.join(DIRECTORY_NAME).display()));
    notify("READY=1");

    let event = events.recv();
    notify("STOPPING=1");
    let unmounted = unmounter.unmount();
    stop(&mount, arguments.cluster.timeout());
    if let Ok(Event::Ended(Err(error))) = event {
        return Err(format!("the connection to the kernel has failed: {error}. Mount again"));
    }
    unmounted.map_err(|error| format!("cannot unmount {}: {error}", path.display()))?;
    log::say(&format!("unmounted {}", path.display()));
    Ok(())
}

/// Waits until the cluster has answered. Returns false if a signal has come first.
fn connect(mount: &Arc<Mount>, sender: Sender<Event>, events: &Receiver<Event>) -> Result<bool, String> {
    let mount = mount.clone();
    spawn("dqlite/connect", move || {
        drop(sender.send(Event::Connected(mount.directory.databases.connect())))
    })?;
    match events.recv() {
        Ok(Event::Connected(Ok(()))) => Ok(true),
        Ok(Event::Connected(Err(problem))) => Err(format!("{problem}. Nothing was mounted")),
        _ => Ok(false),
    }
}

fn configuration(arguments: &Arguments, readers: usize) -> Config {
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName(SOURCE.into()),
        MountOption::Subtype(SOURCE.into()),
        MountOption::DefaultPermissions,
        MountOption::NoAtime,
        MountOption::NoExec,
    ];
    config.acl = if arguments.allow_other { SessionACL::All } else { SessionACL::Owner };
    config.n_threads = Some(readers);
    config
}

/// Returns why the kernel has not mounted, and what to do next.
fn explain(path: &Path, error: &io::Error) -> String {
    let cause = error.to_string();
    let remedy = match error.kind() {
        _ if cause.contains("user_allow_other") => "Add that line, or mount as root",
        ErrorKind::NotFound => "A user other than root needs fusermount3, from the package fuse3",
        _ => {
            "Mounting needs the right to open /dev/fuse, and either fusermount3 or the capability SYS_ADMIN. \
             `dqlite run` needs neither"
        }
    };
    format!("cannot mount on {}: {}. {remedy}", path.display(), cause.trim())
}

/// Ends the transactions, so that no program is left in doubt about a commit and no writer has to wait.
fn stop(mount: &Mount, timeout: Duration) {
    mount.is_stopping.store(true, Ordering::SeqCst);
    let start = Instant::now();
    let connections = mount.directory.connections();
    while start.elapsed() < STOP_GRACE && connections.iter().any(|open| open.is_writing()) {
        thread::sleep(STOP_POLL_PERIOD);
    }
    connections.iter().for_each(|open| open.abort());
    // The answer to the last commit may still be on its way to the kernel.
    mount.threads.drain(timeout);
    return_leases();
}

/// Sends the first signal to stop to the main thread. At the second one the process ends.
fn watch_signals(sender: Sender<Event>) -> Result<(), String> {
    let signals = Signals::new([SIGTERM, SIGINT]);
    let mut signals = signals.map_err(|error| format!("cannot wait for signals: {error}"))?;
    spawn("dqlite/signals", move || {
        for (number, _) in signals.forever().enumerate() {
            if number > 0 {
                log::say("ended by a second signal: commits that were under way may or may not be stored");
                std::process::exit(Outcome::Bad as i32);
            }
            let _ = sender.send(Event::Signal);
        }
    })
}

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> Result<(), String> {
    let spawned = thread::Builder::new().name(name.into()).spawn(body);
    spawned.map(drop).map_err(|error| format!("cannot start a thread: {error}"))
}
