//! Adapters for the catch-up by difference, between connections, databases and the store.

use super::inbound::Received;
use crate::db::difference::{Assembly, Figures, Key, Source};
use crate::db::{Registry, Snapshot};
use crate::net::difference::{Answerer, Asker};
use crate::net::receive::{Preparing, Spool, SpoolSource};
use crate::raft::message::InstallSnapshot;
use crate::raft::{Index, ServerId, SnapshotData, SnapshotSource, Term};
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

/// Interval at which a connection asks whether the committed entries are applied.
const APPLY_CHECK_PERIOD: Duration = Duration::from_millis(20);
/// Time without an applied entry after which the databases are compared as they are.
const APPLY_STALL_MAX: Duration = Duration::from_secs(5);

/// Question of a connection to the Raft thread, after a server has offered a difference.
pub struct Offer {
    /// Sender of the offer.
    pub from: ServerId,
    /// Term of the sender.
    pub term: Term,
    /// Last index of the difference.
    pub last_index: Index,
    /// Receives the answer. Dropped if the offer is refused.
    pub reply: oneshot::Sender<Base>,
}

/// Databases with which a difference is compared.
pub struct Base {
    /// The databases.
    pub registry: Arc<Registry>,
    /// Applied index, while further entries are committed.
    pub applying: Option<Index>,
}

/// Storage for the snapshots of one connection, which also takes differences.
pub struct ConnectionSpools {
    /// Storage of the node.
    pub spools: Arc<dyn SpoolSource>,
    /// Server at the other end.
    pub from: ServerId,
    /// Queue to the Raft thread, in which an offer follows the earlier messages of the connection.
    pub received_by: mpsc::Sender<Received>,
}

impl ConnectionSpools {
    /// Waits until the databases have all that this server knows as committed.
    async fn applied_databases(&self, term: Term, last_index: Index) -> io::Result<Arc<Registry>> {
        let mut last_applied = None;
        let mut applied_at = Instant::now();
        loop {
            let (reply, base) = oneshot::channel();
            let offer = Offer { from: self.from, term, last_index, reply };
            // If the node stops, the offer is dropped like one that is refused.
            drop(self.received_by.send(Received::Offer(offer)).await);
            let base = base.await.map_err(|_| io::Error::other("its sender is not the leader"))?;
            if std::mem::replace(&mut last_applied, base.applying) != base.applying {
                applied_at = Instant::now();
            }
            if base.applying.is_none() || applied_at.elapsed() > APPLY_STALL_MAX {
                return Ok(base.registry);
            }
            tokio::time::sleep(APPLY_CHECK_PERIOD).await;
        }
    }
}

impl SpoolSource for ConnectionSpools {
    fn begin(&self, size: u64) -> io::Result<Box<dyn Spool>> {
        self.spools.begin(size)
    }

    fn prepare_difference(&self, offer: &InstallSnapshot, size: u64, spool: Box<dyn Spool>) -> Preparing<'_> {
        let applied = self.applied_databases(offer.term, offer.last_index);
        Box::pin(async move {
            let registry = applied.await?;
            let prepare = move || {
                let base = registry.capture_base();
                let mut key = Key::default();
                // The system fills up to 256 bytes completely or not at all.
                rustix::rand::getrandom(&mut key, rustix::rand::GetRandomFlags::empty())?;
                let assembly = Assembly::new(base, size, key, registry.vfs());
                Ok(Box::new(Receiving { key, assembly, file: SpoolWriter(spool) }) as Box<dyn Asker>)
            };
            tokio::task::spawn_blocking(prepare).await.map_err(io::Error::other)?
        })
    }
}

/// Snapshot that is being built, in memory and in its file.
struct Receiving {
    key: Key,
    assembly: Assembly,
    file: SpoolWriter,
}

impl Asker for Receiving {
    fn first_request(&self) -> Vec<u8> {
        self.key.to_vec()
    }

    fn accept(&mut self, answer: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        self.assembly.accept(answer, &mut self.file).map_err(io::Error::other)
    }

    fn finish(self: Box<Self>) -> io::Result<SnapshotData> {
        let (snapshot, figures) = self.assembly.finish().map_err(io::Error::other)?;
        Ok(SnapshotData::new(Assembled { file: self.file.0.finish()?, snapshot, figures }))
    }
}

struct SpoolWriter(Box<dyn Spool>);

impl Write for SpoolWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Verified snapshot whose pages are at their place already, so that its file need not be read.
pub struct Assembled {
    /// Durable file with the content.
    pub file: SnapshotData,
    /// Databases with the content of that file.
    pub snapshot: Snapshot,
    /// Cost of the transfer.
    pub figures: Figures,
}

impl SnapshotSource for Assembled {
    fn size(&self) -> u64 {
        self.file.size()
    }

    fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        self.file.open()
    }
}

impl Answerer for Source {
    fn answer(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
        Source::answer(self, request).map_err(io::Error::other)
    }

    fn is_complete(&self) -> bool {
        Source::is_complete(self)
    }
}
