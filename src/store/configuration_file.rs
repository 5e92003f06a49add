//! Reads and writes the file `newest-configuration`, which holds a copy of the newest Raft configuration.
//!
//! If the log loses its end, the copy shows whether a change of the members was among the lost entries.
//! [`newest_configuration`](crate::raft::newest_configuration) explains why that matters. The read thread
//! replaces the file atomically whenever the configuration changes or becomes committed, so that the disk
//! thread is not delayed. A missing or damaged file is ignored.
//!
//! # Format
//!
//! All numbers are little-endian.
//!
//! ```text
//! u64 index of the entry | u64 1 if the entry is committed, otherwise 0 |
//! configuration, as in a log entry | u32 checksum of all preceding bytes
//! ```

use super::crc::crc;
use super::fs::{Fs, write_file};
use super::read_back::ReadThreadRequest;
use super::{DataDirectory, Store};
use crate::config::CONFIGURATION_SIZE_MAX;
use crate::raft::{Configuration, Index, LoggedConfiguration};
use bytes::Bytes;
use parking_lot::Mutex;
use std::path::Path;

pub(super) const NEWEST_CONFIGURATION: &str = "newest-configuration";
/// Number of bytes that the file has besides the configuration.
const OVERHEAD: u64 = 8 + 8 + 4;

/// The configuration that the file should hold. A newer configuration replaces a waiting one, so that
/// requests do not pile up behind a slow disk.
#[derive(Default)]
pub(super) struct PendingConfiguration(Mutex<PendingState>);

#[derive(Default)]
struct PendingState {
    newest: LoggedConfiguration,
    /// Whether the read thread has been asked to write `newest`, and has not begun yet.
    is_queued: bool,
}

impl PendingConfiguration {
    /// Writes the file, unless it has the right content already. A failure is only logged.
    pub(super) fn write(&self, fs: &dyn Fs, dir: &Path) {
        let newest = {
            let mut state = self.0.lock();
            state.is_queued = false;
            state.newest.clone()
        };
        if read(fs, dir).as_ref() == Some(&newest) {
            return;
        }
        if let Err(error) = write_file(fs, dir, NEWEST_CONFIGURATION, &encode(&newest)) {
            tracing::debug!(%error, "the newest configuration was not stored");
        }
    }
}

/// Reads the file. Returns `None` if the file is missing, unreadable or damaged.
pub(super) fn read(fs: &dyn Fs, dir: &Path) -> Option<LoggedConfiguration> {
    let path = dir.join(NEWEST_CONFIGURATION);
    if fs.size(&path).ok()? > CONFIGURATION_SIZE_MAX + OVERHEAD {
        return None;
    }
    decode(&fs.read(&path).ok()?)
}

fn encode(logged: &LoggedConfiguration) -> Vec<u8> {
    let mut bytes = [logged.index.0.to_le_bytes(), u64::from(logged.is_committed).to_le_bytes()].concat();
    bytes.extend_from_slice(&logged.configuration.encode());
    bytes.extend(crc(&bytes).to_le_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<LoggedConfiguration> {
    let (content, checksum) = bytes.split_last_chunk()?;
    if crc(content) != u32::from_le_bytes(*checksum) {
        return None;
    }
    let (index, rest) = content.split_first_chunk()?;
    let (is_committed, configuration) = rest.split_first_chunk()?;
    Some(LoggedConfiguration {
        index: Index(u64::from_le_bytes(*index)),
        configuration: Configuration::decode(Bytes::copy_from_slice(configuration)).ok()?,
        is_committed: u64::from_le_bytes(*is_committed) == 1,
    })
}

impl DataDirectory {
    /// Returns the configuration in the file `newest-configuration`, which may be outdated.
    pub fn saved_configuration(&self) -> Option<Configuration> {
        read(&*self.fs, &self.path).map(|logged| logged.configuration)
    }
}

impl Store {
    /// Queues a write of the file `newest-configuration`, if `newest` differs from the value of the previous
    /// call. Does not wait.
    pub fn note_configuration(&self, newest: LoggedConfiguration<&Configuration>) {
        let mut state = self.configuration.0.lock();
        if newest.index == Index(0) || state.newest.as_ref() == newest {
            return;
        }
        state.newest = newest.to_owned();
        if !std::mem::replace(&mut state.is_queued, true) {
            drop(state);
            self.read(ReadThreadRequest::Configuration(self.configuration.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{ConfiguredServer, RaftRole, ServerId};

    #[test]
    fn a_damaged_file_has_no_configuration() {
        let server = ConfiguredServer { id: ServerId(7), address: "seven".into(), role: RaftRole::Standby };
        let configuration = Configuration { servers: vec![server] };
        let logged = LoggedConfiguration { index: Index(50), configuration, is_committed: true };
        let bytes = encode(&logged);
        assert_eq!(decode(&bytes), Some(logged));
        for place in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[place] ^= 1;
            assert_eq!((decode(&damaged), decode(&bytes[..place])), (None, None));
        }
    }
}
