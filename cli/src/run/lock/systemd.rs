//! Lets an application use systemd's notifications and watchdog while it runs under `dqlite run --lock`.
//!
//! A service reports its state to systemd with messages such as `READY=1` (see sd_notify(3)). By default,
//! systemd accepts these messages only from the process that it has started. `dqlite run --lock` waits for a
//! lock in the cluster, starts the application, and then stays alive to renew the lock. So the process that
//! systemd has started is `dqlite run`, and the application is only one of its descendants. systemd would
//! ignore the application's messages.
//!
//! `dqlite run` therefore creates a socket, and puts that socket's address into the application's
//! `NOTIFY_SOCKET` variable. It forwards each message of the application's main process to systemd, which
//! then sees `dqlite run` as the sender.
//!
//! The messages of the application's other processes must not arrive in that way. For example, a child that
//! says `STOPPING=1` at its own end would stop the whole unit. Nor can they be dropped, because a unit with
//! `NotifyAccess=all` relies on them. So a helper process, `lock-notify`, forwards these messages. systemd
//! sees a process of the unit that is not the main process, and applies the same rule as without a lock.
//!
//! While `dqlite run` waits for the lock, the application has not been started, and so cannot send the
//! keep-alive messages that systemd's watchdog expects. [`feed_watchdog`] sends them during that time.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixDatagram;
use std::sync::mpsc;
use std::time::Duration;
use std::{env, io, process, thread};

use nix::sys::signal::SigSet;
use rustix::net::{self, SocketAddrUnix};
use rustix::process::{Pid, Signal, getpid, getppid, set_parent_process_death_signal};

use super::datagram::ReceivedDatagram;
use super::descendants::Descendants;
use crate::run::inherited::{fork, set_variables};
use crate::serve::notify::notify;

const VARIABLE: &str = "NOTIFY_SOCKET";

/// The sockets through which the application's notifications reach systemd.
pub struct Relay {
    /// The socket to which the application sends.
    socket: UnixDatagram,
    /// The address of systemd's socket.
    manager: SocketAddrUnix,
    /// The socket to the process `lock-notify`.
    notifier: UnixDatagram,
}

/// Calls `start` while `NOTIFY_SOCKET` names the socket of `relay`, so that a child started by `start`
/// inherits that value. The variable is restored afterwards. The process must have no other thread.
pub fn with_relay<T>(relay: Option<&Relay>, start: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let Some(relay) = relay else { return start() };
    let original = env::var_os(VARIABLE).unwrap_or_default();
    let own = SocketAddrUnix::try_from(net::getsockname(&relay.socket)?)?;
    set_variables(&[(VARIABLE, format!("@{}", own.abstract_name().unwrap_or_default().escape_ascii()))]);
    let started = start();
    set_variables(&[(VARIABLE, original)]);
    started
}

impl Relay {
    /// Creates the sockets, and forks `lock-notify`. Returns `None` if `NOTIFY_SOCKET` does not name a Unix
    /// socket. The process must have no other thread.
    pub fn create() -> io::Result<Option<Relay>> {
        let address = env::var_os(VARIABLE).unwrap_or_default();
        let manager = match address.as_bytes() {
            [b'@', name @ ..] => SocketAddrUnix::new_abstract_name(name)?,
            [b'/', ..] => SocketAddrUnix::new(&address)?,
            _ => return Ok(None),
        };
        let (notifier, notifier_end) = UnixDatagram::pair()?;
        let parent = getpid();
        if fork()?.is_none() {
            let _ = run_notifier(parent, &notifier_end, &manager);
            process::exit(0);
        }
        let socket = UnixDatagram::unbound()?;
        net::sockopt::set_socket_passcred(&socket, true)?;
        net::bind(&socket, &SocketAddrUnix::new_unnamed())?;
        Ok(Some(Relay { socket, manager, notifier }))
    }

    /// Starts the thread that forwards notifications to systemd. Notifications wait in the socket until the
    /// ID of the application's main process has arrived through `main_process`.
    pub fn start(self, main_process: mpsc::Receiver<Pid>, descendants: Descendants) -> io::Result<()> {
        let relay = move || {
            let Ok(mut main_process) = main_process.recv() else { return };
            loop {
                // Errors are ignored. A sender is not told either when systemd itself drops a notification.
                let _ = self.forward_one(&mut main_process, &descendants);
            }
        };
        thread::Builder::new().name("dqlite/notify".into()).spawn(relay)?;
        Ok(())
    }

    /// Receives one notification and forwards it. Updates `main_process` if that process names a successor.
    fn forward_one(&self, main_process: &mut Pid, descendants: &Descendants) -> io::Result<()> {
        let mut notification = ReceivedDatagram::receive(&self.socket)?;
        let sender = notification.sender.ok_or(io::ErrorKind::PermissionDenied)?;
        let successor = take_main_process(&mut notification);
        if sender.pid == *main_process {
            if let Some(successor) = successor.filter(|successor| descendants.list().contains(successor)) {
                *main_process = successor;
            }
            return notification.send(&self.socket, Some(&self.manager));
        }
        if !notification.is_trusted(descendants) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        notification.send(&self.notifier, None)
    }
}

/// Main function of `lock-notify`. Forwards each message from `input` to `manager`, until `parent` ends.
fn run_notifier(parent: Pid, input: &UnixDatagram, manager: &SocketAddrUnix) -> io::Result<()> {
    // A signal to the whole process group or unit is meant for the application.
    SigSet::all().thread_block()?;
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let _ = rustix::thread::set_name(c"lock-notify");
    let output = UnixDatagram::unbound()?;
    while getppid() == Some(parent) {
        let _ = ReceivedDatagram::receive(input)?.send(&output, Some(manager));
    }
    Ok(())
}

/// Removes the lines such as `MAINPID=`, and returns the process that they name. systemd must keep
/// treating `dqlite run` as the main process, because `dqlite run` still has to release the lock after
/// the application has ended.
fn take_main_process(notification: &mut ReceivedDatagram) -> Option<Pid> {
    let text = std::mem::take(&mut notification.text);
    let mut number = None;
    for line in text.split_inclusive(|&byte| byte == b'\n') {
        match line.strip_prefix(b"MAINPID") {
            Some([b'=', digits @ ..]) => number = String::from_utf8_lossy(digits).trim().parse().ok(),
            Some(_) => {}
            None => notification.text.extend(line),
        }
    }
    Pid::from_raw(number.filter(|number| *number > 0)?)
}

/// Sends `WATCHDOG=1` four times in each watchdog interval, if systemd has enabled the watchdog for this
/// process. Never completes: the caller drops the future when the application starts.
pub async fn feed_watchdog() {
    let number = |name| env::var(name).ok()?.parse::<u64>().ok();
    let is_own = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(process::id()));
    while let Some(timeout_us) = number("WATCHDOG_USEC").filter(|timeout_us| is_own && *timeout_us > 0) {
        notify("WATCHDOG=1");
        tokio::time::sleep(Duration::from_micros(timeout_us / 4)).await;
    }
    std::future::pending().await
}
