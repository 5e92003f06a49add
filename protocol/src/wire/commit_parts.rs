//! Encodes and decodes the request PART, which splits a large commit of a [page client] into several
//! requests.
//!
//! A page client runs its own SQLite, and normally sends all pages that a transaction has changed to the
//! leader in one COMMIT request. But a request is limited to 512 MiB, and a transaction may be larger.
//! Clients send every transaction above 8 MiB in parts of 2 MiB, all on one connection.
//!
//! PART has no message type of its own. It is sent as the request CLUSTER (type 16, which normally lists the
//! servers) with the special value `PART_FORMAT` in its `format` field. The body is:
//!
//! ```text
//! u64 format, text database name, u32 pages in earlier parts, u32 pages in all parts,
//! the fields of a COMMIT with only the pages of this part, u64 checksum of this request
//! ```
//!
//! The first part takes the database's write lock, unless the connection already holds it. The leader
//! acknowledges each part but the last with an empty response, and keeps the received pages for as long as
//! the connection holds the lock. The last part commits all pages atomically, and gets the same response as a
//! COMMIT. For example, a transaction of 2100 pages is sent as four parts of 512 pages and a last part of 52.
//!
//! # Retries
//!
//! A client that has lost its connection sends all parts again, although its first attempt may have been
//! committed. Both attempts carry the same commit id, but the leader looks up that id only when it gets the
//! last part. For example:
//!
//! 1. The leader commits the first attempt, but the response is lost.
//! 2. The client sends the first part again. The leader refuses it, because the database has changed since
//!    the transaction began. The client cannot tell whether that change was its own commit.
//! 3. The client skips the middle parts and sends the last part. The leader finds the commit id, and replies
//!    that the transaction is committed.
//!
//! The client also skips to the last part if a part is refused for lack of permission, because the first
//! attempt may have been committed before the permission was withdrawn.
//!
//! [page client]: ../../../docs/internals/glossary.md#page-client

use bytes::{BufMut, Bytes, BytesMut};

use super::frame::TooLarge;
use super::pages::{Checksum, PageCommit};
use super::token::FencingToken;
use crate::codec::{Reader, Truncated};

pub(super) const PART_FORMAT: u64 = u64::from_be_bytes(*b"commpart");

/// Number of pages above which a client sends a commit in parts: 8 MiB.
pub const WHOLE_COMMIT_PAGES_MAX: usize = 2048;
/// Number of pages that a client puts into each part: 2 MiB.
pub const PART_PAGES: usize = 512;

/// One part of a page client's large transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitPart {
    /// Number of pages in the earlier parts.
    pub offset: u32,
    /// Number of pages in all parts.
    pub total: u32,
    /// The fields of the whole commit, but with only the pages of this part.
    pub commit: PageCommit,
}

impl PageCommit {
    /// Splits a commit into parts. The parts have page numbers but no page contents, which the caller sends
    /// itself. Returns an empty list for a commit that is small enough for a single COMMIT request.
    pub fn parts(&self) -> Vec<CommitPart> {
        if self.numbers.len() <= WHOLE_COMMIT_PAGES_MAX {
            return Vec::new();
        }
        let part = |(position, numbers): (usize, &[u32])| CommitPart {
            offset: (position * PART_PAGES) as u32,
            total: self.numbers.len() as u32,
            commit: PageCommit { numbers: numbers.to_vec(), images: Bytes::new(), ..*self },
        };
        self.numbers.chunks(PART_PAGES).enumerate().map(part).collect()
    }
}

impl From<PageCommit> for CommitPart {
    fn from(commit: PageCommit) -> CommitPart {
        CommitPart { offset: 0, total: commit.numbers.len() as u32, commit }
    }
}

impl CommitPart {
    /// Returns whether this is the last part, which commits the transaction.
    pub fn is_last(&self) -> bool {
        self.commit.numbers.len() >= self.total.saturating_sub(self.offset) as usize
    }

    /// Appends the frame of this request up to the page contents, like [`PageCommit::encode_head`].
    pub fn encode_head(
        &self,
        name: &[u8],
        token: Option<&FencingToken>,
        out: &mut BytesMut,
    ) -> Result<Checksum, TooLarge> {
        self.commit.encode_head_as(PART_FORMAT, name, self.counts().as_flattened(), token, out)
    }

    fn counts(&self) -> [[u8; 4]; 2] {
        [self.offset, self.total].map(u32::to_le_bytes)
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_slice(self.counts().as_flattened());
        self.commit.encode_fields(out);
        out.put_slice(&self.commit.images);
    }

    pub(super) fn decode(body: &mut Reader) -> Result<CommitPart, Truncated> {
        Ok(CommitPart { offset: body.u32()?, total: body.u32()?, commit: PageCommit::decode(body)? })
    }
}
