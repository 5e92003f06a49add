//! Implements *[catch-up by difference]*: a snapshot transfer that sends only the pages that differ from the
//! follower's.
//!
//! A follower that is too far behind for the leader's log needs a snapshot. The snapshot may have gigabytes,
//! although the follower's databases often differ from it in only a few pages. So, much as in rsync, the
//! follower sends a short hash of each of its pages, and the leader replies with the pages whose hashes
//! differ. The follower assembles the leader's snapshot from its own pages and the received pages.
//!
//! [`DifferenceSource`] is the leader's side, and [`Assembly`] is the follower's side. Neither uses sockets,
//! files or a clock, so tests can run them in a simulated cluster. In a real node, both run on the background
//! thread named `dqlite/restore`. `raft::difference` decides when to use this kind of transfer, and
//! `net::difference` carries the messages.
//!
//! # Example
//!
//! Leader S1 has one database, `app`, with 600 pages. Follower S2 has an old state of `app` with 590 pages,
//! in which pages 1 and 300 differ. S2 also has a database `tmp` that has since been deleted.
//!
//! 1. S2 sends a random key for the hash function, keyed BLAKE3. S1 replies with the *catalog*, the list of
//!    its databases and their sizes: `app`, 600 pages. `tmp` is not listed, so it will not be in the result.
//! 2. S2 hashes its pages with the key. It sends the first 8 bytes of each hash, in three batches: pages 1 to
//!    256, 257 to 512, and 513 to 600. For pages 591 to 600, which it lacks, it sends zeros.
//! 3. S1 hashes its own pages and compares. Its three replies contain page 1, page 300, and pages 591 to 600.
//! 4. S2 writes a complete snapshot file, from 588 of its own pages and the 12 received pages.
//!
//! # Why it is safe
//!
//! 1. **Raft sees an ordinary snapshot.** The [`DifferenceSource`] is an immutable capture of committed
//!    state. The [`Assembly`] writes the same bytes that the leader would have written for that state, and
//!    the follower's Raft state machine receives them as an InstallSnapshot message. The follower's log and
//!    databases do not change before that, so a failure or a crash leaves only a temporary file.
//! 2. **Nothing is assumed about the follower.** Its databases are only a supply of pages. They may be old,
//!    damaged, or unrelated to the leader's. Names, sizes and order come only from the leader's catalog, so
//!    databases and pages that the leader has deleted do not survive on the follower.
//! 3. **The result is verified, including the pages that were not sent.** Each side keeps a running hash over
//!    the catalog and then over the full hash of every page, in order. The leader hashes its own pages, and
//!    the follower hashes the pages that it puts into the result. Each reply carries the leader's running
//!    hash, and the follower stops if its own differs. A wrong result thus requires a collision of all 256
//!    bits of BLAKE3.
//! 4. **Clients cannot make the transfer fail by writing crafted pages.** The leader omits a page if the
//!    first 8 bytes of its hash match the follower's. Suppose that a client could craft two different pages
//!    whose hashes begin with the same 8 bytes. The follower would keep the wrong page, and the verification
//!    in point 3 would fail at every attempt. But the follower draws the key only after the pages of both
//!    sides are fixed. So whatever the pages contain, two different pages match with a probability of 2^-64,
//!    and the next attempt uses another key. This is also why the transfer does not reuse the unkeyed XXH3
//!    checksums that a node already keeps for its pages and databases.
//!
//! # Messages
//!
//! The follower sends requests, and the leader replies to each in order. Every reply consists of the leader's
//! running hash (32 bytes) and a *body*, which is compressed as one LZ4 block. The pages of all databases
//! form one sequence, which is cut into batches, so small databases cost no round trips of their own.
//!
//! ```text
//! first request
//!     request   the key (32 bytes)
//!     body      the first part of the catalog
//!
//! for each further part of the catalog
//!     request   one zero byte
//!     body      the next part of the catalog
//!
//! for each batch of pages
//!     request   for each page: the first 8 bytes of its hash, or zeros if the follower lacks the page
//!     body      for each page: one byte, which is 1 if the leader sends the page, and otherwise 0
//!               then the contents of the pages that the leader sends
//!
//! catalog       for each database: its name (text), then its number of pages (u64)
//! ```
//!
//! A long catalog is sent in several parts, and has no end marker. The follower knows the snapshot's total
//! size before the transfer starts, and asks for further parts until the listed databases add up to that
//! size.
//!
//! # Compressing only once
//!
//! A new server lacks every page of every batch. The leader encodes such a body in a particular way: the
//! fixed LZ4 sequence [`ALL_SENT`] for the flags, followed by the pages as an LZ4 block of their own. An LZ4
//! block is just a series of sequences, so the whole is still one valid block. A follower recognises the
//! form, stores the second part directly in its snapshot file, and so need not compress the pages again.
//!
//! [catch-up by difference]: ../../../docs/internals/glossary.md#catch-up-by-difference

use super::snapshot::{HEAD_SIZE, STORED_PAGES, Snapshot, SnapshotError, database_head, head};
use crate::codec::{Reader, Truncated, Writer};
use crate::config::{DATABASE_NAME_MAX, PAGE_SIZE};
use crate::db::DatabaseRegistry;
use crate::vfs::{DatabaseDefect, DatabaseImage, PageStore, Vfs, VfsPage, page_from};
use blake3::{Hash, Hasher, KEY_LEN, OUT_LEN, keyed_hash};
use bytes::{BufMut, Bytes};
use lz4_flex::block::{compress_into, decompress_into, get_maximum_output_size};
use std::collections::{HashMap, HashSet, VecDeque};
use std::fmt;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of pages in a batch, which is 1 MiB. Also the number of databases in one part of the catalog.
const BATCH_LENGTH: usize = 256;
/// The number of batches that may be requested and not yet answered. That many requests fit into a socket's
/// buffers, so the two sides can never deadlock by both waiting to write.
const BATCHES_AHEAD: usize = 8;
/// The size of a page's *fingerprint*, in bytes: the prefix of its hash that decides whether the page is
/// sent.
const FINGERPRINT_SIZE: usize = 8;
/// The largest body of a reply before compression, in bytes.
const BODY_SIZE_MAX: usize = BATCH_LENGTH * (1 + PAGE_SIZE);
/// The LZ4 sequence for the flags of a batch in which every page is sent: the literal byte 1, and then a
/// match at the distance 1 with the length 4 + 15 + 236, which makes [`BATCH_LENGTH`] ones.
const ALL_SENT: [u8; 5] = [0x1f, 1, 1, 0, 236];
/// The request for the next part of the catalog.
const MORE_CATALOG: [u8; 1] = [0];

/// The key for the page hashes of one transfer. The clients that have written the pages must not know it, or
/// they could craft pages with equal fingerprints.
pub type DifferenceKey = [u8; KEY_LEN];

/// The reason why a catch-up by difference has failed.
#[derive(Debug, thiserror::Error)]
pub enum DifferenceError {
    /// The other server has sent a message that violates the format.
    #[error("the other node has sent {0}")]
    Malformed(&'static str),
    /// The follower's running hash differs from the leader's, so the assembled snapshot would be wrong.
    #[error("the result differs from the databases of the leader")]
    Mismatch,
    /// The assembled snapshot cannot be restored.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// A page cannot be read, or the snapshot file cannot be written.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Keeps the kind of an I/O error, by which the node recognises a full disk.
impl From<DifferenceError> for io::Error {
    fn from(error: DifferenceError) -> io::Error {
        match error {
            DifferenceError::Io(error) => error,
            DifferenceError::Snapshot(SnapshotError::NoPlace(kind, _)) => io::Error::new(kind, error),
            _ => io::Error::other(error),
        }
    }
}

impl From<Truncated> for DifferenceError {
    fn from(_: Truncated) -> DifferenceError {
        DifferenceError::Malformed("a catalog that is cut off")
    }
}

/// The position of a page in the sequence of all pages: the index of its database in the catalog, and its
/// index within that database.
#[derive(Clone, Copy, Default)]
struct PagePosition {
    database: usize,
    position: usize,
}

impl PagePosition {
    /// Returns the positions of the batch that starts here, and advances `self` past the batch. `size_of`
    /// returns the number of pages of the database with the given index, or `None` after the last database.
    fn take_batch(&mut self, size_of: impl Fn(usize) -> Option<usize>) -> Vec<PagePosition> {
        let mut batch = Vec::new();
        while let Some(size) = size_of(self.database).filter(|_| batch.len() < BATCH_LENGTH) {
            batch.push(*self);
            self.position += 1;
            if self.position == size {
                *self = PagePosition { database: self.database + 1, position: 0 };
            }
        }
        batch
    }
}

fn fingerprint(hash: &Hash) -> &[u8] {
    &hash.as_bytes()[..FINGERPRINT_SIZE]
}

/// The leader's side of a transfer, which replies to the requests of one follower.
pub struct DifferenceSource {
    /// The size of the pages that have been compared so far, for reports of progress.
    pub compared_bytes: Arc<AtomicU64>,
    snapshot: Snapshot,
    /// The key that the follower has chosen. `None` before the follower's first request.
    key: Option<DifferenceKey>,
    /// The running hash over the catalog and the page hashes that the replies so far have covered.
    described: Hasher,
    /// The number of databases that the catalog has listed so far.
    listed: usize,
    next: PagePosition,
    /// The body of the current reply. The buffer is reused, because fresh memory costs page faults.
    body: Vec<u8>,
    /// A reused buffer for the compressed body.
    block: Vec<u8>,
}

impl DifferenceSource {
    /// Creates the leader's side for a transfer of `snapshot`.
    pub fn new(snapshot: Snapshot) -> DifferenceSource {
        DifferenceSource {
            snapshot,
            key: None,
            described: Hasher::new(),
            listed: 0,
            compared_bytes: Arc::default(),
            next: PagePosition::default(),
            body: Vec::new(),
            block: Vec::new(),
        }
    }

    /// Returns the uncompressed size of the whole snapshot in bytes.
    pub fn snapshot_bytes(&self) -> u64 {
        self.snapshot.size()
    }

    /// Whether the reply for the last batch has been produced.
    pub fn is_complete(&self) -> bool {
        self.key.is_some() && self.next.database == self.snapshot.databases.len()
    }

    /// Returns the reply to the follower's next request. In disk mode, this may wait for the disk.
    pub fn answer(&mut self, request: &[u8]) -> Result<Vec<u8>, DifferenceError> {
        match self.key {
            None => {
                self.key = Some(
                    request.try_into().map_err(|_| DifferenceError::Malformed("a key of another size"))?,
                );
                self.list();
            }
            Some(key) if self.listed == self.snapshot.databases.len() => self.compare(&key, request)?,
            Some(_) if request == MORE_CATALOG => self.list(),
            Some(_) => return Err(DifferenceError::Malformed("hashes before the end of the catalog")),
        }
        let (flags, rest) = match self.body.strip_prefix(&[1; BATCH_LENGTH]) {
            Some(pages) if self.body.len() == BODY_SIZE_MAX => (&ALL_SENT[..], pages),
            _ => (&[][..], &self.body[..]),
        };
        self.block.resize(get_maximum_output_size(rest.len()), 0);
        let size = compress_into(rest, &mut self.block).map_err(io::Error::other)?;
        Ok([self.described.finalize().as_bytes(), flags, &self.block[..size]].concat())
    }

    /// Puts the next part of the catalog into `self.body`.
    fn list(&mut self) {
        self.body.clear();
        for (name, image) in self.snapshot.databases.iter().skip(self.listed).take(BATCH_LENGTH) {
            self.body.put_text(name);
            self.body.put_u64_le(image.pages.len() as u64);
            self.listed += 1;
        }
        self.described.update(&self.body);
    }

    /// Compares the follower's fingerprints for the next batch with those of the leader's pages. Puts the
    /// flags and the pages that differ into `self.body`.
    fn compare(&mut self, key: &DifferenceKey, fingerprints: &[u8]) -> Result<(), DifferenceError> {
        let databases = &self.snapshot.databases;
        let batch = self.next.take_batch(|database| Some(databases.get(database)?.1.pages.len()));
        if fingerprints.len() != batch.len() * FINGERPRINT_SIZE {
            return Err(DifferenceError::Malformed("hashes for another number of pages"));
        }
        self.compared_bytes.fetch_add((batch.len() * PAGE_SIZE) as u64, Ordering::Relaxed);
        self.body.resize(batch.len() * (1 + PAGE_SIZE), 0);
        let (flags, pages) = self.body.split_at_mut(batch.len());
        let mut read_bytes = 0;
        for run in batch.chunk_by(|place, next| place.database == next.database) {
            let room = &mut pages[read_bytes..][..run.len() * PAGE_SIZE];
            databases[run[0].database].1.read_pages(run[0].position, room).map_err(|(_, error)| error)?;
            read_bytes += room.len();
        }
        let mut sent_bytes = 0;
        for (number, theirs) in fingerprints.chunks(FINGERPRINT_SIZE).enumerate() {
            let page = number * PAGE_SIZE..(number + 1) * PAGE_SIZE;
            let hash = keyed_hash(key, &pages[page.clone()]);
            self.described.update(hash.as_bytes());
            let is_sent = fingerprint(&hash) != theirs;
            flags[number] = u8::from(is_sent);
            if is_sent {
                pages.copy_within(page, sent_bytes);
                sent_bytes += PAGE_SIZE;
            }
        }
        self.body.truncate(batch.len() + sent_bytes);
        Ok(())
    }
}

/// Decompresses the body of a reply into `room`, which has [`BODY_SIZE_MAX`] bytes, and returns the size of
/// the body. If the reply has all pages of a batch as an LZ4 block of their own, also returns that block.
fn decompress_body<'a>(
    block: &'a [u8],
    room: &mut [u8],
) -> Result<(usize, Option<&'a [u8]>), DifferenceError> {
    if let Some(pages_block) = block.strip_prefix(&ALL_SENT) {
        let (flags, pages) = room.split_at_mut(BATCH_LENGTH);
        // An ordinary block can start in the same way, and still refer back to the flags.
        if decompress_into(pages_block, pages).is_ok_and(|size| size == pages.len()) {
            flags.fill(1);
            return Ok((BODY_SIZE_MAX, Some(pages_block)));
        }
    }
    match decompress_into(block, room) {
        Ok(size) => Ok((size, None)),
        Err(_) => Err(DifferenceError::Malformed("a block that is damaged or too large")),
    }
}

/// The destination to which an [`Assembly`] writes the content of its snapshot.
pub trait AssemblyOutput: Write {
    /// Appends `content`, which has arrived compressed as an LZ4 block. The output may store that block.
    fn write_compressed(&mut self, content: &[u8], _block: &[u8]) -> io::Result<()> {
        self.write_all(content)
    }
}

#[cfg(feature = "internals")]
impl AssemblyOutput for Vec<u8> {}

/// Statistics about a catch-up by difference, for the follower's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DifferenceStats {
    /// The number of pages in the assembled snapshot.
    pub pages: u64,
    /// The number of those pages that the leader had to send.
    pub received_pages: u64,
    /// The total size of the leader's replies, in bytes.
    pub received_bytes: u64,
}

impl fmt::Display for DifferenceStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "received {} of {} pages in {} bytes", self.received_pages, self.pages, self.received_bytes)
    }
}

impl DatabaseRegistry {
    /// Captures this node's databases as the base of an [`Assembly`]. Any thread may call this. The base is
    /// only a supply of pages, so it need not be a consistent state at one log index.
    pub fn capture_base(&self) -> Snapshot {
        let all = self.all().into_iter();
        Snapshot { databases: all.map(|database| (database.name.clone(), database.vfs.capture())).collect() }
    }
}

/// A database in the leader's catalog.
struct CatalogEntry {
    name: Bytes,
    pages: usize,
    /// The follower's own database with this name, if it has one.
    own: Option<DatabaseImage>,
}

/// One page of a batch that was requested and is not answered yet.
struct Requested {
    place: PagePosition,
    /// The follower's own page at this position with its hash, if it has one.
    own: Option<(VfsPage, Hash)>,
}

/// The follower's side of a transfer, which builds the leader's snapshot. Unchanged pages are shared with the
/// base, so only the received pages take additional memory. After any error, the `Assembly` must be dropped.
pub struct Assembly {
    key: DifferenceKey,
    base: HashMap<Bytes, DatabaseImage>,
    store: PageStore,
    catalog: Vec<CatalogEntry>,
    names: HashSet<Bytes>,
    /// The part of the snapshot's size that the catalog has not accounted for yet, in bytes. `None` once the
    /// catalog is complete.
    unlisted_bytes: Option<u64>,
    /// The running hash over the catalog and the page hashes of the result so far.
    assembled: Hasher,
    next: PagePosition,
    requested: VecDeque<Vec<Requested>>,
    /// The databases of the result that are complete.
    databases: Vec<(Bytes, DatabaseImage)>,
    /// The pages so far of the database that is being assembled.
    pages: Vec<VfsPage>,
    /// A reused buffer for the body of a reply.
    body: Vec<u8>,
    figures: DifferenceStats,
    wrongly_skips: bool,
}

impl Assembly {
    /// Starts to assemble a snapshot of `size` bytes from the pages in `base`. The new pages are stored for
    /// `vfs`. The caller must send `key` to the leader as the first request.
    pub fn new(base: Snapshot, size: u64, key: DifferenceKey, vfs: &Vfs) -> Assembly {
        Assembly {
            key,
            base: base.databases.into_iter().collect(),
            store: vfs.page_store(),
            catalog: Vec::new(),
            names: HashSet::new(),
            unlisted_bytes: Some(size),
            assembled: Hasher::new(),
            next: PagePosition::default(),
            requested: VecDeque::new(),
            databases: Vec::new(),
            pages: Vec::new(),
            body: Vec::new(),
            figures: DifferenceStats::default(),
            wrongly_skips: vfs.has(DatabaseDefect::CatchUpSkipsChangedRange),
        }
    }

    /// Processes the leader's reply to the oldest unanswered request, and writes the next bytes of the
    /// snapshot to `out`. Returns the requests that must be sent next. The snapshot is complete when all
    /// requests are answered.
    pub fn accept(
        &mut self,
        answer: &[u8],
        out: &mut dyn AssemblyOutput,
    ) -> Result<Vec<Vec<u8>>, DifferenceError> {
        self.figures.received_bytes += answer.len() as u64;
        let (described, block) = answer
            .split_first_chunk::<OUT_LEN>()
            .ok_or(DifferenceError::Malformed("an answer without a hash"))?;
        let mut body = std::mem::take(&mut self.body);
        if body.is_empty() {
            body = vec![0; BODY_SIZE_MAX];
        }
        let (size, pages_block) = decompress_body(block, &mut body)?;
        match self.unlisted_bytes {
            Some(unlisted_bytes) => self.accept_catalog(body[..size].to_vec(), unlisted_bytes, out)?,
            None => self.accept_batch(&body[..size], pages_block, out)?,
        }
        self.body = body;
        if self.assembled.finalize() != *described {
            return Err(DifferenceError::Mismatch);
        }
        if self.unlisted_bytes.is_some() {
            return Ok(vec![MORE_CATALOG.to_vec()]);
        }
        let mut requests = Vec::new();
        while self.requested.len() < BATCHES_AHEAD && self.next.database < self.catalog.len() {
            requests.push(self.request_batch());
        }
        Ok(requests)
    }

    /// Returns the assembled snapshot and the statistics of the transfer. Fails if replies are missing, or
    /// the snapshot cannot be restored.
    pub fn finish(self) -> Result<(Snapshot, DifferenceStats), DifferenceError> {
        if self.unlisted_bytes.is_some() || self.databases.len() < self.catalog.len() {
            return Err(DifferenceError::Malformed("too few answers"));
        }
        let snapshot = Snapshot { databases: self.databases };
        snapshot.check()?;
        Ok((snapshot, self.figures))
    }

    fn accept_catalog(
        &mut self,
        body: Vec<u8>,
        mut unlisted: u64,
        out: &mut dyn AssemblyOutput,
    ) -> Result<(), DifferenceError> {
        const OTHER_SIZE: &str = "a catalog of another size than its snapshot";
        if body.is_empty() && unlisted != HEAD_SIZE {
            return Err(DifferenceError::Malformed(OTHER_SIZE));
        }
        self.assembled.update(&body);
        let mut body = Reader::new(body.into());
        while body.remaining() > 0 {
            // Copy the name. A slice would keep the whole body in memory for the life of the database.
            let name = Bytes::copy_from_slice(&body.text()?);
            if name.len() > DATABASE_NAME_MAX || !self.names.insert(name.clone()) {
                return Err(DifferenceError::Malformed("a name that is too long or comes twice"));
            }
            let pages = u32::try_from(body.u64()?).ok().filter(|pages| *pages > 0);
            let pages = pages.ok_or(DifferenceError::Malformed("a database of an impossible size"))? as usize;
            let size = database_head(&name, pages).len() as u64 + pages as u64 * PAGE_SIZE as u64;
            unlisted = unlisted.checked_sub(size).ok_or(DifferenceError::Malformed(OTHER_SIZE))?;
            let own = self.base.remove(&name);
            self.catalog.push(CatalogEntry { name, pages, own });
        }
        self.unlisted_bytes = (unlisted != HEAD_SIZE).then_some(unlisted);
        if self.unlisted_bytes.is_none() {
            out.write_all(&head(self.catalog.len()))?;
        }
        Ok(())
    }

    /// Hashes the follower's own pages for the next batch, and returns the request with their fingerprints. A
    /// page that cannot be read counts as missing.
    fn request_batch(&mut self) -> Vec<u8> {
        let places = self.next.take_batch(|database| Some(self.catalog.get(database)?.pages));
        let mut request = Vec::with_capacity(places.len() * FINGERPRINT_SIZE);
        let mut batch = Vec::with_capacity(places.len());
        let mut room = [0; PAGE_SIZE];
        for place in places {
            let image = self.catalog[place.database].own.as_ref();
            let own = image.and_then(|image| image.pages.get(place.position)).and_then(|page| {
                let hash = keyed_hash(&self.key, page.read(&mut room).ok()?);
                Some((page.clone(), hash))
            });
            match &own {
                Some((_, hash)) => request.put_slice(fingerprint(hash)),
                None => request.put_bytes(0, FINGERPRINT_SIZE),
            }
            batch.push(Requested { place, own });
        }
        self.requested.push_back(batch);
        request
    }

    /// Adds the pages of one batch to the result and to `out`. `pages_block` comes from [`decompress_body`].
    fn accept_batch(
        &mut self,
        body: &[u8],
        pages_block: Option<&[u8]>,
        out: &mut dyn AssemblyOutput,
    ) -> Result<(), DifferenceError> {
        const OTHER_PAGES: &str = "other pages than were requested";
        let batch = self.requested.pop_front().ok_or(DifferenceError::Malformed("too many answers"))?;
        let (flags, sent) =
            body.split_at_checked(batch.len()).ok_or(DifferenceError::Malformed(OTHER_PAGES))?;
        // The leader's block fits into the snapshot only if no head of a database lies between its pages.
        let pages_block = pages_block.filter(|_| batch.iter().all(|page| page.place.position > 0));
        if let Some(block) = pages_block {
            out.write_compressed(sent, block)?;
        }
        let mut sent = sent.chunks(PAGE_SIZE);
        let mut room = [0; PAGE_SIZE];
        for (Requested { place, own }, flag) in batch.into_iter().zip(flags) {
            let (page, hash) = match (flag, own) {
                (0, Some(own)) => own,
                (1, own) => {
                    let content =
                        sent.next().and_then(page_from).ok_or(DifferenceError::Malformed(OTHER_PAGES))?;
                    let hash = keyed_hash(&self.key, &content[..]);
                    self.figures.received_pages += 1;
                    let stale = own.filter(|_| self.wrongly_skips && (1..4).contains(&place.position));
                    (stale.map_or_else(|| VfsPage::new(content), |(page, _)| page), hash)
                }
                _ => return Err(DifferenceError::Malformed(OTHER_PAGES)),
            };
            self.assembled.update(hash.as_bytes());
            if place.position == 0 {
                let CatalogEntry { name, pages, .. } = &self.catalog[place.database];
                out.write_all(&database_head(name, *pages))?;
            }
            if pages_block.is_none() {
                out.write_all(page.read(&mut room)?)?;
            }
            self.append(place, page)?;
        }
        if sent.next().is_some() { Err(DifferenceError::Malformed(OTHER_PAGES)) } else { Ok(()) }
    }

    /// Adds a page to the result.
    fn append(&mut self, place: PagePosition, page: VfsPage) -> Result<(), DifferenceError> {
        let CatalogEntry { name, pages: size, .. } = &self.catalog[place.database];
        self.pages.push(page);
        self.figures.pages += 1;
        let is_last = self.pages.len() == *size;
        if is_last || self.pages.len().is_multiple_of(STORED_PAGES) {
            // In disk mode, move the latest pages to the scratch file. The first page of a database must stay
            // in memory.
            let first = self.pages.len().saturating_sub(STORED_PAGES).max(1);
            let stored = self.store.take(&mut self.pages[first..]);
            stored.map_err(|error| SnapshotError::NoPlace(error.kind(), error.to_string()))?;
        }
        if is_last {
            self.databases.push((name.clone(), DatabaseImage::new(std::mem::take(&mut self.pages))));
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "difference_test.rs"]
mod tests;
