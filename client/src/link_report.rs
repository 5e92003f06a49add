//! Carries reports about links from our SQLite extension to `dqlite run --lock`.
//!
//! `dqlite run --lock` runs an application on one machine at a time. It must end an application that has
//! replaced the link to its database by a local file, because the next machine would lack all later writes.
//! But only the SQLite extension, inside the application, sees which paths the application opens.
//!
//! So `dqlite run` listens on a Unix datagram socket, and the extension sends it a [`LinkReport`] for each
//! link. The socket has an abstract address that is derived from the fencing token of the lock's holder. A
//! process that knows the token can therefore reach the socket, even after a `chroot` or a change of user.
//! But `dqlite run` accepts a report only from a process of its own user, or from one of its descendants.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::PathBuf;
use std::time::Duration;

/// Maximum time for which a full socket can delay the application.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Report that the application opens the path of a link for writing.
///
/// The datagram has `directory_inode` (8 bytes), `is_replaced` (1 byte), and the path.
pub struct LinkReport {
    /// Absolute path of the link, as the application sees it.
    pub path: PathBuf,
    /// Inode number of the link's directory, which shows whether `path` means the same to the receiver.
    pub directory_inode: u64,
    /// Whether the link is gone, so that the application was about to write to a local file.
    pub is_replaced: bool,
}

impl LinkReport {
    /// Returns the address on which `dqlite run` listens. `holder` is the number in its fencing token.
    pub fn address(holder: i64) -> io::Result<SocketAddr> {
        SocketAddr::from_abstract_name(format!("dqlite-links-{holder:016x}"))
    }

    /// Sends the report. Fails if `dqlite run` is in another network namespace, or is 0.2.0 or older.
    pub fn send(&self, holder: i64) -> io::Result<()> {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        socket.send_to_addr(&self.encode(), &LinkReport::address(holder)?)?;
        Ok(())
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::from(self.directory_inode.to_le_bytes());
        bytes.push(self.is_replaced.into());
        bytes.extend(self.path.as_os_str().as_bytes());
        bytes
    }

    /// Decodes a datagram. Returns `None` if it is too short.
    pub fn decode(bytes: &[u8]) -> Option<LinkReport> {
        let (inode, rest) = bytes.split_first_chunk()?;
        let (is_replaced, path) = rest.split_first()?;
        Some(LinkReport {
            path: OsStr::from_bytes(path).into(),
            directory_inode: u64::from_le_bytes(*inode),
            is_replaced: *is_replaced == 1,
        })
    }
}
