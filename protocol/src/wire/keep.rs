//! Encodes and decodes the request KEEP, with which a client asks a server to retain old versions of a
//! database.
//!
//! A [page client] runs its own SQLite, and fetches database pages from the cluster as it needs them. All
//! reads of one transaction must come from one version, which is identified by a Raft log index and a
//! checksum of the content (the [digest]). Servers normally discard old versions, which would make a long
//! transaction fail. So the client sends KEEP with the versions that its long transactions are reading. The
//! server keeps the pages of these versions until the next KEEP on the same connection, or until shortly
//! after that connection closes. Followers accept KEEP as well as the leader.
//!
//! KEEP has no request type of its own. It is sent as request type 16 (CLUSTER, which normally lists the
//! servers), with a special value in the first field. The response has the type EMPTY. The request's body is:
//!
//! ```text
//! u64                          the 8 ASCII bytes "keepview", read as a big-endian number
//! text                         name of the database
//! u64                          n, the number of versions
//! n x (u64 index, u64 digest)  the versions
//! u64                          flags (optional): the value 1 sets `Keep::reserves_lock`
//! FencingToken                 `Keep::token` (optional, and only after the flags)
//! ```
//!
//! The two optional fields serve a separate purpose, which [`Keep`] describes: reserving the database's write
//! lock.
//!
//! [digest]: ../../../docs/internals/glossary.md#digest
//! [page client]: ../../../docs/internals/glossary.md#page-client

use bytes::{BufMut, Bytes, BytesMut};

use super::pages::Version;
use super::token::FencingToken;
use crate::codec::{Reader, Truncated, Writer};

pub(super) const KEEP_FORMAT: u64 = u64::from_be_bytes(*b"keepview");
const RESERVES_LOCK: u64 = 1;

/// Maximum number of versions in a request. A server ignores further versions.
pub const KEPT_VERSIONS_MAX: usize = 1024;

/// The fields of a KEEP request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keep {
    /// Name of the database.
    pub name: Bytes,
    /// The versions that the client's transactions are reading.
    pub versions: Vec<Version>,
    /// Whether the client reserves the write lock. This is for a client in SQLite's exclusive locking mode,
    /// which holds the write lock between transactions. Such a client loses the lock if its connection breaks
    /// or the leader changes, and cannot continue if another client writes before it has the lock back.
    ///
    /// A server remembers the reservation for as long as it keeps `versions`. If that server is the leader
    /// and the reserved lock is free, it keeps other writers out for a short time, so that the client can
    /// take the lock again.
    pub reserves_lock: bool,
    /// Fencing token of the `dqlite run --lock` holder on whose behalf the client reserves the write lock.
    /// That command runs an application on one machine at a time. The token keeps a machine that has been
    /// replaced from reserving the write lock.
    pub token: Option<FencingToken>,
}

impl Keep {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u64_le(KEEP_FORMAT);
        out.put_text(&self.name);
        out.put_u64_le(self.versions.len() as u64);
        for version in &self.versions {
            out.put_u64_le(version.index);
            out.put_u64_le(version.digest);
        }
        if self.reserves_lock || self.token.is_some() {
            out.put_u64_le(u64::from(self.reserves_lock) * RESERVES_LOCK);
        }
        FencingToken::encode(self.token.as_ref(), out);
    }

    pub(super) fn decode(body: &mut Reader) -> Result<Keep, Truncated> {
        let name = body.text()?;
        let count = body.u64()?;
        let versions = (0..count.min(KEPT_VERSIONS_MAX as u64))
            .map(|_| Ok(Version { index: body.u64()?, digest: body.u64()? }))
            .collect::<Result<Vec<_>, Truncated>>()?;
        let has_flags = versions.len() as u64 == count && body.remaining() > 0;
        let claims_lock = has_flags && body.u64()? & RESERVES_LOCK != 0;
        let token = if has_flags { FencingToken::decode(body)? } else { None };
        Ok(Keep { name, versions, reserves_lock: claims_lock, token })
    }
}
