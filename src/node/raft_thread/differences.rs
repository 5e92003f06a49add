//! Runs a snapshot transfer in which the leader sends only the database pages that a follower lacks.
//!
//! A follower that is far behind needs a snapshot, but most pages of that snapshot are usually the same as in
//! the follower's own databases. In a *[catch-up by difference]*, leader and follower compare page hashes,
//! and the leader sends only the pages that the follower lacks. `db::difference` has that algorithm, and
//! `net::difference` carries its requests. These two layers must not depend on each other, so this module has
//! the adapters between them.
//!
//! On the follower, a transfer takes these steps:
//!
//! 1. The task that reads the leader's connection receives an offer of a snapshot. It asks the Raft thread
//!    whether the sender really is the leader ([`DifferenceOffer`]), so that no other server can learn about
//!    the follower's pages.
//! 2. The task waits until the follower has applied the entries that it knows to be committed. Otherwise the
//!    follower would fetch pages that are already in its own log.
//! 3. The task compares page hashes with the leader. The hashes use a fresh random key, so that no client can
//!    craft a page with a colliding hash.
//! 4. The task builds the snapshot from local and received pages. It keeps the snapshot in memory and also
//!    writes it to a file, so that the snapshot survives a restart.
//! 5. The result ([`Assembled`]) is installed like any other snapshot. Its pages are already in memory, so
//!    the file need not be read back.
//!
//! [catch-up by difference]: ../../../docs/internals/glossary.md#catch-up-by-difference

use super::inbound::InboundEvent;
use crate::db::difference::{Assembly, AssemblyOutput, DifferenceKey, DifferenceSource, DifferenceStats};
use crate::db::{DatabaseRegistry, Snapshot};
use crate::net::difference::{DifferenceRequester, DifferenceResponder};
use crate::net::receive::{Preparing, SnapshotSpool, SpoolSource};
use crate::raft::message::InstallSnapshot;
use crate::raft::{Index, ServerId, SnapshotData, SnapshotSource, Term};
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot};

/// Interval at which a connection's task asks the Raft thread whether all committed entries are applied.
const APPLY_CHECK_PERIOD: Duration = Duration::from_millis(20);
/// Time without progress in applying entries after which the task stops waiting, and compares the databases
/// as they are.
const APPLY_STALL_MAX: Duration = Duration::from_secs(5);

/// Request from a connection's task to the Raft thread, to accept another server's offer of a catch-up by
/// difference.
pub struct DifferenceOffer {
    /// Server that has made the offer.
    pub from: ServerId,
    /// Raft term of that server.
    pub term: Term,
    /// Index of the last entry that the offered snapshot includes.
    pub last_index: Index,
    /// Receives the local databases if the offer is accepted. The Raft thread drops this sender to refuse the
    /// offer.
    pub reply: oneshot::Sender<Base>,
}

/// The follower's databases, against which the leader's snapshot is compared.
pub struct Base {
    /// Registry of all local databases.
    pub registry: Arc<DatabaseRegistry>,
    /// The applied index if committed entries remain to be applied, and `None` once all are applied.
    pub applying: Option<Index>,
}

/// Receives the snapshots of one connection. Adds support for catch-up by difference to the node's snapshot
/// storage.
pub struct ConnectionSpools {
    /// The node's storage for incoming snapshots.
    pub spools: Arc<dyn SpoolSource>,
    /// Server at the other end of the connection.
    pub from: ServerId,
    /// Queue to the Raft thread. The connection's messages use the same queue, so the Raft thread handles an
    /// offer after all earlier messages.
    pub received_by: mpsc::Sender<InboundEvent>,
}

impl ConnectionSpools {
    /// Returns the local databases once they contain every entry that this server knows to be committed, or
    /// once applying has stalled for `APPLY_STALL_MAX`. Fails if the Raft thread refuses the offer.
    async fn applied_databases(&self, term: Term, last_index: Index) -> io::Result<Arc<DatabaseRegistry>> {
        let mut last_applied = None;
        let mut applied_at = Instant::now();
        loop {
            let (reply, base) = oneshot::channel();
            let offer = DifferenceOffer { from: self.from, term, last_index, reply };
            // If the node is stopping, the offer is dropped, which has the same effect as a refusal.
            let _ = self.received_by.send(InboundEvent::Offer(offer)).await;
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
    fn begin(&self, size: u64) -> io::Result<Box<dyn SnapshotSpool>> {
        self.spools.begin(size)
    }

    fn prepare_difference(
        &self,
        offer: &InstallSnapshot,
        size: u64,
        spool: Box<dyn SnapshotSpool>,
    ) -> Preparing<'_> {
        let applied = self.applied_databases(offer.term, offer.last_index);
        Box::pin(async move {
            let registry = applied.await?;
            let prepare = move || {
                let base = registry.capture_base();
                let mut key = DifferenceKey::default();
                // `getrandom` fills a buffer of up to 256 bytes either completely or not at all.
                rustix::rand::getrandom(&mut key, rustix::rand::GetRandomFlags::empty())?;
                let assembly = Assembly::new(base, size, key, registry.vfs());
                Ok(Box::new(Receiving { key, assembly, file: SpoolWriter(spool) })
                    as Box<dyn DifferenceRequester>)
            };
            tokio::task::spawn_blocking(prepare).await.map_err(io::Error::other)?
        })
    }
}

/// Snapshot that a follower is assembling from local and received pages, both in memory and in a file.
struct Receiving {
    key: DifferenceKey,
    assembly: Assembly,
    file: SpoolWriter,
}

impl DifferenceRequester for Receiving {
    fn first_request(&self) -> Vec<u8> {
        self.key.to_vec()
    }

    fn accept(&mut self, answer: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        self.assembly.accept(answer, &mut self.file).map_err(io::Error::from)
    }

    fn finish(self: Box<Self>) -> io::Result<SnapshotData> {
        let (snapshot, figures) = self.assembly.finish()?;
        Ok(SnapshotData::new(Assembled { file: self.file.0.finish()?, snapshot, figures }))
    }
}

struct SpoolWriter(Box<dyn SnapshotSpool>);

impl Write for SpoolWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AssemblyOutput for SpoolWriter {
    fn write_compressed(&mut self, content: &[u8], block: &[u8]) -> io::Result<()> {
        self.0.write_compressed(content, block)
    }
}

/// Complete and verified snapshot from a catch-up by difference. Its pages are already loaded, so its file
/// need not be read.
pub struct Assembled {
    /// Durable file with the content of the snapshot.
    pub file: SnapshotData,
    /// The databases of the snapshot, with the same content as `file`.
    pub snapshot: Snapshot,
    /// Statistics of the transfer, for the log.
    pub figures: DifferenceStats,
}

impl SnapshotSource for Assembled {
    fn size(&self) -> u64 {
        self.file.size()
    }

    fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        self.file.open()
    }
}

impl DifferenceResponder for DifferenceSource {
    fn answer(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
        DifferenceSource::answer(self, request).map_err(io::Error::other)
    }

    fn is_complete(&self) -> bool {
        DifferenceSource::is_complete(self)
    }

    fn snapshot_bytes(&self) -> u64 {
        DifferenceSource::snapshot_bytes(self)
    }
}
