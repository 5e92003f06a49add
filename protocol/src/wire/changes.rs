//! Encodes and decodes the requests CHANGES and [DIGEST], with which a client follows the committed
//! transactions of a database.
//!
//! A continuous backup first takes a copy of a database, together with the copy's position (index and term)
//! in the Raft log. It then repeatedly asks for the pages that later transactions have changed. For example,
//! a client with a copy at index 40 sends CHANGES for 40. The log ends at 50, and only the entries 43 and 47
//! have changed this database. So the client gets the pages of these two transactions, and the new position
//! 50. Its next request names 50, and waits if nothing is new.
//!
//! Both requests are sent as the request CLUSTER (which normally lists the servers) with a special value in
//! its `format` field. [C dqlite], Canonical's original implementation, supports neither request. Up to
//! version 1.11, it replies with the list of servers. Later versions reply with an error.
//!
//! # CHANGES
//!
//! ```text
//! request    u64 format              `CHANGES_FORMAT`
//!            u64 index, u64 term     the client has everything up to this entry of the log
//!            u64 wait ms             how long to wait if nothing is new
//!            text database
//! response   u64 index, u64 term     the client has everything up to this entry now
//!            u64 n, n x change
//! change     u64 index, u64 term, u64 time in ms since 1970, u64 p, p x u64 page number, p x page
//! ```
//!
//! To get its first copy, a client sends index 0. The response then has the type FILES, a list of named byte
//! strings. The first holds the copy's index and term in 16 bytes, and the rest hold the database. There is
//! nothing to wait for in this case, so `wait ms` has another meaning. If `wait ms` is 0, any node sends the
//! state that it has, which may be out of date. Otherwise only the leader replies, after it has confirmed
//! that it still leads.
//!
//! A u64 of flags may follow the database name. One flag, for example, asks for the changes of all databases.
//! [`ChangesFlags`] describes the flags, and what they add to the response. With index 0, only `any_size`
//! counts: it allows a copy of more than 32 GiB, as [`super::files`] describes.
//!
//! # DIGEST
//!
//! A *digest* is a checksum of a database's content. DIGEST returns the digest that the database had at an
//! earlier log index. The client compares it with the digest of its copy, to check that the copy really is a
//! state in this cluster's history. The response reuses the type RESULT, which consists of two u64 fields.
//!
//! ```text
//! request    u64 format              `DIGEST_FORMAT`
//!            u64 index, text database
//! response   u64 digest              of the database after the entry `index`, or 0 if none was found
//!            u64 found               1 if the server has found a digest, otherwise 0
//! ```
//!
//! Each time a transaction changes a database, the server adds the previous digest to a list of limited
//! length. DIGEST searches only that list, which does not include the current digest. So `found` is 0 if
//! `index` is too old, and also if the database has not changed since `index`. In the second case, the client
//! can read the current digest from the server's status table `dqlite_digests`.
//!
//! [DIGEST]: ../../../docs/internals/glossary.md#digest
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use std::time::{Duration, SystemTime};

use bytes::{BufMut, Bytes, BytesMut};

use super::frame::{self, TooLarge};
use super::response::{ResponseType, decode_count};
use crate::codec::{Reader, Truncated, Writer};
use crate::config::PAGE_SIZE;

/// A position in the history of a cluster: the index of a Raft log entry, and the term in which a leader
/// created the entry. The index alone could belong to another history, for example after the cluster was
/// recovered from an old copy of its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Position {
    /// Index of the entry. Every committed transaction of any database has an index of its own.
    pub index: u64,
    /// Term of the entry.
    pub term: u64,
}

impl Position {
    /// The position before the first entry.
    #[doc(hidden)]
    pub const NONE: Position = Position { index: 0, term: 0 };
    /// Size of an encoded position in bytes.
    #[doc(hidden)]
    pub const SIZE: usize = 16;

    /// Appends index and term to a buffer.
    #[doc(hidden)]
    pub fn encode(self, out: &mut BytesMut) {
        out.put_u64_le(self.index);
        out.put_u64_le(self.term);
    }

    /// Reads index and term.
    #[doc(hidden)]
    pub fn decode(body: &mut Reader) -> Result<Position, Truncated> {
        Ok(Position { index: body.u64()?, term: body.u64()? })
    }
}

/// The pages that one committed transaction has changed in a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Position of the transaction. It increases from change to change, and identifies the change.
    pub position: Position,
    /// A time by which the transaction was committed, according to the clock of the server that sent the
    /// change. It is usually accurate to a second. After a restart of that server, it may be the time of the
    /// restart.
    pub time: SystemTime,
    /// The changed pages, each with its number (counted from 1) and its 4096 bytes. If a page occurs twice,
    /// the last content is valid.
    pub pages: Vec<(u32, Bytes)>,
}

impl Change {
    /// Returns the size of the database in pages after the transaction. Pages beyond that size do not exist
    /// any more. Returns `None` if the transaction did not write page 1, and so did not change the size.
    pub fn database_size(&self) -> Option<u32> {
        let (_, page1) = self.pages.iter().rev().find(|(number, _)| *number == 1)?;
        let size = page1.get(28..32)?.first_chunk().map(|size| u32::from_be_bytes(*size))?;
        // Page 1 of a deleted database declares the size 0, but that page itself exists.
        Some(size.max(1))
    }
}

/// Optional flags of a CHANGES request.
///
/// ```text
/// bit 0   The client accepts a response of any size.
/// bit 1   The client wants the changes of all databases that it may dump. The response then ends with
///         u64 n and n x text, the database of each change. A large change comes without its pages,
///         and the client asks for it again with the name of its database.
/// bit 2   The client wants to know of a backlog. If the wait ends while the server is still skipping
///         entries from before the request, the response has no change, and ends with u64 0, u64 1.
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChangesFlags {
    /// Whether the client accepts a response of any size.
    pub any_size: bool,
    /// Whether the client wants the changes of all databases that it may dump.
    pub all_databases: bool,
    /// Whether a response without changes should say if the server is still behind; see
    /// [`ChangesResponse::has_backlog`].
    pub backlog: bool,
}

impl ChangesFlags {
    /// Decodes the flags from their word. Unknown bits are ignored.
    pub fn from_bits(bits: u64) -> ChangesFlags {
        ChangesFlags { any_size: bits & 1 != 0, all_databases: bits & 2 != 0, backlog: bits & 4 != 0 }
    }

    /// Encodes the flags as a word.
    pub fn bits(self) -> u64 {
        u64::from(self.any_size) | u64::from(self.all_databases) << 1 | u64::from(self.backlog) << 2
    }
}

/// Size in bytes of the fields of a response that precede its changes. The last of these words is the number
/// of changes.
pub const CHANGES_HEAD_SIZE: usize = 24;
/// Size in bytes of the fields of a change that precede its page numbers. The last of these words is the
/// number of pages.
pub const CHANGE_HEAD_SIZE: usize = 32;

/// The decoded response to CHANGES.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangesResponse {
    /// Position up to which the client has everything once it has applied `changes`.
    pub position: Position,
    /// The changes up to `position`, oldest first.
    pub changes: Vec<Change>,
    /// The database of each change, if the client has asked for the changes of all databases.
    pub databases: Option<Vec<Bytes>>,
    /// Whether `changes` is empty only because the server has not worked through the older log entries yet.
    pub has_backlog: bool,
}

/// Appends the start of a CHANGES response, up to the first change. `pages` yields the number of pages in
/// each change, and `trailer` is what the caller will append after the last change. Both are needed to
/// compute the frame's size.
pub fn changes_head(
    out: &mut BytesMut,
    position: Position,
    pages: impl ExactSizeIterator<Item = usize>,
    trailer: &[u8],
) -> Result<(), TooLarge> {
    let count = pages.len() as u64;
    let changes: u64 = pages.map(|pages| 32 + pages as u64 * (8 + PAGE_SIZE as u64)).sum();
    let header = frame::header(ResponseType::Changes as u8, 0, 24 + changes + trailer.len() as u64)?;
    out.put_slice(&header.encode());
    position.encode(out);
    out.put_u64_le(count);
    Ok(())
}

/// Appends a change up to and including its page numbers. The caller then appends the pages in the same
/// order.
pub fn change_head(
    out: &mut BytesMut,
    position: Position,
    time: SystemTime,
    numbers: impl ExactSizeIterator<Item = u32>,
) {
    change_start(out, position, time, numbers.len());
    for number in numbers {
        out.put_u64_le(number.into());
    }
}

/// Appends the fields of a change that precede its page numbers.
pub fn change_start(out: &mut BytesMut, position: Position, time: SystemTime, pages: usize) {
    position.encode(out);
    let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    out.put_u64_le(u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX));
    out.put_u64_le(pages as u64);
}

/// Returns the end of a response with the changes of all databases: the database name of each change.
pub fn changes_trailer<'a>(databases: impl ExactSizeIterator<Item = &'a Bytes>) -> BytesMut {
    let mut out = BytesMut::new();
    out.put_u64_le(databases.len() as u64);
    for name in databases {
        out.put_text(name);
    }
    out
}

/// Appends a response without changes which says that the server has a backlog after `position`.
pub fn backlog(out: &mut BytesMut, position: Position) -> Result<(), TooLarge> {
    let mut trailer = changes_trailer(std::iter::empty());
    trailer.put_u64_le(1);
    changes_head(out, position, std::iter::empty(), &trailer)?;
    out.put_slice(&trailer);
    Ok(())
}

/// Decodes the body of a CHANGES response.
pub(super) fn decode(body: &mut Reader) -> Result<ChangesResponse, Truncated> {
    let position = Position::decode(body)?;
    let changes: Vec<_> =
        (0..decode_count(32, body)?).map(|_| decode_change(body)).collect::<Result<_, _>>()?;
    let has_trailer = body.u64().is_ok();
    let databases =
        if has_trailer { Some(changes.iter().map(|_| body.text()).collect::<Result<_, _>>()?) } else { None };
    let has_backlog = changes.is_empty() && matches!(body.u64(), Ok(1));
    Ok(ChangesResponse { position, changes, databases, has_backlog })
}

fn decode_change(body: &mut Reader) -> Result<Change, Truncated> {
    let mut change = decode_change_head(body)?;
    for (_, content) in &mut change.pages {
        *content = body.take(PAGE_SIZE)?;
    }
    Ok(change)
}

/// Decodes a change up to and including its page numbers. The contents of the pages stay empty.
pub fn decode_change_head(body: &mut Reader) -> Result<Change, Truncated> {
    let position = Position::decode(body)?;
    let offset = body.offset();
    let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(body.u64()?));
    let time = time.ok_or(Truncated { offset })?;
    let count = decode_count(8, body)?;
    let mut pages = Vec::with_capacity(count);
    for _ in 0..count {
        let offset = body.offset();
        let number = u32::try_from(body.u64()?).ok().filter(|number| *number != 0);
        pages.push((number.ok_or(Truncated { offset })?, Bytes::new()));
    }
    Ok(Change { position, time, pages })
}

#[cfg(test)]
mod tests {
    use super::super::frame::{FrameHeader, HEADER_SIZE};
    use super::super::response::{ClusterFormat, Response};
    use super::*;

    fn page(size: u32) -> Bytes {
        let mut page = vec![7; PAGE_SIZE];
        page[28..32].copy_from_slice(&size.to_be_bytes());
        page.into()
    }

    fn example() -> ChangesResponse {
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1_700_000_000_123);
        let change = |index, pages| Change { position: Position { index, term: 3 }, time, pages };
        let pages = vec![(1, page(9)), (4, page(1)), (1, page(5))];
        ChangesResponse {
            position: Position { index: 12, term: 4 },
            changes: vec![change(7, pages), change(9, vec![])],
            databases: None,
            has_backlog: false,
        }
    }

    fn encode(changes: &ChangesResponse) -> BytesMut {
        let mut out = BytesMut::new();
        let counts = changes.changes.iter().map(|change| change.pages.len());
        changes_head(&mut out, changes.position, counts, &[]).unwrap();
        for change in &changes.changes {
            change_head(
                &mut out,
                change.position,
                change.time,
                change.pages.iter().map(|(number, _)| *number),
            );
            for (_, content) in &change.pages {
                out.extend_from_slice(content);
            }
        }
        out
    }

    #[test]
    fn changes_are_decoded_as_they_were_encoded_and_every_part_of_them_is_an_error() {
        let mut frame = encode(&example());
        let header = FrameHeader::decode(*frame.split_to(HEADER_SIZE).first_chunk().unwrap());
        let body = frame.freeze();
        assert_eq!(header.body_size(), body.len() as u64);
        let decode = |body| Response::decode(header, body, ClusterFormat::V1);
        let Ok(Response::Changes(changes)) = decode(body.clone()) else { panic!("another response") };
        assert_eq!(changes, example());
        for end in (0..200).chain([body.len() - 1]) {
            assert!(decode(body.slice(..end)).is_err(), "{end} bytes");
        }
    }

    #[test]
    fn the_last_first_page_of_a_change_has_the_size_of_the_database() {
        let ChangesResponse { changes, .. } = example();
        assert_eq!([changes[0].database_size(), changes[1].database_size()], [Some(5), None]);
    }
}
