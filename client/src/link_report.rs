//! Carries reports about opened databases from our SQLite extension to `dqlite run --lock`.
//!
//! `dqlite run --lock` runs an application on one machine at a time. It must notice if the application writes
//! to a local file, because the next machine would lack those writes, or if the application cannot open its
//! database. But only the SQLite extension, inside the application, sees what the application opens.
//!
//! So `dqlite run` listens on a Unix datagram socket, and the extension sends it a [`LinkReport`] for each
//! open. The socket has an abstract address that is derived from the fencing token of the lock's holder. A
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

/// Report about something that the application opens. Paths are absolute, as the application sees them.
///
/// The datagram has an inode number (8 bytes), the kind of report (1 byte), and a text. Only `Link` has an
/// inode number other than 0.
#[derive(Debug, PartialEq)]
pub enum LinkReport {
    /// The application opens a link file for writing. The inode number of the link's directory shows whether
    /// `path` means the same to the receiver.
    Link { path: PathBuf, directory_inode: u64 },
    /// The link at this path is gone, so that the application was about to write to a local file.
    Replaced(PathBuf),
    /// The application has opened an ordinary SQLite file for writing.
    LocalFile(PathBuf),
    /// The application has opened the database with this name. The cluster may still refuse it.
    Opened(String),
    /// The application cannot open a database, and a retry would not help.
    Unopenable { database: String, reason: String },
}

impl LinkReport {
    /// Returns the address on which `dqlite run` listens. `holder` is the number in its fencing token.
    pub fn address(holder: i64) -> io::Result<SocketAddr> {
        SocketAddr::from_abstract_name(format!("dqlite-links-{holder:016x}"))
    }

    /// Sends the report. Fails if `dqlite run` is in another network namespace.
    pub fn send(&self, holder: i64) -> io::Result<()> {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        socket.send_to_addr(&self.encode(), &LinkReport::address(holder)?)?;
        Ok(())
    }

    fn encode(&self) -> Vec<u8> {
        let datagram = |inode: u64, kind: u8, text: &[u8]| [&inode.to_le_bytes()[..], &[kind], text].concat();
        match self {
            LinkReport::Link { path, directory_inode } => {
                datagram(*directory_inode, 0, path.as_os_str().as_bytes())
            }
            LinkReport::Replaced(path) => datagram(0, 1, path.as_os_str().as_bytes()),
            LinkReport::LocalFile(path) => datagram(0, 2, path.as_os_str().as_bytes()),
            LinkReport::Opened(database) => datagram(0, 3, database.as_bytes()),
            LinkReport::Unopenable { database, reason } => {
                datagram(0, 4, format!("{database}\0{reason}").as_bytes())
            }
        }
    }

    /// Decodes a datagram. Returns `None` if it is malformed, or of a kind that a later release has added.
    pub fn decode(bytes: &[u8]) -> Option<LinkReport> {
        let (inode, rest) = bytes.split_first_chunk()?;
        let (kind, text) = rest.split_first()?;
        let path = PathBuf::from(OsStr::from_bytes(text));
        let text = String::from_utf8_lossy(text);
        match kind {
            0 => Some(LinkReport::Link { path, directory_inode: u64::from_le_bytes(*inode) }),
            1 => Some(LinkReport::Replaced(path)),
            2 => Some(LinkReport::LocalFile(path)),
            3 => Some(LinkReport::Opened(text.into())),
            4 => {
                let (database, reason) = text.split_once('\0')?;
                Some(LinkReport::Unopenable { database: database.into(), reason: reason.into() })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_report_survives_its_encoding_and_only_a_link_has_an_inode_number() {
        for report in [
            LinkReport::Link { path: "/srv/app.db".into(), directory_inode: 7 },
            LinkReport::Replaced("/srv/app.db".into()),
            LinkReport::LocalFile("/srv/cache.db".into()),
            LinkReport::Opened("app".into()),
            LinkReport::Unopenable { database: "app".into(), reason: "no key".into() },
        ] {
            let bytes = report.encode();
            assert_eq!(bytes[..8] != [0; 8], matches!(report, LinkReport::Link { .. }));
            assert_eq!(LinkReport::decode(&bytes), Some(report));
        }
    }
}
