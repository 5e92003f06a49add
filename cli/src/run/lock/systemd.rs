//! Lets an application use systemd's notifications and watchdog while it runs under `dqlite run --lock`.
//!
//! A service reports its state to systemd with messages such as `READY=1` (see sd_notify(3)). By default,
//! systemd accepts these messages only from the process that it has started. `dqlite run --lock` waits for a
//! lock in the cluster, starts the application, and then stays alive to renew the lock. So the process that
//! systemd has started is `dqlite run`, and the application is only one of its descendants. systemd would
//! ignore the application's messages.
//!
//! `dqlite run` therefore creates a socket, and puts that socket's address into the application's
//! `NOTIFY_SOCKET` variable. It forwards each message that arrives there to systemd, which then sees
//! `dqlite run` as the sender.
//!
//! While `dqlite run` waits for the lock, the application has not been started, and so cannot send the
//! keep-alive messages that systemd's watchdog expects. [`feed_watchdog`] sends them during that time.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;
use std::{env, process, thread};

use rustix::net::{self, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SocketAddrUnix};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use rustix::process::getuid;

use super::descendants::Descendants;
use crate::run::inherited::set_variables;
use crate::serve::notify::notify;

const VARIABLE: &str = "NOTIFY_SOCKET";
/// Maximum size of a notification that systemd accepts.
const MESSAGE_BYTES_MAX: usize = 4096;
/// Space for the ancillary data of a notification: the most descriptors that one message can carry, and the
/// sender's credentials.
const CONTROL_BYTES_MAX: usize = rustix::cmsg_space!(ScmRights(253), ScmCredentials(1));

/// The socket that receives the application's notifications, and the address of systemd's socket.
pub struct Relay(UnixDatagram, SocketAddrUnix);

/// Creates a [`Relay`], and calls `start` while `NOTIFY_SOCKET` names the relay's socket, so that a child
/// started by `start` inherits that value. The variable is restored afterwards. The process must have no
/// other thread.
///
/// If `NOTIFY_SOCKET` does not name a Unix socket, only calls `start` and returns no relay.
pub fn with_relay<T>(start: impl FnOnce() -> io::Result<T>) -> io::Result<(T, Option<Relay>)> {
    let original = env::var_os(VARIABLE).unwrap_or_default();
    let manager = match original.as_bytes() {
        [b'@', name @ ..] => SocketAddrUnix::new_abstract_name(name)?,
        [b'/', ..] => SocketAddrUnix::new(&original)?,
        _ => return Ok((start()?, None)),
    };
    let socket = UnixDatagram::unbound()?;
    net::sockopt::set_socket_passcred(&socket, true)?;
    net::bind(&socket, &SocketAddrUnix::new_unnamed())?;
    let own = SocketAddrUnix::try_from(net::getsockname(&socket)?)?;
    set_variables(&[(VARIABLE, format!("@{}", own.abstract_name().unwrap_or_default().escape_ascii()))]);
    let started = start();
    set_variables(&[(VARIABLE, original)]);
    Ok((started?, Some(Relay(socket, manager))))
}

impl Relay {
    /// Starts the thread that forwards notifications to systemd.
    pub fn start(self, descendants: Descendants) -> io::Result<()> {
        let relay = move || loop {
            // Errors are ignored. A sender is not told either when systemd itself drops a notification.
            let _ = self.forward_one(&descendants);
        };
        thread::Builder::new().name("dqlite/notify".into()).spawn::<_, ()>(relay)?;
        Ok(())
    }

    /// Receives one notification, and forwards it to systemd together with any descriptors that it carries.
    fn forward_one(&self, descendants: &Descendants) -> io::Result<usize> {
        let mut bytes = [0; MESSAGE_BYTES_MAX];
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES_MAX];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let buffers = &mut [IoSliceMut::new(&mut bytes)];
        let length = net::recvmsg(&self.0, buffers, &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes;
        let mut files: Vec<OwnedFd> = Vec::new();
        for message in control.drain() {
            match message {
                RecvAncillaryMessage::ScmRights(sent) => files.extend(sent),
                // The socket has an abstract address, which every user can reach. So accept only senders that
                // have our user ID or belong to the application.
                RecvAncillaryMessage::ScmCredentials(sender)
                    if sender.uid == getuid() || descendants.list().contains(&sender.pid) => {}
                _ => return Err(io::ErrorKind::PermissionDenied.into()),
            }
        }
        // Drop lines such as `MAINPID=`. systemd must keep treating `dqlite run` as the main process, because
        // `dqlite run` still has to release the lock after the application has ended.
        let lines = bytes[..length].split_inclusive(|&byte| byte == b'\n');
        let text = lines.filter(|line| !line.starts_with(b"MAINPID")).collect::<Vec<_>>().concat();
        let files: Vec<_> = files.iter().map(AsFd::as_fd).collect();
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES_MAX];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&files));
        Ok(net::sendmsg_addr(&self.0, &self.1, &[IoSlice::new(&text)], &mut control, SendFlags::empty())?)
    }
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
