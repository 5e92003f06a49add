//! Catch-up by difference with the real comparison. The whole dialogue takes place when the offer arrives,
//! between the state that the leader had captured and the databases that the follower has by then.

use super::{Event, World};
use bytes::Bytes;
use dqlite::internals::db::difference::{Assembly, DifferenceError, DifferenceSource, DifferenceStats};
use dqlite::internals::db::{DatabaseRegistry, Snapshot};
use dqlite::internals::raft::{Message, SnapshotData, SnapshotSource};
use std::collections::VecDeque;
use std::io::{self, Read};

/// Least log that a difference may replace, in bytes: a few entries.
pub const LOG_BYTES_MIN: u64 = 50_000;

/// State that a leader offers as a difference.
pub struct Offered(pub Snapshot);

impl SnapshotSource for Offered {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        Err(io::Error::other("only a dialogue gets the content"))
    }
}

impl World {
    /// Replaces an offer in a message by the file that its receiver builds. Returns false if that fails.
    pub(super) fn take_difference(&mut self, from: usize, to: usize, message: &mut Message) -> bool {
        let Message::InstallSnapshot(message) = message else { return true };
        let Some(offered) = message.data.clone().downcast::<Offered>() else { return true };
        if !self.recovering && self.random.permille(100) {
            self.count("difference broken off");
            let life = self.servers[from].life;
            self.schedule(100, Event::Unreachable { node: from, life, peer: to });
            return false;
        }
        let running = self.servers[to].running.as_ref().expect("it has received a message");
        match build(&offered.0, &running.resources.registry, self.now as u8) {
            Ok((file, figures)) => {
                if (1..figures.pages).contains(&figures.received_pages) {
                    self.count("difference with kept and received pages");
                }
                message.data = SnapshotData::new(file);
            }
            Err(error) => self.fail(format!("server {} cannot take a difference: {error}", to + 1)),
        }
        self.failure.is_none()
    }
}

fn build(
    offered: &Snapshot,
    follower: &DatabaseRegistry,
    key_byte: u8,
) -> Result<(Bytes, DifferenceStats), DifferenceError> {
    let key = [key_byte; 32];
    let mut source = DifferenceSource::new(offered.clone());
    let mut assembly = Assembly::new(follower.capture_base(), offered.size(), key, follower.vfs());
    let mut requests = VecDeque::from([key.to_vec()]);
    let mut file = Vec::new();
    while let Some(request) = requests.pop_front() {
        requests.extend(assembly.accept(&source.answer(&request)?, &mut file)?);
    }
    Ok((file.into(), assembly.finish()?.1))
}
