//! Encodes and decodes the requests of [page clients], which run their own SQLite and exchange database
//! pages, not SQL, with the cluster.
//!
//! A page client caches pages, and names the state of a database by a *[version]*: a Raft log index and a
//! checksum of the content (the [digest]). A transaction reads the pages of one version. Its commit names
//! that version, and succeeds only if the database has not changed since. So a commit can be sent again after
//! a lost response without being applied twice.
//!
//! | request | purpose | response |
//! |---|---|---|
//! | VERSION | get the newest version, and which pages differ from the client's cached version | VERSION |
//! | WATCH | like VERSION, and also get a read lease | VERSION |
//! | READ | get consecutive pages of a version | PAGES |
//! | LOCK | take the database's write lock | VERSION |
//! | UNLOCK | release the write lock | EMPTY |
//! | COMMIT | store the changed pages, and release the write lock | COMMITTED |
//!
//! A *[read lease]* is the leader's promise that the database will not change for a short time, during which
//! the client reads its cache without any request. With a lease, the leader can also let the client keep the
//! write lock between its transactions, which is called an *[idle lock]*.
//!
//! # Example
//!
//! A client has cached pages of the version at index 40, and runs an `UPDATE`.
//!
//! 1. It sends VERSION with the version that it holds. The response names the version at index 44, and says
//!    that page 3 has changed. The client drops page 3 from its cache.
//! 2. It fetches page 3 of version 44 with READ, and takes the write lock with LOCK.
//! 3. It sends COMMIT with the base version 44, a random id and the new page 3. COMMITTED names the version
//!    at index 45.
//!
//! # Layouts
//!
//! These requests have no message types of their own. They all reuse type 16, the request CLUSTER, which
//! normally asks for the list of servers. Its 8-byte field `format` selects the operation, and holds an ASCII
//! name that is padded with zero bytes. A server that does not support page clients replies with a failure or
//! with the list of servers. The responses have the message types 131 to 133.
//!
//! Receivers ignore unknown flags and any extra fields at the end of a message, so new flags need no
//! negotiation.
//!
//! ```text
//! request 16     u64 format (one of the quoted names), text name of the database, and then
//!   "version"    cached version, u64 maximum staleness in milliseconds, [wants]
//!   "watch"      cached version, [wants]
//!   "readpage"   version, u32 first page, u32 count
//!   "lockpage"   cached version, u64 microseconds to wait, [wants, [token]]
//!   "unlock"     nothing
//!   "commit"     version, u64 id, u32 size, u32 n, n x u32 page number, padding, n x page,
//!                [token], [u64 checksum]
//! 131 VERSION    version, u64 flags, u64 lease in microseconds, u32 size, u32 n, n x u32 page number,
//!                padding, n x page if the flags say so
//! 132 PAGES      u64 n, n x page
//! 133 COMMITTED  version, u64 flags, u64 lease in microseconds if the flags say so
//! version        u64 index, u64 digest
//! cached version the version of the pages in the client's cache
//! padding        zero bytes up to the next multiple of 8 bytes
//! wants          u32 largest number of pages to include in the response, u32 flags
//! ```
//!
//! Brackets mark optional fields, and `size` is the size of the database in pages. `wants` asks for extras
//! that save round trips, such as a lease or the contents of the changed pages. A maximum staleness above 0
//! lets a server respond from its own copy of the database, even if that copy is behind by up to that time.
//!
//! `token` is a fencing token for `dqlite run --lock`, which runs an application on one machine at a time.
//! Once another machine has taken over, the leader refuses writes that carry the old machine's token.
//!
//! `checksum` is a hash of the request's body. The client runs inside the application's process, where a
//! write to a wrong file descriptor could insert bytes into the client's socket and corrupt the pages.
//!
//! The flags are listed at the types that hold them: [`Wants`], [`VersionResponse`] for the response VERSION,
//! and [`CommittedResponse`].
//!
//! [digest]: ../../../docs/internals/glossary.md#digest
//! [idle lock]: ../../../docs/internals/glossary.md#idle-lock
//! [page clients]: ../../../docs/internals/glossary.md#page-client
//! [read lease]: ../../../docs/internals/glossary.md#read-lease
//! [version]: ../../../docs/internals/glossary.md#version

use std::hash::Hasher;
use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use twox_hash::XxHash3_64;

use super::commit_parts::{CommitPart, PART_FORMAT};
use super::frame::{self, FrameHeader, TooLarge};
use super::request::RequestType;
use super::response::{self, ResponseType};
use super::token::FencingToken;
use crate::codec::{Reader, Truncated, Writer, pad8};
use crate::config::PAGE_SIZE;

// C dqlite 1.11 looks only at the low 32 bits of a format. If they are zero, its list of servers has another
// layout.
const VERSION_FORMAT: u64 = u64::from_be_bytes(*b"version\0");
const WATCH_FORMAT: u64 = u64::from_be_bytes(*b"watch\0\0\0");
const READ_FORMAT: u64 = u64::from_be_bytes(*b"readpage");
const LOCK_FORMAT: u64 = u64::from_be_bytes(*b"lockpage");
const UNLOCK_FORMAT: u64 = u64::from_be_bytes(*b"unlock\0\0");
const COMMIT_FORMAT: u64 = u64::from_be_bytes(*b"commit\0\0");

/// Value of [`FrameHeader::extra`] in a COMMIT or PART that ends with a checksum.
///
/// A page client shares its process with an application that may write into the client's socket by mistake,
/// which could corrupt the pages of a commit. So a COMMIT ends with the XXH3 hash of the preceding body. The
/// marker must be in the frame header, because inserted bytes can push the end of the body out of the frame.
const HAS_CHECKSUM: u16 = u16::from_le_bytes(*b"ck");

const ALL_CHANGED: u64 = 1;
const MAY_WRITE: u64 = 2;
const EXISTS: u64 = 4;
const HAS_IDLE_LOCK: u64 = 8;
const HAS_IMAGES: u64 = 16;
const LOCK_REFUSED: u64 = 32;
const HAS_FIRM_LOCK: u64 = 64;
const AFTER_FAILOVER: u64 = 128;
const HAS_DIGEST: u64 = 1;
const HAS_LEASE: u64 = 2;

const WANTS_LEASE: u32 = 1;
const WANTS_IDLE_LOCK: u32 = 2;
const WANTS_VERSION_IF_BUSY: u32 = 4;
const WANTS_KEPT_LOCK: u32 = 8;
const WANTS_FIRM_LOCK: u32 = 16;
const WANTS_FIRST_PAGES: u32 = 32;
const WANTS_RENEWAL: u32 = 64;

/// Maximum number of pages in the response to one READ: 1 MiB.
pub const READ_PAGES_MAX: u32 = 256;
/// Number of the page at offset 1 GiB, whose bytes SQLite uses for file locks. SQLite never writes this page.
pub const LOCK_BYTE_PAGE: u32 = (1 << 30) / PAGE_SIZE as u32 + 1;

/// Identifies one state of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Version {
    /// Index of a log entry after which the database had this state.
    pub index: u64,
    /// Checksum of the content. Equal digests mean equal pages, but do not prove that nothing was committed
    /// in between.
    pub digest: u64,
}

impl Version {
    /// The version that a client without any pages holds.
    pub const NONE: Version = Version { index: 0, digest: 0 };

    fn encode(self, out: &mut BytesMut) {
        out.put_u64_le(self.index);
        out.put_u64_le(self.digest);
    }

    fn decode(body: &mut Reader) -> Result<Version, Truncated> {
        Ok(Version { index: body.u64()?, digest: body.u64()? })
    }
}

/// A request of a page client.
///
/// C dqlite does not support these requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageRequest {
    /// Name of the database.
    pub name: Bytes,
    /// Kind and fields of the request.
    pub operation: Operation,
    /// Extras that the client asks for. Only VERSION, WATCH and LOCK can carry them.
    pub wants: Wants,
    /// Fencing token of the `dqlite run --lock` holder on whose behalf the client writes. Only LOCK, COMMIT
    /// and PART can carry one.
    pub token: Option<FencingToken>,
}

/// Optional extras of a request, which save the client round trips. A node may ignore any of them.
///
/// On the wire, the flags are 1 `lease`, 2 `idle_lock`, 4 `version_if_busy`, 8 `kept_lock`, 16 `firm_lock`,
/// 32 `first_pages` and 64 `is_renewal`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Wants {
    /// Maximum number of changed pages whose contents the response should include.
    pub images_max: u32,
    /// Whether the response to this VERSION, or to the COMMIT after this LOCK, should include a read lease if
    /// the leader can grant one without waiting.
    pub lease: bool,
    /// Whether that lease, or the lease of this WATCH, should include the write lock as an idle lock.
    pub idle_lock: bool,
    /// Whether a LOCK that times out should return the current version instead of a failure.
    pub version_if_busy: bool,
    /// Whether the client should keep the write lock if the COMMIT after this LOCK succeeds.
    pub kept_lock: bool,
    /// Whether the idle lock should be firm; see [`VersionResponse::has_firm_lock`].
    pub firm_lock: bool,
    /// Whether a response with [`Changed::All`] should include the pages that SQLite reads first.
    pub first_pages: bool,
    /// Whether this LOCK is for an open transaction that has held the write lock before, and wants it back.
    pub is_renewal: bool,
}

impl Wants {
    fn encode(self, out: &mut BytesMut) {
        out.put_u32_le(self.images_max);
        out.put_u32_le(
            u32::from(self.lease) * WANTS_LEASE
                + u32::from(self.idle_lock) * WANTS_IDLE_LOCK
                + u32::from(self.version_if_busy) * WANTS_VERSION_IF_BUSY
                + u32::from(self.kept_lock) * WANTS_KEPT_LOCK
                + u32::from(self.firm_lock) * WANTS_FIRM_LOCK
                + u32::from(self.first_pages) * WANTS_FIRST_PAGES
                + u32::from(self.is_renewal) * WANTS_RENEWAL,
        );
    }

    fn decode(body: &mut Reader) -> Result<Wants, Truncated> {
        if body.remaining() == 0 {
            return Ok(Wants::default());
        }
        let images_max = body.u32()?;
        let flags = body.u32()?;
        Ok(Wants {
            images_max,
            lease: flags & WANTS_LEASE != 0,
            idle_lock: flags & WANTS_IDLE_LOCK != 0,
            version_if_busy: flags & WANTS_VERSION_IF_BUSY != 0,
            kept_lock: flags & WANTS_KEPT_LOCK != 0,
            firm_lock: flags & WANTS_FIRM_LOCK != 0,
            first_pages: flags & WANTS_FIRST_PAGES != 0,
            is_renewal: flags & WANTS_RENEWAL != 0,
        })
    }
}

/// Kind and fields of a [`PageRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// VERSION, which returns the newest version as a [`VersionResponse`].
    Version {
        /// Version of the pages that the client has cached.
        held: Version,
        /// Maximum staleness of the response that the client accepts, in milliseconds.
        max_age_ms: u64,
    },
    /// WATCH, which is like VERSION but also asks for a read lease.
    Watch {
        /// Version of the pages that the client has cached.
        held: Version,
    },
    /// READ, which returns consecutive pages. It returns at most [`READ_PAGES_MAX`] pages, and none beyond
    /// the end of the database.
    Read {
        /// Version from which to read.
        version: Version,
        /// Number of the first page.
        first: u32,
        /// Number of pages.
        count: u32,
    },
    /// LOCK, which takes the database's write lock and returns the newest version as a [`VersionResponse`].
    Lock {
        /// Version of the pages that the client has cached.
        held: Version,
        /// Maximum wait for the lock in microseconds. With 0, the request also fails if the database has
        /// changed since `held`.
        wait_us: u64,
    },
    /// UNLOCK, which releases the write lock and returns EMPTY.
    Unlock,
    /// COMMIT, which stores a transaction, releases the write lock and returns [`CommittedResponse`].
    Commit(PageCommit),
    /// PART, which carries one part of a large commit.
    Part(CommitPart),
}

impl Operation {
    /// Returns the READ for the pages `numbers` of `version`.
    pub fn read(version: Version, numbers: &Range<u32>) -> Operation {
        Operation::Read { version, first: numbers.start, count: numbers.len() as u32 }
    }

    /// Returns whether the request takes the write lock or commits, and so may carry a fencing token.
    pub fn writes(&self) -> bool {
        matches!(self, Operation::Lock { .. } | Operation::Commit(_) | Operation::Part(_))
    }

    fn has_wants(&self) -> bool {
        matches!(self, Operation::Version { .. } | Operation::Watch { .. } | Operation::Lock { .. })
    }
}

/// A transaction of a page client, as COMMIT carries it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageCommit {
    /// The version that the transaction has read. The commit fails if the database has changed since.
    pub base: Version,
    /// Random number other than 0, by which the leader recognises a retry.
    pub id: u64,
    /// Size of the database after the transaction, in pages.
    pub size: u32,
    /// Numbers of the written pages, in ascending order.
    pub numbers: Vec<u32>,
    /// Contents of the written pages, concatenated in the order of `numbers`.
    pub images: Bytes,
}

impl PageCommit {
    /// Returns the number and the content of each written page.
    pub fn pages(&self) -> impl Iterator<Item = (u32, &[u8])> {
        self.numbers
            .iter()
            .copied()
            .zip(self.images.as_chunks::<PAGE_SIZE>().0.iter().map(|image| &image[..]))
    }

    /// Appends the frame of this request up to the page contents, and ignores [`PageCommit::images`]. This
    /// lets the caller send the pages from where they are, without copying them.
    ///
    /// The caller must then send one page for each page number, pass each page to [`Checksum::add`], and
    /// finally send the result of [`Checksum::finish`].
    pub fn encode_head(
        &self,
        name: &[u8],
        token: Option<&FencingToken>,
        out: &mut BytesMut,
    ) -> Result<Checksum, TooLarge> {
        self.encode_head_as(COMMIT_FORMAT, name, &[], token, out)
    }

    /// Like [`PageCommit::encode_head`], for a request with another `format` and with additional `words`
    /// after the database name.
    pub(super) fn encode_head_as(
        &self,
        format: u64,
        name: &[u8],
        words: &[u8],
        token: Option<&FencingToken>,
        out: &mut BytesMut,
    ) -> Result<Checksum, TooLarge> {
        let mut tail = BytesMut::new();
        FencingToken::encode(token, &mut tail);
        let count = self.numbers.len();
        let head = 8 + pad8(name.len() + 1) + 32 + words.len() + pad8(4 * count);
        let size = head as u64 + count as u64 * PAGE_SIZE as u64 + tail.len() as u64 + 8;
        let header = frame::header(RequestType::Cluster as u8, 0, size)?;
        out.put_slice(&FrameHeader { extra: HAS_CHECKSUM, ..header }.encode());
        let start = out.len();
        out.put_u64_le(format);
        out.put_text(name);
        out.put_slice(words);
        self.encode_fields(out);
        let mut hasher = XxHash3_64::new();
        hasher.write(&out[start..]);
        Ok(Checksum { hasher, tail })
    }

    pub(super) fn encode_fields(&self, out: &mut BytesMut) {
        self.base.encode(out);
        out.put_u64_le(self.id);
        out.put_u32_le(self.size);
        encode_numbers(&self.numbers, out);
    }

    pub(super) fn decode(body: &mut Reader) -> Result<PageCommit, Truncated> {
        let base = Version::decode(body)?;
        let id = body.u64()?;
        let size = body.u32()?;
        let numbers = decode_numbers(4 + PAGE_SIZE, body)?;
        let images = body.take(numbers.len() * PAGE_SIZE)?;
        Ok(PageCommit { base, id, size, numbers, images })
    }
}

/// The running checksum of a COMMIT that is being sent.
pub struct Checksum {
    hasher: XxHash3_64,
    /// The bytes between the pages and the checksum: the fencing token, if there is one.
    tail: BytesMut,
}

impl Checksum {
    /// Adds the next page to the checksum.
    pub fn add(&mut self, image: &[u8; PAGE_SIZE]) {
        self.hasher.write(image);
    }

    /// Returns the bytes that the caller must send after the last page. Must be called exactly once.
    pub fn finish(&mut self) -> BytesMut {
        self.hasher.write(&self.tail);
        self.tail.put_u64_le(self.hasher.finish());
        std::mem::take(&mut self.tail)
    }
}

/// Returns whether a frame is a COMMIT or PART whose header announces a checksum that does not match the
/// body.
pub(super) fn is_damaged_commit(header: FrameHeader, body: &[u8]) -> bool {
    let has_checksum = header.extra == HAS_CHECKSUM
        && header.kind == RequestType::Cluster as u8
        && [COMMIT_FORMAT, PART_FORMAT].iter().any(|format| body.starts_with(&format.to_le_bytes()));
    let is_intact = |(covered, checksum): (_, &_)| XxHash3_64::oneshot(covered).to_le_bytes() == *checksum;
    has_checksum && !body.split_last_chunk::<8>().is_some_and(is_intact)
}

impl PageRequest {
    /// Returns a request without extras and without a fencing token.
    pub fn new(name: Bytes, operation: Operation) -> PageRequest {
        PageRequest { name, operation, wants: Wants::default(), token: None }
    }

    pub(super) fn encode_body(&self, out: &mut BytesMut) {
        out.put_u64_le(match self.operation {
            Operation::Version { .. } => VERSION_FORMAT,
            Operation::Watch { .. } => WATCH_FORMAT,
            Operation::Read { .. } => READ_FORMAT,
            Operation::Lock { .. } => LOCK_FORMAT,
            Operation::Unlock => UNLOCK_FORMAT,
            Operation::Commit(_) => COMMIT_FORMAT,
            Operation::Part(_) => PART_FORMAT,
        });
        out.put_text(&self.name);
        match &self.operation {
            Operation::Version { held, max_age_ms: time } | Operation::Lock { held, wait_us: time } => {
                held.encode(out);
                out.put_u64_le(*time);
            }
            Operation::Watch { held } => held.encode(out),
            Operation::Read { version, first, count } => {
                version.encode(out);
                out.put_u32_le(*first);
                out.put_u32_le(*count);
            }
            Operation::Unlock => {}
            Operation::Part(part) => part.encode(out),
            Operation::Commit(commit) => {
                assert_eq!(
                    commit.images.len(),
                    commit.numbers.len() * PAGE_SIZE,
                    "one image for each number"
                );
                commit.encode_fields(out);
                out.put_slice(&commit.images);
            }
        }
        let token = self.token.as_ref().filter(|_| self.operation.writes());
        if self.operation.has_wants() && (self.wants != Wants::default() || token.is_some()) {
            self.wants.encode(out);
        }
        FencingToken::encode(token, out);
    }

    /// Decodes the body of a CLUSTER request after its `format`. Returns `None` if the format is not a
    /// request of page clients.
    pub(super) fn decode(format: u64, body: &mut Reader) -> Result<Option<PageRequest>, Truncated> {
        let operation: fn(&mut Reader) -> Result<Operation, Truncated> = match format {
            VERSION_FORMAT => |b| Ok(Operation::Version { held: Version::decode(b)?, max_age_ms: b.u64()? }),
            WATCH_FORMAT => |b| Ok(Operation::Watch { held: Version::decode(b)? }),
            READ_FORMAT => {
                |b| Ok(Operation::Read { version: Version::decode(b)?, first: b.u32()?, count: b.u32()? })
            }
            LOCK_FORMAT => |b| Ok(Operation::Lock { held: Version::decode(b)?, wait_us: b.u64()? }),
            UNLOCK_FORMAT => |_| Ok(Operation::Unlock),
            COMMIT_FORMAT => |b| PageCommit::decode(b).map(Operation::Commit),
            PART_FORMAT => |b| CommitPart::decode(b).map(Operation::Part),
            _ => return Ok(None),
        };
        let mut request = PageRequest::new(body.text()?, operation(body)?);
        if request.operation.has_wants() {
            request.wants = Wants::decode(body)?;
        }
        if request.operation.writes() {
            request.token = FencingToken::decode(body)?;
        }
        Ok(Some(request))
    }
}

/// The pages that differ between the version that a client holds and a newer version.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Changed {
    /// Any page may differ, and the two versions may belong to different histories.
    #[default]
    All,
    /// Only these pages, in ascending order, may differ, apart from pages beyond the end of the newer
    /// version.
    Pages(Vec<u32>),
}

/// The response VERSION, which answers the requests VERSION, WATCH and LOCK.
///
/// | flag | meaning |
/// |--:|---|
/// | 1 | any page may have changed |
/// | 2 | the client may write |
/// | 4 | the database exists |
/// | 8 | the lease includes an idle lock |
/// | 16 | the contents of the listed pages follow |
/// | 32 | LOCK has timed out without getting the lock |
/// | 64 | the idle lock is firm; see [`VersionResponse::has_firm_lock`] |
/// | 128 | an open transaction may have lost this lock with an earlier leader |
///
/// The response normally lists the changed pages. With the flag 1, it lists the pages that SQLite reads first
/// instead.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VersionResponse {
    /// Newest version of the database.
    pub version: Version,
    /// Size of the database in pages. A database that does not exist has one page, with an empty schema.
    pub size: u32,
    /// Pages that have changed since the version that the client holds.
    pub changed: Changed,
    /// With [`Changed::All`], the numbers of the pages that the response includes, in ascending order.
    pub first_pages: Vec<u32>,
    /// Concatenated contents of `first_pages` or of all changed pages. Empty if the response includes no
    /// pages.
    pub images: Bytes,
    /// Duration of the read lease in microseconds, or 0 if there is no lease.
    pub lease_us: u64,
    /// Whether the lease includes the write lock, as an idle lock.
    pub has_idle_lock: bool,
    /// Whether the idle lock is firm. The leader keeps a firm lock for a while after the lease has ended, so
    /// the client need not wait for the response to its next LOCK, even if that request arrives late.
    pub has_firm_lock: bool,
    /// Whether this is the response to a LOCK that did not get the lock.
    pub is_lock_refused: bool,
    /// Whether this response grants a lock that an open transaction may have lost with an earlier leader.
    pub is_after_failover: bool,
    /// Whether the client has the right to write pages.
    pub may_write: bool,
    /// Whether something was committed to the database, and the database was not deleted since.
    pub exists: bool,
}

impl VersionResponse {
    /// Returns the number and the content of each page that the response includes.
    pub fn pages(&self) -> impl Iterator<Item = (u32, &[u8; PAGE_SIZE])> {
        let numbers = match &self.changed {
            Changed::All => &self.first_pages,
            Changed::Pages(numbers) => numbers,
        };
        numbers.iter().copied().zip(self.images.chunks(PAGE_SIZE).filter_map(<[u8]>::first_chunk))
    }

    /// Appends the response VERSION.
    pub fn encode(&self, out: &mut BytesMut) {
        let (all, numbers) = match &self.changed {
            Changed::All => (ALL_CHANGED, &self.first_pages),
            Changed::Pages(numbers) => (0, numbers),
        };
        response::put(out, ResponseType::Version, 0, |out| {
            self.version.encode(out);
            out.put_u64_le(
                all + u64::from(self.may_write) * MAY_WRITE
                    + u64::from(self.exists) * EXISTS
                    + u64::from(self.has_idle_lock) * HAS_IDLE_LOCK
                    + u64::from(self.has_firm_lock) * HAS_FIRM_LOCK
                    + u64::from(!self.images.is_empty()) * HAS_IMAGES
                    + u64::from(self.is_after_failover) * AFTER_FAILOVER
                    + u64::from(self.is_lock_refused) * LOCK_REFUSED,
            );
            out.put_u64_le(self.lease_us);
            out.put_u32_le(self.size);
            encode_numbers(numbers, out);
            out.put_slice(&self.images);
        });
    }

    pub(super) fn decode(body: &mut Reader) -> Result<VersionResponse, Truncated> {
        let version = Version::decode(body)?;
        let flags = body.u64()?;
        let lease_us = body.u64()?;
        let size = body.u32()?;
        let image_size = if flags & HAS_IMAGES != 0 { PAGE_SIZE } else { 0 };
        let numbers = decode_numbers(4 + image_size, body)?;
        let images = body.take(numbers.len() * image_size)?;
        let (changed, first_pages) = match flags & ALL_CHANGED {
            0 => (Changed::Pages(numbers), Vec::new()),
            _ => (Changed::All, numbers),
        };
        Ok(VersionResponse {
            version,
            size,
            changed,
            first_pages,
            images,
            lease_us,
            has_idle_lock: flags & HAS_IDLE_LOCK != 0,
            has_firm_lock: flags & HAS_FIRM_LOCK != 0,
            is_lock_refused: flags & LOCK_REFUSED != 0,
            is_after_failover: flags & AFTER_FAILOVER != 0,
            may_write: flags & MAY_WRITE != 0,
            exists: flags & EXISTS != 0,
        })
    }
}

/// The response COMMITTED, which answers a successful COMMIT.
///
/// On the wire, the flags are 1 if the digest is known, 2 if a lease follows, 8 if the lease includes an idle
/// lock, and 64 if that lock is firm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CommittedResponse {
    /// Index of the log entry with the transaction.
    pub index: u64,
    /// Digest of the database after that entry. If the request was a retry, the leader may not know the
    /// digest any more.
    pub digest: Option<u64>,
    /// Duration of the read lease on the new version in microseconds, or 0 if there is no lease.
    pub lease_us: u64,
    /// Whether the lease includes the write lock, as an idle lock.
    pub has_idle_lock: bool,
    /// Whether the idle lock is firm; see [`VersionResponse::has_firm_lock`].
    pub has_firm_lock: bool,
}

impl CommittedResponse {
    /// Returns the version that the transaction has produced, if it is known.
    pub fn version(self) -> Option<Version> {
        self.digest.map(|digest| Version { index: self.index, digest })
    }

    /// Appends the response COMMITTED.
    pub fn encode(self, out: &mut BytesMut) {
        response::put(out, ResponseType::Committed, 0, |out| {
            Version { index: self.index, digest: self.digest.unwrap_or(0) }.encode(out);
            out.put_u64_le(
                u64::from(self.digest.is_some()) * HAS_DIGEST
                    + u64::from(self.lease_us > 0) * HAS_LEASE
                    + u64::from(self.has_idle_lock) * HAS_IDLE_LOCK
                    + u64::from(self.has_firm_lock) * HAS_FIRM_LOCK,
            );
            if self.lease_us > 0 {
                out.put_u64_le(self.lease_us);
            }
        });
    }

    pub(super) fn decode(body: &mut Reader) -> Result<CommittedResponse, Truncated> {
        let Version { index, digest } = Version::decode(body)?;
        let flags = body.u64()?;
        Ok(CommittedResponse {
            index,
            digest: (flags & HAS_DIGEST != 0).then_some(digest),
            lease_us: if flags & HAS_LEASE != 0 { body.u64()? } else { 0 },
            has_idle_lock: flags & HAS_IDLE_LOCK != 0,
            has_firm_lock: flags & HAS_FIRM_LOCK != 0,
        })
    }
}

/// Appends the response PAGES up to the page contents. The caller then appends `count` pages.
pub fn pages_head(count: usize, out: &mut BytesMut) {
    let header = frame::header(ResponseType::Pages as u8, 0, (8 + count * PAGE_SIZE) as u64);
    out.put_slice(&header.expect("a response has few pages").encode());
    out.put_u64_le(count as u64);
}

/// Decodes the response PAGES, and returns the concatenated page contents.
pub(super) fn decode_pages(body: &mut Reader) -> Result<Bytes, Truncated> {
    let count = response::decode_count(PAGE_SIZE, body)?;
    body.take(count * PAGE_SIZE)
}

fn encode_numbers(numbers: &[u32], out: &mut BytesMut) {
    out.put_u32_le(numbers.len() as u32);
    for number in numbers {
        out.put_u32_le(*number);
    }
    out.put_bytes(0, numbers.len() % 2 * 4);
}

/// Decodes a list of page numbers. Fails unless the rest of the body has at least `size` bytes for each
/// number, so that a wrong count cannot cause a huge allocation.
fn decode_numbers(size: usize, body: &mut Reader) -> Result<Vec<u32>, Truncated> {
    let offset = body.offset();
    let count = body.u32()? as usize;
    if count > body.remaining() / size {
        return Err(Truncated { offset });
    }
    let numbers = (0..count).map(|_| body.u32()).collect::<Result<_, _>>()?;
    body.skip(count % 2 * 4)?;
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frame::HEADER_SIZE;
    use crate::wire::request::{DecodeError, Request};
    use crate::wire::response::{ClusterFormat, Response};

    const HELD: Version = Version { index: 7, digest: u64::MAX - 1 };

    fn split(frame: BytesMut) -> (FrameHeader, Bytes) {
        let header = FrameHeader::decode(*frame.first_chunk().unwrap());
        assert_eq!(header.body_size() as usize, frame.len() - HEADER_SIZE);
        (header, frame.freeze().slice(HEADER_SIZE..))
    }

    fn commit(numbers: &[u32]) -> PageCommit {
        let images: Vec<u8> = numbers.iter().flat_map(|number| [*number as u8; PAGE_SIZE]).collect();
        PageCommit { base: HELD, id: 9, size: 5, numbers: numbers.to_vec(), images: images.into() }
    }

    fn encoded(operation: Operation) -> BytesMut {
        let mut out = BytesMut::new();
        Request::Pages(PageRequest::new("app".into(), operation)).encode(&mut out).unwrap();
        out
    }

    #[test]
    fn every_request_is_read_back_and_no_prefix_of_it_is_accepted() {
        for operation in [
            Operation::Version { held: HELD, max_age_ms: 3 },
            Operation::Watch { held: HELD },
            Operation::Read { version: HELD, first: 2, count: 64 },
            Operation::Lock { held: HELD, wait_us: 1000 },
            Operation::Unlock,
            Operation::Commit(commit(&[4])),
            Operation::Commit(commit(&[1, 5])),
            Operation::Part(CommitPart { offset: 2, total: 9, commit: commit(&[4]) }),
        ] {
            let (header, body) = split(encoded(operation.clone()));
            let Ok(Request::Pages(decoded)) = Request::decode(header, body.clone()) else { panic!() };
            assert_eq!(decoded, PageRequest::new("app".into(), operation));
            assert!((0..body.len()).all(|len| Request::decode(header, body.slice(..len)).is_err()));
        }
    }

    #[test]
    fn wants_are_a_further_word_of_the_request() {
        let operation = Operation::Lock { held: HELD, wait_us: 1000 };
        let (_, plain) = split(encoded(operation.clone()));
        for bit in 0..7 {
            let wants = Wants {
                images_max: 5,
                lease: bit == 0,
                idle_lock: bit == 1,
                version_if_busy: bit == 2,
                kept_lock: bit == 3,
                firm_lock: bit == 4,
                first_pages: bit == 5,
                is_renewal: bit == 6,
            };
            let sent = PageRequest { name: "app".into(), operation: operation.clone(), wants, token: None };
            let mut out = BytesMut::new();
            Request::Pages(sent.clone()).encode(&mut out).unwrap();
            let (header, body) = split(out);
            assert_eq!(body, [&plain[..], &[5, 0, 0, 0, 1 << bit, 0, 0, 0]].concat());
            assert!(matches!(Request::decode(header, body), Ok(Request::Pages(read)) if read == sent));
        }
    }

    fn with_checksum(commit: &PageCommit) -> BytesMut {
        let mut out = BytesMut::new();
        let mut checksum = commit.encode_head(b"app", None, &mut out).unwrap();
        for (_, image) in commit.pages() {
            checksum.add(image.try_into().unwrap());
        }
        out.put_slice(&commit.images);
        out.put_slice(&checksum.finish());
        out
    }

    #[test]
    fn a_commit_with_a_checksum_is_one_without_it_and_a_further_word() {
        for commit in [commit(&[4]), commit(&[1, 5])] {
            let (header, body) = split(with_checksum(&commit));
            let (_, plain) = split(encoded(Operation::Commit(commit.clone())));
            assert_eq!(body[..body.len() - 8], plain);
            let Ok(Request::Pages(decoded)) = Request::decode(header, body) else { panic!() };
            assert_eq!(decoded.operation, Operation::Commit(commit));
        }
    }

    #[test]
    fn no_commit_is_accepted_in_which_bytes_are_changed_or_inserted() {
        let frame = with_checksum(&commit(&[4]));
        for position in 0..frame.len() {
            let mut damaged = Vec::new();
            for stray in [&b"\n"[..], b"8 bytes\n", b"still alive\n"] {
                damaged.push([&frame[..position], stray, &frame[position..]].concat());
            }
            if position >= HEADER_SIZE {
                damaged.push([&frame[..position], &[frame[position] ^ 1], &frame[position + 1..]].concat());
            }
            for bytes in damaged.into_iter().filter(|bytes| !bytes.starts_with(&frame)) {
                let header = FrameHeader::decode(*bytes.first_chunk().unwrap());
                let Some(body) = bytes[HEADER_SIZE..].get(..header.body_size() as usize) else { continue };
                let decoded = Request::decode(header, Bytes::copy_from_slice(body));
                assert!(!matches!(decoded, Ok(Request::Pages(_))), "{position}");
                // After the format, the frame is still known to be a COMMIT.
                assert!(position < 16 || matches!(decoded, Err(DecodeError::DamagedCommit)), "{position}");
            }
        }
    }

    #[test]
    fn every_response_is_read_back() {
        let decoded = |encode: &dyn Fn(&mut BytesMut)| {
            let mut out = BytesMut::new();
            encode(&mut out);
            let (header, body) = split(out);
            Response::decode(header, body, ClusterFormat::V1).unwrap()
        };
        for changed in [Changed::All, Changed::Pages(vec![]), Changed::Pages(vec![1, 2, 9])] {
            let may_write = changed == Changed::All;
            let first_pages = if changed == Changed::All { vec![1, 7] } else { Vec::new() };
            let count =
                if let Changed::Pages(numbers) = &changed { numbers.len() } else { first_pages.len() };
            let sent = VersionResponse {
                version: HELD,
                size: 9,
                changed,
                first_pages,
                images: vec![3; count * PAGE_SIZE].into(),
                lease_us: 5,
                has_idle_lock: count > 0,
                has_firm_lock: count > 0,
                is_lock_refused: count == 0,
                is_after_failover: count > 0,
                may_write,
                exists: !may_write,
            };
            assert!(matches!(decoded(&|out| sent.encode(out)), Response::Version(read) if read == sent));
        }
        for digest in [None, Some(0), Some(3)] {
            let lease_us = digest.unwrap_or(0);
            let sent = CommittedResponse {
                index: 8,
                digest,
                lease_us,
                has_idle_lock: lease_us > 0,
                has_firm_lock: lease_us > 0,
            };
            assert!(matches!(decoded(&|out| sent.encode(out)), Response::Committed(read) if read == sent));
        }
        let pages = decoded(&|out| {
            pages_head(2, out);
            out.put_bytes(6, 2 * PAGE_SIZE);
        });
        assert!(matches!(pages, Response::Pages(images) if images[..] == [6; 2 * PAGE_SIZE]));
    }
}
