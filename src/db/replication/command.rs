//! Encodes and decodes *commands*, the payloads of the Raft log entries that change databases.
//!
//! A write transaction is replicated as one FRAMES command, which contains the pages that the transaction has
//! changed. The format is that of [C dqlite], Canonical's original implementation, so that both
//! implementations can run in one cluster and read each other's logs. Our additions use only fields and
//! trailing bytes that C dqlite ignores. The one exception is the staged commit, which is described under
//! "Large transactions".
//!
//! # Format
//!
//! Numbers are little-endian. A command starts with a header of 8 bytes: one byte for the format version,
//! which is always 1, one byte for the type, and 6 zero bytes. A FRAMES command has the type 2, and its
//! header is followed by this *body*:
//!
//! ```text
//! L bytes          database name, ended by a NUL and padded so that L is a multiple of 8
//! u64              transaction id
//! u32              `truncate`: written as 0, and ignored by our decoder
//! u8               `is_commit`: 1, which means that the transaction is complete
//! u8               flags
//! 2 bytes          zeros
//! u32              N, the number of pages
//! u16              page size, always 4096
//! 2 bytes          zeros
//! N x u64          page numbers
//! N x 4096 bytes   page images, in the same order
//! 16 bytes         receipt (only if the client's SQL request had an id)
//! ```
//!
//! Pages are applied in order, so if a page occurs twice, its last image counts. The types OPEN (1), UNDO (3)
//! and CHECKPOINT (4) are decoded and have no effect. Old C dqlite leaders still write CHECKPOINT.
//!
//! Three fields carry our additions. C dqlite writes 0 for the transaction id and the flags, and writes no
//! receipt. It ignores all three when it reads.
//!
//! * The *transaction id* is the id of the client's request that made the commit, or 0 if that request had no
//!   id. A client that has lost the reply sends this id to ask whether its transaction was committed.
//! * The *receipt* is the result of that request, such as the last row id. The client gets this result when
//!   it asks about the id. See [`crate::wire::outcome`].
//! * The *flags* have the value 1 if some clients run their own SQLite and fetch this database's pages from
//!   the leader. An open read transaction of such a client still needs the pages as they were before this
//!   commit. The flag tells the followers to keep those old pages too, so that the read transaction can
//!   continue after a failover.
//!
//! # Large transactions
//!
//! A large transaction is [staged](super::staging): its pages are sent in several log entries, the *pieces*.
//! A final entry, the *staged commit*, applies all pieces. If the transaction is abandoned, a *discard* entry
//! drops the pieces instead.
//!
//! Pieces and discards have the header of an UNDO command, so C dqlite ignores them. A staged commit has a
//! header that C dqlite does not know, so a leader does not stage while it has a follower that runs C dqlite.
//!
//! ```text
//! piece           8 bytes   header with the type UNDO
//!                 8 bytes   "stagedpg", which distinguishes a piece from a real UNDO
//!                 u64       number of pages in the earlier pieces of the transaction
//!                 the rest  a FRAMES body with the pages of this piece
//!
//! discard         encoded as a piece in which both the number of earlier pages and N are 0
//!
//! staged commit   8 bytes   "\x01Staged\0", in place of the usual header
//!                 u64       log index of the first piece
//!                 u64       number of pages in all pieces
//!                 the rest  a FRAMES body with N = 0
//! ```
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use crate::codec::{Reader, Truncated, Writer, pad8};
use crate::config::{DATABASE_NAME_MAX, PAGE_SIZE};
use crate::raft::STAGED_COMMIT_HEAD;
use crate::vfs::{PageRef, VfsPage, is_wal_page1};
use crate::wire::failure::{self, Failure};
use crate::wire::outcome::Receipt;
use bytes::{BufMut, Bytes};

const FORMAT: u8 = 1;
const OPEN: u8 = 1;
const FRAMES: u8 = 2;
const UNDO: u8 = 3;
const CHECKPOINT: u8 = 4;

const FRAMES_HEAD: [u8; 8] = [FORMAT, FRAMES, 0, 0, 0, 0, 0, 0];
const UNDO_HEAD: [u8; 8] = [FORMAT, UNDO, 0, 0, 0, 0, 0, 0];
const PIECE_ID: [u8; 8] = *b"stagedpg";
/// The number of bytes before the database name in a piece or a staged commit.
const STAGING_HEAD_SIZE: usize = 24;

const HAS_PAGE_CLIENTS: u8 = 1;

/// The decoded payload of a log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogCommand {
    /// A whole transaction.
    Frames(Frames),
    /// One piece of a staged transaction. The number is the count of pages in the earlier pieces.
    Piece(usize, Frames),
    /// The final entry of a staged transaction, which applies its pieces.
    StagedCommit(StagedCommit),
    /// A command of C dqlite that has no effect: OPEN, UNDO or CHECKPOINT.
    Inert,
}

/// The command that applies all pieces of a staged transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StagedCommit {
    /// The name of the database that the transaction changes.
    pub database: Bytes,
    /// The log index of the entry with the first piece.
    pub first_index: u64,
    /// The number of pages in all pieces together.
    pub pages: usize,
    /// Whether the database had page clients on the leader.
    pub has_page_clients: bool,
}

/// The pages that one transaction, or one piece of it, has changed in one database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frames {
    /// The name of the database that the pages belong to.
    pub database: Bytes,
    /// Page numbers and images, in the order in which they must be applied.
    pub pages: Vec<(u32, Bytes)>,
    /// Whether the database had page clients on the leader.
    pub has_page_clients: bool,
}

/// The tag by which a log entry is found when a client asks for the outcome of its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommitTag {
    /// The id of the request or commit. It is never 0.
    pub id: u64,
    /// The result that is reported to the client.
    pub receipt: Receipt,
}

/// The reason why a command cannot be applied. The node must stop if a committed command has such an error,
/// because skipping the command would make its databases differ from those of other servers.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The payload ends within a field.
    #[error("command is cut off: {0}")]
    Truncated(#[from] Truncated),
    /// The format in the first byte is unknown.
    #[error("command has format {0}, expected 1")]
    Format(u8),
    /// The type in the second byte is unknown.
    #[error("command has unknown type {0}")]
    Type(u8),
    /// A FRAMES command without `is_commit`, which holds only a part of a transaction. Only C dqlite before
    /// 1.10 writes such commands.
    #[error("command holds a part of a transaction, which this version does not apply")]
    Partial,
    /// The name of the database is too long.
    #[error("command has a database name of {0} bytes, more than any has")]
    Name(usize),
    /// The page size is not [`PAGE_SIZE`].
    #[error("command has pages of {0} bytes, expected 4096")]
    PageSize(u16),
    /// Page 1 is not that of a database in WAL mode with pages of [`PAGE_SIZE`].
    #[error("command has a first page of {0:?} that is none of a database")]
    NoDatabase(String),
    /// A page number is outside of the range that SQLite allows.
    #[error("command has page number {0}, expected 1 to 4294967294")]
    PageNumber(u64),
}

/// The fields of a FRAMES command that C dqlite does not know. See the module documentation.
#[derive(Debug, Clone, Copy, Default)]
pub struct Additions {
    /// The id by which a client can ask for the outcome of the transaction, or 0.
    pub id: u64,
    /// The result of the SQL request with this id.
    pub receipt: Option<Receipt>,
    /// Whether the database has page clients on the leader.
    pub has_page_clients: bool,
}

impl Additions {
    fn receipt_size(self) -> usize {
        self.receipt.map_or(0, |receipt| receipt.to_bytes().len())
    }
}

/// Encodes a transaction as C dqlite does.
#[cfg(test)]
pub fn encode_frames(database: &[u8], pages: &[(u32, PageRef)], out: Vec<u8>) -> Bytes {
    encode(database, Additions::default(), pages, out)
}

/// Returns the size in bytes of a FRAMES command with this number of pages, without a receipt.
pub fn frames_size(database: &[u8], pages: usize) -> usize {
    32 + pad8(database.len() + 1) + pages * (8 + PAGE_SIZE)
}

/// Reads the id and the receipt of a command without decoding its pages. Returns `None` if the command has no
/// id.
pub fn mark(payload: &[u8]) -> Option<CommitTag> {
    let rest = match payload {
        [FORMAT, FRAMES, _, _, _, _, _, _, rest @ ..] => rest,
        _ if payload.starts_with(&STAGED_COMMIT_HEAD) => payload.get(STAGING_HEAD_SIZE..)?,
        _ => return None,
    };
    let name = rest.split(|byte| *byte == 0).next()?;
    let fields = rest.get(pad8(name.len() + 1)..)?;
    let id = Some(u64::from_le_bytes(*fields.first_chunk()?)).filter(|id| *id != 0)?;
    let pages = u32::from_le_bytes(*fields.get(16..)?.first_chunk()?) as usize;
    let after_pages = pages.checked_mul(8 + PAGE_SIZE).and_then(|size| fields.get(24..)?.get(size..));
    let receipt = after_pages.and_then(<[u8]>::first_chunk).map_or(Receipt::NONE, Receipt::from_bytes);
    Some(CommitTag { id, receipt })
}

/// Encodes a transaction as a FRAMES command, copying each page once. `out` must be empty. Its allocation is
/// used if it is large enough.
pub fn encode(database: &[u8], additions: Additions, pages: &[(u32, PageRef)], mut out: Vec<u8>) -> Bytes {
    out.reserve_exact(frames_size(database, pages.len()) + additions.receipt_size());
    out.put_slice(&FRAMES_HEAD);
    put_fields(database, additions, pages, &mut out);
    for (_, page) in pages {
        out.put_slice(&page[..]);
    }
    with_receipt(additions, out)
}

/// Like [`encode`], for a large transaction. Its pages may have to be read from the scratch file of disk
/// mode, and the command may not fit into memory. Both can make this function fail.
pub fn encode_large(
    database: &[u8],
    additions: Additions,
    pages: &[(u32, VfsPage)],
) -> Result<Bytes, Failure> {
    read_into_command(&FRAMES_HEAD, database, additions, pages)
}

/// Encodes one piece of a staged transaction. `offset` is the number of pages in the earlier pieces. In disk
/// mode, this may wait for reads of the scratch file.
pub fn encode_piece(database: &[u8], offset: usize, pages: &[(u32, VfsPage)]) -> Result<Bytes, Failure> {
    read_into_command(&piece_head(offset), database, Additions::default(), pages)
}

/// Encodes the command that drops all staged pieces of a database.
pub fn encode_discard(database: &[u8]) -> Bytes {
    let mut out = piece_head(0);
    put_fields::<VfsPage>(database, Additions::default(), &[], &mut out);
    out.into()
}

/// Encodes the command that applies a staged transaction. `first_index` is the log index of the first piece,
/// and `pages` is the number of pages in all pieces.
pub fn encode_staged_commit(database: &[u8], additions: Additions, first_index: u64, pages: usize) -> Bytes {
    let mut out = [STAGED_COMMIT_HEAD, first_index.to_le_bytes(), (pages as u64).to_le_bytes()].concat();
    put_fields::<VfsPage>(database, additions, &[], &mut out);
    with_receipt(additions, out)
}

fn piece_head(offset: usize) -> Vec<u8> {
    [UNDO_HEAD, PIECE_ID, (offset as u64).to_le_bytes()].concat()
}

fn read_into_command(
    head: &[u8],
    database: &[u8],
    additions: Additions,
    pages: &[(u32, VfsPage)],
) -> Result<Bytes, Failure> {
    let size = head.len() + frames_size(database, pages.len()) + additions.receipt_size();
    let mut out = Vec::new();
    out.try_reserve_exact(size).map_err(|_| failure::NO_MEMORY)?;
    out.put_slice(head);
    put_fields(database, additions, pages, &mut out);
    let mut room = [0; PAGE_SIZE];
    for (_, page) in pages {
        out.put_slice(page.read(&mut room).map_err(|_| failure::PAGE_UNREADABLE)?);
    }
    Ok(with_receipt(additions, out))
}

fn with_receipt(additions: Additions, mut out: Vec<u8>) -> Bytes {
    if let Some(receipt) = additions.receipt {
        out.put_slice(&receipt.to_bytes());
    }
    out.into()
}

/// Appends the part of a FRAMES command from the database name up to and including the page numbers.
fn put_fields<P>(database: &[u8], additions: Additions, pages: &[(u32, P)], out: &mut Vec<u8>) {
    out.put_text(database);
    out.put_u64_le(additions.id);
    out.put_u32_le(0);
    out.put_u8(1);
    out.put_u8(u8::from(additions.has_page_clients) * HAS_PAGE_CLIENTS);
    out.put_bytes(0, 2);
    out.put_u32_le(u32::try_from(pages.len()).expect("SQLite's page numbers have 32 bits"));
    out.put_u16_le(PAGE_SIZE as u16);
    out.put_bytes(0, 2);
    for (number, _) in pages {
        out.put_u64_le(u64::from(*number));
    }
}

/// Decodes the payload of a log entry. The page images are slices of the payload.
pub fn decode(payload: Bytes) -> Result<LogCommand, CommandError> {
    let is_staged_commit = payload.starts_with(&STAGED_COMMIT_HEAD);
    let mut r = Reader::new(payload);
    let format = r.u8()?;
    if format != FORMAT {
        return Err(CommandError::Format(format));
    }
    let kind = r.u8()?;
    r.take(6)?;
    match kind {
        FRAMES => decode_frames(r).map(LogCommand::Frames),
        OPEN | CHECKPOINT => r.text().map(|_| LogCommand::Inert).map_err(CommandError::from),
        UNDO => match r.u64()?.to_le_bytes() {
            PIECE_ID => Ok(LogCommand::Piece(page_count(&mut r)?, decode_frames(r)?)),
            _ => Ok(LogCommand::Inert),
        },
        _ if is_staged_commit => {
            let first_index = r.u64()?;
            let pages = page_count(&mut r)?;
            let Frames { database, has_page_clients, .. } = decode_frames(r)?;
            Ok(LogCommand::StagedCommit(StagedCommit { database, first_index, pages, has_page_clients }))
        }
        other => Err(CommandError::Type(other)),
    }
}

/// Checks that a command can be applied, before the command is stored in the log. If the command contains
/// page 1, also checks that this is the first page of a supported database. A snapshot with any other first
/// page could not be restored.
pub fn check(payload: &Bytes) -> Result<(), CommandError> {
    let (LogCommand::Frames(frames) | LogCommand::Piece(_, frames)) = decode(payload.clone())? else {
        return Ok(());
    };
    let mut first_pages = frames.pages.iter().filter(|(number, _)| *number == 1);
    if first_pages.all(|(_, image)| image.first_chunk().is_some_and(is_wal_page1)) {
        return Ok(());
    }
    Err(CommandError::NoDatabase(String::from_utf8_lossy(&frames.database).into_owned()))
}

fn page_count(r: &mut Reader) -> Result<usize, Truncated> {
    r.u64().map(|count| usize::try_from(count).unwrap_or(usize::MAX))
}

fn decode_frames(mut r: Reader) -> Result<Frames, CommandError> {
    let database = r.text()?;
    r.take(12)?; // The id of the transaction and `truncate` do not affect the database.
    let is_commit = r.u8()?;
    let has_page_clients = r.u8()? & HAS_PAGE_CLIENTS != 0;
    r.take(2)?;
    let count = r.u32()? as usize;
    let page_size = r.u16()?;
    r.take(2)?;
    if database.len() > DATABASE_NAME_MAX {
        return Err(CommandError::Name(database.len()));
    }
    if is_commit == 0 {
        return Err(CommandError::Partial);
    }
    if usize::from(page_size) != PAGE_SIZE {
        return Err(CommandError::PageSize(page_size));
    }
    // Check that the payload is large enough for `count` pages, so that a wrong count cannot cause a huge
    // allocation.
    if count.saturating_mul(8 + PAGE_SIZE) > r.remaining() {
        return Err(Truncated { offset: r.offset() }.into());
    }
    let mut pages = Vec::with_capacity(count);
    for _ in 0..count {
        let number = r.u64()?;
        match u32::try_from(number) {
            Ok(number) if number != 0 && number != u32::MAX => pages.push((number, Bytes::new())),
            _ => return Err(CommandError::PageNumber(number)),
        }
    }
    for page in &mut pages {
        page.1 = r.take(PAGE_SIZE)?;
    }
    Ok(Frames { database, pages, has_page_clients })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    fn page(fill: u8) -> PageRef {
        Arc::new([fill; PAGE_SIZE])
    }

    #[test]
    fn header_bytes_are_those_of_a_real_log() {
        let bytes = encode_frames(b"test.db", &[(1, page(7)), (2, page(8))], Vec::new());
        assert_eq!(bytes.len(), 0x2038);
        let expected: [u8; 0x38] = [
            1, 2, 0, 0, 0, 0, 0, 0, b't', b'e', b's', b't', b'.', b'd', b'b', 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
            0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 0, 0x10, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0,
        ];
        assert_eq!(&bytes[..0x38], &expected);
        assert!(bytes[0x38..0x1038].iter().all(|b| *b == 7));
        assert!(bytes[0x1038..].iter().all(|b| *b == 8));
    }

    #[test]
    fn names_are_padded_to_words_with_their_nul() {
        for (len, padded) in [(7, 8), (8, 16), (15, 16), (16, 24)] {
            let bytes = encode_frames(&vec![b'n'; len], &[], Vec::new());
            assert_eq!(bytes.len(), 32 + padded, "name of {len} bytes");
        }
    }

    #[test]
    fn what_is_encoded_is_decoded() {
        let LogCommand::Frames(frames) =
            decode(encode_frames(b"a.db", &[(9, page(1)), (2, page(2)), (9, page(3))], Vec::new())).unwrap()
        else {
            panic!("not frames");
        };
        assert_eq!(frames.database, &b"a.db"[..]);
        let pages: Vec<(u32, u8)> = frames.pages.iter().map(|(n, p)| (*n, p[0])).collect();
        assert_eq!(pages, [(9, 1), (2, 2), (9, 3)]);
    }

    #[test]
    fn a_mark_is_found_in_its_command_and_changes_no_page() {
        let counters = crate::wire::response::ExecResult { last_insert_id: -2, rows_affected: 3 };
        let marked = CommitTag { id: 7, receipt: Receipt::new(counters, Receipt::DONE) };
        let pages = [(2, page(1))];
        let plain = encode_frames(b"eight.db", &pages, Vec::new());
        let additions = Additions { id: marked.id, receipt: Some(marked.receipt), has_page_clients: false };
        let bytes = encode(b"eight.db", additions, &pages, Vec::new());
        assert_eq!((mark(&plain), mark(&bytes)), (None, Some(marked)));
        assert!(
            (0..bytes.len()).all(|len| mark(&bytes[..len]).is_none_or(|cut| cut.receipt == Receipt::NONE))
        );
        assert_eq!(decode(bytes), decode(plain));
    }

    #[test]
    fn every_prefix_is_an_error_never_a_panic() {
        let bytes = encode_frames(b"test.db", &[(1, page(7))], Vec::new());
        for len in (0..64).chain([100, bytes.len() - 1]) {
            assert!(decode(bytes.slice(..len)).is_err(), "prefix of {len} bytes was accepted");
        }
    }

    #[test]
    fn impossible_fields_are_named_in_the_error() {
        let good = encode_frames(b"t", &[(1, page(0))], Vec::new()).to_vec();
        let with = |at: usize, bytes: &[u8]| {
            let mut bad = good.clone();
            bad[at..at + bytes.len()].copy_from_slice(bytes);
            decode(bad.into()).unwrap_err()
        };
        assert_eq!(with(0, &[2]), CommandError::Format(2));
        assert_eq!(with(1, &[9]), CommandError::Type(9));
        assert_eq!(with(28, &[0]), CommandError::Partial);
        assert_eq!(with(36, &[0, 2]), CommandError::PageSize(512));
        assert_eq!(with(40, &[0; 8]), CommandError::PageNumber(0));
        assert_eq!(with(40, &[0, 0, 0, 0, 1, 0, 0, 0]), CommandError::PageNumber(1 << 32));
        assert!(matches!(with(32, &[255; 4]), CommandError::Truncated(_)));
    }

    #[test]
    fn a_piece_is_an_undo_to_others_and_only_the_staged_commit_has_the_mark() {
        let piece = encode_piece(b"db", 5, &[(9, VfsPage::new(page(1)))]).unwrap();
        let additions = Additions { id: 7, receipt: Some(Receipt::NONE), has_page_clients: true };
        let commit = encode_staged_commit(b"db", additions, 40, 6);
        assert_eq!(piece[..2], [FORMAT, UNDO]);
        assert_eq!([&piece, &commit].map(|bytes| mark(bytes).map(|mark| mark.id)), [None, Some(7)]);
        for len in 0..56 {
            assert!(decode(piece.slice(..len)).is_err() && decode(commit.slice(..len)).is_err(), "{len}");
        }
        assert!(matches!(decode(piece), Ok(LogCommand::Piece(5, frames)) if frames.pages[0].0 == 9));
        let expected =
            StagedCommit { database: "db".into(), first_index: 40, pages: 6, has_page_clients: true };
        assert_eq!(decode(commit), Ok(LogCommand::StagedCommit(expected)));
    }

    #[test]
    fn inert_commands_decode_to_nothing() {
        for (kind, body) in [(OPEN, &b"test.db\0"[..]), (UNDO, &[0; 8]), (CHECKPOINT, b"test.db\0")] {
            let mut bytes = vec![1, kind, 0, 0, 0, 0, 0, 0];
            bytes.extend_from_slice(body);
            assert_eq!(decode(bytes.into()), Ok(LogCommand::Inert));
        }
    }
}
