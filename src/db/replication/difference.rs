//! Catch-up by difference: a follower builds a snapshot of its leader from the pages that it has, and
//! receives only the others. No sockets, files or clock, so the simulator runs it. In a node, both sides run
//! on the thread `dqlite/restore`. `raft::difference` decides when, and `net::difference` carries the frames.
//!
//! # Why it is safe
//!
//! 1. **Raft sees an ordinary snapshot.** The [`Source`] is an immutable capture of committed state. The
//!    [`Assembly`] writes the bytes that the leader would have written for it, and the core gets them as
//!    InstallSnapshot. Log and databases do not change before that, so a failure or a crash leaves only a
//!    temporary file.
//! 2. **Nothing is assumed about the follower.** Its databases, the *base*, are only a supply of pages. They
//!    may be old, damaged, or of another history. Names, sizes and order come from the leader's catalog
//!    alone, so what was deleted or cut off there does not survive here.
//! 3. **The result is verified, whatever was skipped.** Each side hashes the catalog and then the hash of
//!    every page in order: the leader its own pages, and the follower those that it puts into the result.
//!    Each answer carries the leader's value so far, and the follower stops if its own differs. A wrong
//!    result thus needs a collision of BLAKE3 with all 256 bits.
//! 4. **Tenants cannot provoke a failure either.** A page is skipped if 64 bits of its hash are equal on both
//!    sides. The hash is keyed, and the follower draws the key after both states were captured. So whatever
//!    the pages contain, different ones match with a chance of 2^-64. Rule 3 finds that, and the next attempt
//!    has another key. XXH3 and the digests of databases decide nothing here.
//!
//! # Frames
//!
//! The follower sends requests, and the leader answers each in order. The pages of all databases form one
//! sequence, which is cut into batches, so small databases cost no round trips.
//!
//! ```text
//!                          request                          body of the answer
//! first                    32 bytes: key                    part of the catalog
//! for each further part    one byte: 0                      part of the catalog
//! for each batch           8 bytes of each page's hash,     one byte for each page: 1 if it follows, else 0
//!                          zeros for a missing page         | these pages
//!
//! answer    32 bytes: hash of everything so far | body as one LZ4 block
//! catalog   for each database: text name | u64 number of pages; it ends when it explains the snapshot's size
//! ```

use super::snapshot::{HEAD_SIZE, Snapshot, SnapshotError, database_head, head};
use crate::codec::{Reader, Truncated, Writer};
use crate::config::{DATABASE_NAME_MAX, PAGE_SIZE};
use crate::db::Registry;
use crate::vfs::{DatabaseDefect, Image, Page, PageStore, Vfs, page_from};
use blake3::{Hash, Hasher, KEY_LEN, OUT_LEN, keyed_hash};
use bytes::{BufMut, Bytes};
use std::collections::{HashMap, HashSet, VecDeque};
use std::fmt;
use std::io::{self, Write};

/// Number of pages in a batch, which is 1 MiB, and of databases in a part of the catalog.
const BATCH_LENGTH: usize = 256;
/// Number of batches that may be requested and not answered. Their requests fit into the buffers of a socket,
/// so both sides never wait to write at the same time.
const BATCHES_AHEAD: usize = 8;
/// Size of the part of a hash that decides whether a page is sent, in bytes.
const FINGERPRINT_SIZE: usize = 8;
/// Largest body of an answer, in bytes.
const BODY_SIZE_MAX: usize = BATCH_LENGTH * (1 + PAGE_SIZE);
/// Request for the next part of the catalog.
const MORE_CATALOG: [u8; 1] = [0];

/// Key of the hashes of one catch-up. Whoever has written the pages must not know it.
pub type Key = [u8; KEY_LEN];

/// Reason why a catch-up by difference has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The other server has sent what the format does not allow.
    #[error("the other server has sent {0}")]
    Malformed(&'static str),
    /// The verification has failed.
    #[error("the result differs from the databases of the leader")]
    Mismatch,
    /// The result cannot be restored.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// A page cannot be read, or the result cannot be written.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<Truncated> for Error {
    fn from(_: Truncated) -> Error {
        Error::Malformed("a catalog that is cut off")
    }
}

/// Place of a page in the sequence of all pages.
#[derive(Clone, Copy, Default)]
struct Place {
    database: usize,
    position: usize,
}

impl Place {
    /// Returns the places of the batch that begins here, and moves behind it. `size_of` returns the number of
    /// pages of a database, and `None` after the last one.
    fn take_batch(&mut self, size_of: impl Fn(usize) -> Option<usize>) -> Vec<Place> {
        let mut batch = Vec::new();
        while let Some(size) = size_of(self.database).filter(|_| batch.len() < BATCH_LENGTH) {
            batch.push(*self);
            self.position += 1;
            if self.position == size {
                *self = Place { database: self.database + 1, position: 0 };
            }
        }
        batch
    }
}

fn fingerprint(hash: &Hash) -> &[u8] {
    &hash.as_bytes()[..FINGERPRINT_SIZE]
}

/// Leader's side: answers the requests of one follower.
pub struct Source {
    snapshot: Snapshot,
    /// Key of the follower; `None` before its first request.
    key: Option<Key>,
    /// Hash of all that the answers so far have described.
    described: Hasher,
    /// Number of databases that the catalog has listed so far.
    listed: usize,
    next: Place,
}

impl Source {
    /// Creates the source of this snapshot.
    pub fn new(snapshot: Snapshot) -> Source {
        Source { snapshot, key: None, described: Hasher::new(), listed: 0, next: Place::default() }
    }

    /// Whether the last request was answered.
    pub fn is_complete(&self) -> bool {
        self.key.is_some() && self.next.database == self.snapshot.databases.len()
    }

    /// Returns the answer to the next request. May wait for the disk in disk mode.
    pub fn answer(&mut self, request: &[u8]) -> Result<Vec<u8>, Error> {
        let body = match self.key {
            None => {
                self.key = Some(request.try_into().map_err(|_| Error::Malformed("a key of another size"))?);
                self.list()
            }
            Some(key) if self.listed == self.snapshot.databases.len() => self.compare(&key, request)?,
            Some(_) if request == MORE_CATALOG => self.list(),
            Some(_) => return Err(Error::Malformed("hashes before the end of the catalog")),
        };
        Ok([self.described.finalize().as_bytes(), &lz4_flex::block::compress(&body)[..]].concat())
    }

    /// Returns the next part of the catalog.
    fn list(&mut self) -> Vec<u8> {
        let mut body = Vec::new();
        for (name, image) in self.snapshot.databases.iter().skip(self.listed).take(BATCH_LENGTH) {
            body.put_text(name);
            body.put_u64_le(image.pages.len() as u64);
            self.listed += 1;
        }
        self.described.update(&body);
        body
    }

    /// Returns the body with those pages of the next batch that have other fingerprints.
    fn compare(&mut self, key: &Key, fingerprints: &[u8]) -> Result<Vec<u8>, Error> {
        let databases = &self.snapshot.databases;
        let batch = self.next.take_batch(|database| Some(databases.get(database)?.1.pages.len()));
        if fingerprints.len() != batch.len() * FINGERPRINT_SIZE {
            return Err(Error::Malformed("hashes for another number of pages"));
        }
        let mut body = vec![0; batch.len()];
        let mut room = [0; PAGE_SIZE];
        for (number, (place, theirs)) in batch.iter().zip(fingerprints.chunks(FINGERPRINT_SIZE)).enumerate() {
            let content = databases[place.database].1.pages[place.position].read(&mut room)?;
            let hash = keyed_hash(key, content);
            self.described.update(hash.as_bytes());
            if fingerprint(&hash) != theirs {
                body[number] = 1;
                body.extend_from_slice(content);
            }
        }
        Ok(body)
    }
}

/// Cost of a catch-up by difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Figures {
    /// Number of pages in the result.
    pub pages: u64,
    /// Number of pages that the leader has sent.
    pub received_pages: u64,
    /// Size of all answers in bytes.
    pub received_bytes: u64,
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "received {} of {} pages in {} bytes", self.received_pages, self.pages, self.received_bytes)
    }
}

impl Registry {
    /// Captures the base of an [`Assembly`]. Any thread may do so: it need not be the state at one index.
    pub fn capture_base(&self) -> Snapshot {
        let all = self.all().into_iter();
        Snapshot { databases: all.map(|database| (database.name.clone(), database.vfs.capture())).collect() }
    }
}

/// Database in the catalog.
struct Listed {
    name: Bytes,
    pages: usize,
    /// Database of this name in the base.
    own: Option<Image>,
}

/// Page of a requested batch.
struct Requested {
    place: Place,
    /// Page that the base has there, with its hash.
    own: Option<(Page, Hash)>,
}

/// Follower's side: builds the snapshot. Pages that are equal are shared with the base, so only the others
/// take memory. After an error it must be dropped.
pub struct Assembly {
    key: Key,
    base: HashMap<Bytes, Image>,
    store: PageStore,
    catalog: Vec<Listed>,
    names: HashSet<Bytes>,
    /// Bytes of the snapshot that the catalog has not explained yet; `None` once it is complete.
    unlisted_bytes: Option<u64>,
    /// Hash of all that the result has so far.
    assembled: Hasher,
    next: Place,
    requested: VecDeque<Vec<Requested>>,
    /// Databases that are complete.
    databases: Vec<(Bytes, Image)>,
    /// Pages of the next one so far.
    pages: Vec<Page>,
    figures: Figures,
    wrongly_skips: bool,
}

impl Assembly {
    /// Begins a snapshot of `size` bytes, whose pages `vfs` will get. The first request is `key`.
    pub fn new(base: Snapshot, size: u64, key: Key, vfs: &Vfs) -> Assembly {
        Assembly {
            key,
            base: base.databases.into_iter().collect(),
            store: vfs.page_store(),
            catalog: Vec::new(),
            names: HashSet::new(),
            unlisted_bytes: Some(size),
            assembled: Hasher::new(),
            next: Place::default(),
            requested: VecDeque::new(),
            databases: Vec::new(),
            pages: Vec::new(),
            figures: Figures::default(),
            wrongly_skips: vfs.has(DatabaseDefect::CatchUpSkipsChangedRange),
        }
    }

    /// Takes the answer to the oldest request, and writes the next bytes of the snapshot to `out`. Returns
    /// further requests. The snapshot is complete when all requests are answered.
    pub fn accept(&mut self, answer: &[u8], out: &mut dyn Write) -> Result<Vec<Vec<u8>>, Error> {
        self.figures.received_bytes += answer.len() as u64;
        let (described, block) =
            answer.split_first_chunk::<OUT_LEN>().ok_or(Error::Malformed("an answer without a hash"))?;
        let body = lz4_flex::block::decompress(block, BODY_SIZE_MAX);
        let body = body.map_err(|_| Error::Malformed("a block that is damaged or too large"))?;
        match self.unlisted_bytes {
            Some(unlisted_bytes) => self.accept_catalog(body, unlisted_bytes, out)?,
            None => self.accept_batch(&body, out)?,
        }
        if self.assembled.finalize() != *described {
            return Err(Error::Mismatch);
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

    /// Returns the snapshot, after the last answer.
    pub fn finish(self) -> Result<(Snapshot, Figures), Error> {
        if self.unlisted_bytes.is_some() || self.databases.len() < self.catalog.len() {
            return Err(Error::Malformed("too few answers"));
        }
        let snapshot = Snapshot { databases: self.databases };
        snapshot.check()?;
        Ok((snapshot, self.figures))
    }

    fn accept_catalog(&mut self, body: Vec<u8>, mut unlisted: u64, out: &mut dyn Write) -> Result<(), Error> {
        const OTHER_SIZE: &str = "a catalog of another size than its snapshot";
        if body.is_empty() && unlisted != HEAD_SIZE {
            return Err(Error::Malformed(OTHER_SIZE));
        }
        self.assembled.update(&body);
        let mut body = Reader::new(body.into());
        while body.remaining() > 0 {
            // A slice would keep the whole body in memory for the life of the database.
            let name = Bytes::copy_from_slice(&body.text()?);
            if name.len() > DATABASE_NAME_MAX || !self.names.insert(name.clone()) {
                return Err(Error::Malformed("a name that is too long or comes twice"));
            }
            let pages = u32::try_from(body.u64()?).ok().filter(|pages| *pages > 0);
            let pages = pages.ok_or(Error::Malformed("a database of an impossible size"))? as usize;
            let size = database_head(&name, pages).len() as u64 + pages as u64 * PAGE_SIZE as u64;
            unlisted = unlisted.checked_sub(size).ok_or(Error::Malformed(OTHER_SIZE))?;
            let own = self.base.remove(&name);
            self.catalog.push(Listed { name, pages, own });
        }
        self.unlisted_bytes = (unlisted != HEAD_SIZE).then_some(unlisted);
        if self.unlisted_bytes.is_none() {
            out.write_all(&head(self.catalog.len()))?;
        }
        Ok(())
    }

    /// Hashes the pages that the base has for the next batch. One that cannot be read counts as missing.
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

    fn accept_batch(&mut self, body: &[u8], out: &mut dyn Write) -> Result<(), Error> {
        const OTHER_PAGES: &str = "other pages than were requested";
        let batch = self.requested.pop_front().ok_or(Error::Malformed("too many answers"))?;
        let (flags, sent) = body.split_at_checked(batch.len()).ok_or(Error::Malformed(OTHER_PAGES))?;
        let mut sent = sent.chunks(PAGE_SIZE);
        let mut room = [0; PAGE_SIZE];
        for (Requested { place, own }, flag) in batch.into_iter().zip(flags) {
            let (page, hash) = match (flag, own) {
                (0, Some(own)) => own,
                (1, own) => {
                    let content = sent.next().and_then(page_from).ok_or(Error::Malformed(OTHER_PAGES))?;
                    let hash = keyed_hash(&self.key, &content[..]);
                    self.figures.received_pages += 1;
                    let stale = own.filter(|_| self.wrongly_skips && (1..4).contains(&place.position));
                    (stale.map_or_else(|| Page::new(content), |(page, _)| page), hash)
                }
                _ => return Err(Error::Malformed(OTHER_PAGES)),
            };
            self.assembled.update(hash.as_bytes());
            self.append(place, page, &mut room, out)?;
        }
        if sent.next().is_some() { Err(Error::Malformed(OTHER_PAGES)) } else { Ok(()) }
    }

    /// Adds a page to the result and to `out`.
    fn append(
        &mut self,
        place: Place,
        page: Page,
        room: &mut [u8; PAGE_SIZE],
        out: &mut dyn Write,
    ) -> Result<(), Error> {
        let Listed { name, pages: size, .. } = &self.catalog[place.database];
        if place.position == 0 {
            out.write_all(&database_head(name, *size))?;
        }
        out.write_all(page.read(room)?)?;
        self.pages.push(page);
        self.figures.pages += 1;
        let is_last = self.pages.len() == *size;
        if is_last || self.pages.len() % BATCH_LENGTH == 0 {
            // The first page of a database must stay in memory.
            let first = self.pages.len().saturating_sub(BATCH_LENGTH).max(1);
            let stored = self.store.take(&mut self.pages[first..]);
            stored.map_err(|error| SnapshotError::NoPlace(error.to_string()))?;
        }
        if is_last {
            self.databases.push((name.clone(), Image::new(std::mem::take(&mut self.pages))));
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "difference_test.rs"]
mod tests;
