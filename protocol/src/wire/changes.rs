//! Request CHANGES and its response, by which a client follows the committed transactions of a database. The
//! request is an extension of CLUSTER, which C answers with the failure for an unknown format, and up to 1.11
//! with the list of servers.
//!
//! ```text
//! request    u64 format              [`CHANGES_FORMAT`](super::request::CHANGES_FORMAT)
//!            u64 index, u64 term     the client has everything up to this entry of the log
//!            u64 wait ms             how long to wait if nothing is new
//!            text database
//! response   u64 index, u64 term     the client has everything up to this entry now
//!            u64 n, n x change
//! change     u64 index, u64 term, u64 time in ms since 1970, u64 p, p x u64 page number, p x page
//! ```
//!
//! A word with [`Extras`] may follow the name, unless the index is 0. Servers before 0.1.2 ignore it.
//!
//! ```text
//! bit 0      the client takes a response of any size
//! bit 1      it wants the changes of all databases that it may dump. The response then ends with u64 n and
//!            n x text, the database of each change. A large change comes without pages: ask for it by name
//! bit 2      it wants to know of a backlog. If the wait ends while the server still passes over entries from
//!            before the request, the response has no change, and ends with u64 0, u64 1
//! ```
//!
//! With index 0, the client has nothing. The response is then FILES with a copy of the database, after a
//! file of 16 bytes that contains index and term. Any node sends the state that it has. But if the wait is
//! not 0, only the leader answers, after it has confirmed that its state is the newest one.
//!
//! Request DIGEST is another extension of CLUSTER. With it a client checks that what it has is a state of
//! this history. The response is RESULT.
//!
//! ```text
//! request    u64 format              [`DIGEST_FORMAT`](super::request::DIGEST_FORMAT)
//!            u64 index, text database
//! response   u64 digest              of the database after this entry, as in `dqlite_digests`
//!            u64 known               0 if the server has forgotten it, or if it is the current digest
//! ```

use std::time::{Duration, SystemTime};

use bytes::{BufMut, Bytes, BytesMut};

use super::frame::{self, TooLarge};
use super::response::{ResponseType, decode_count};
use crate::codec::{Reader, Truncated, Writer};
use crate::config::PAGE_SIZE;

/// Place in the history of a cluster: an entry of its log, and the term in which a leader created it. The
/// index alone could belong to another history, for instance after the cluster was recovered from an old
/// copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Position {
    /// Index of the entry. Every committed transaction of any database has an index of its own.
    pub index: u64,
    /// Term of the entry.
    pub term: u64,
}

impl Position {
    /// Position before the first entry.
    #[doc(hidden)]
    pub const NONE: Position = Position { index: 0, term: 0 };
    /// Size of an encoded position in bytes.
    #[doc(hidden)]
    pub const SIZE: usize = 16;

    /// Appends the position to a buffer.
    #[doc(hidden)]
    pub fn encode(self, out: &mut BytesMut) {
        out.put_u64_le(self.index);
        out.put_u64_le(self.term);
    }

    /// Reads a position.
    #[doc(hidden)]
    pub fn decode(body: &mut Reader) -> Result<Position, Truncated> {
        Ok(Position { index: body.u64()?, term: body.u64()? })
    }
}

/// Pages that one committed transaction has changed in a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// Position of the transaction. It increases from change to change, and identifies the change.
    pub position: Position,
    /// Time by which the transaction was committed, by the clock of the server that sent the change. It is
    /// usually exact to a second. After a restart of the server, it may be the time of the restart.
    pub time: SystemTime,
    /// Page numbers, the first being 1, and contents of 4096 bytes. If a page occurs twice, the last content
    /// is valid.
    pub pages: Vec<(u32, Bytes)>,
}

impl Change {
    /// Returns the new size of the database in pages; `None` if the transaction has not changed it. Pages
    /// after it do not exist any more.
    pub fn database_size(&self) -> Option<u32> {
        let (_, page1) = self.pages.iter().rev().find(|(number, _)| *number == 1)?;
        let size = page1.get(28..32)?.first_chunk().map(|size| u32::from_be_bytes(*size))?;
        // A deleted database declares the size 0, and has one page.
        Some(size.max(1))
    }
}

/// Wishes in a request CHANGES.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Extras {
    /// Whether the response may have any size.
    pub any_size: bool,
    /// Whether the changes of all databases are wanted.
    pub all_databases: bool,
    /// Whether a response without changes must tell of a backlog.
    pub backlog: bool,
}

impl Extras {
    /// Decodes the word. Unknown bits are ignored.
    pub fn from_bits(bits: u64) -> Extras {
        Extras { any_size: bits & 1 != 0, all_databases: bits & 2 != 0, backlog: bits & 4 != 0 }
    }

    /// Encodes the word.
    pub fn bits(self) -> u64 {
        u64::from(self.any_size) | u64::from(self.all_databases) << 1 | u64::from(self.backlog) << 2
    }
}

/// Size in bytes of a response before its changes. The last word is their number.
pub const CHANGES_HEAD_SIZE: usize = 24;
/// Size in bytes of a change before its page numbers. The last word is their number.
pub const CHANGE_HEAD_SIZE: usize = 32;

/// Response to CHANGES.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes {
    /// Position up to which the client has everything.
    pub position: Position,
    /// Changes of the database up to there, oldest first.
    pub changes: Vec<Change>,
    /// Database of each change, if the response has those of all databases.
    pub databases: Option<Vec<Bytes>>,
    /// Whether it has no changes only because the server has not come to them.
    pub has_backlog: bool,
}

/// Appends the beginning of the response: everything before the first change. Each number in `pages` is that
/// of the pages of one change. `trailer` will follow the last change.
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

/// Appends the beginning of a change. The contents of its pages follow in the same order.
pub fn change_head(
    out: &mut BytesMut,
    position: Position,
    time: SystemTime,
    numbers: impl ExactSizeIterator<Item = u32>,
) {
    change_start(out, position, time, numbers.len());
    numbers.for_each(|number| out.put_u64_le(number.into()));
}

/// Appends a change up to the numbers of its pages.
pub fn change_start(out: &mut BytesMut, position: Position, time: SystemTime, pages: usize) {
    position.encode(out);
    let since_1970 = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    out.put_u64_le(u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX));
    out.put_u64_le(pages as u64);
}

/// Returns the end of a response with the changes of all databases.
pub fn changes_trailer<'a>(databases: impl ExactSizeIterator<Item = &'a Bytes>) -> BytesMut {
    let mut out = BytesMut::new();
    out.put_u64_le(databases.len() as u64);
    databases.for_each(|name| out.put_text(name));
    out
}

/// Appends the response that tells of a backlog after this position.
pub fn backlog(out: &mut BytesMut, position: Position) -> Result<(), TooLarge> {
    let mut trailer = changes_trailer(std::iter::empty());
    trailer.put_u64_le(1);
    changes_head(out, position, std::iter::empty(), &trailer)?;
    out.put_slice(&trailer);
    Ok(())
}

/// Decodes the body of the response.
pub(super) fn decode(body: &mut Reader) -> Result<Changes, Truncated> {
    let position = Position::decode(body)?;
    let changes: Vec<_> =
        (0..decode_count(32, body)?).map(|_| decode_change(body)).collect::<Result<_, _>>()?;
    let has_trailer = body.u64().is_ok();
    let databases = has_trailer.then(|| changes.iter().map(|_| body.text()).collect()).transpose()?;
    let has_backlog = changes.is_empty() && matches!(body.u64(), Ok(1));
    Ok(Changes { position, changes, databases, has_backlog })
}

fn decode_change(body: &mut Reader) -> Result<Change, Truncated> {
    let mut change = decode_change_head(body)?;
    for (_, content) in &mut change.pages {
        *content = body.take(PAGE_SIZE)?;
    }
    Ok(change)
}

/// Decodes a change up to the contents of its pages, which stay empty.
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
    use super::super::frame::{HEADER_SIZE, Header};
    use super::super::response::{ClusterFormat, Response};
    use super::*;

    fn page(size: u32) -> Bytes {
        let mut page = vec![7; PAGE_SIZE];
        page[28..32].copy_from_slice(&size.to_be_bytes());
        page.into()
    }

    fn example() -> Changes {
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1_700_000_000_123);
        let change = |index, pages| Change { position: Position { index, term: 3 }, time, pages };
        let pages = vec![(1, page(9)), (4, page(1)), (1, page(5))];
        Changes {
            position: Position { index: 12, term: 4 },
            changes: vec![change(7, pages), change(9, vec![])],
            databases: None,
            has_backlog: false,
        }
    }

    fn encode(changes: &Changes) -> BytesMut {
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
            change.pages.iter().for_each(|(_, content)| out.extend_from_slice(content));
        }
        out
    }

    #[test]
    fn changes_are_decoded_as_they_were_encoded_and_every_part_of_them_is_an_error() {
        let mut frame = encode(&example());
        let header = Header::decode(*frame.split_to(HEADER_SIZE).first_chunk().unwrap());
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
        let Changes { changes, .. } = example();
        assert_eq!([changes[0].database_size(), changes[1].database_size()], [Some(5), None]);
    }
}
