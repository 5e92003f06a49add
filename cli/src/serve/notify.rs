//! Reports the state of this process to systemd, using the protocol of sd_notify(3).
//!
//! systemd considers a service of `Type=notify` started only when the service has sent `READY=1`, and shows
//! the service's latest `STATUS=` line in `systemctl status`. Long-running subcommands such as `dqlite serve`
//! and `dqlite mount` send these messages through [`notify`]. Each message is one datagram to the Unix socket
//! that the environment variable `NOTIFY_SOCKET` names. If that variable is not set, nothing is sent.

use std::env;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// Timeout for sending a message. A service manager that does not read its socket must not block the node.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Sends `state`, which consists of lines such as `READY=1`, to the service manager if there is one. A
/// failure is only printed.
pub fn notify(state: &str) {
    let Some(path) = env::var_os("NOTIFY_SOCKET") else { return };
    let address = match path.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
        _ => SocketAddr::from_pathname(&path),
    };
    let sent = address.and_then(|address| {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        socket.send_to_addr(state.as_bytes(), &address)
    });
    if let Err(error) = sent {
        eprintln!("dqlite: cannot notify the service manager at {}: {error}", path.display());
    }
}
