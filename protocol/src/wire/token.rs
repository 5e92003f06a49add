//! Defines the fencing token that lets the leader refuse writes from an application that has lost its lock.
//!
//! `dqlite run --lock DATABASE` runs an application on one machine at a time. The `dqlite run` process takes
//! a lock in the cluster, and is then called the *holder*. If the holder's machine freezes, the holder may
//! lose the lock without noticing, and the application may later keep writing. So the application's writes
//! carry a token that identifies the holder, and the leader refuses them once that holder has lost the lock.
//! `src/db/fencing.rs` explains why this is safe.
//!
//! `dqlite run` identifies itself by a random number. The token consists of that number and the name of the
//! locked database, and reaches the application in an environment variable, as a text such as `77:shop`.
//!
//! The token protects only the writes of [page clients], which run their own SQLite and exchange database
//! pages with the cluster. Clients that send SQL are not fenced. A page client encodes the token as follows:
//!
//! ```text
//! u64    marker: the 8 ASCII bytes "fencetok", read as a big-endian number
//! i64    the holder's random number
//! text   name of the locked database
//! ```
//!
//! These bytes are appended to the requests that take a database's write lock (LOCK), commit pages (COMMIT),
//! or upload a part of a large commit (PART); see [`super::pages`]. They are also appended to the request
//! [KEEP](super::keep), which can reserve the write lock for the time after a failover. Servers that do not
//! know tokens ignore the additional bytes.
//!
//! [page clients]: ../../../docs/glossary.md#page-client

use std::{fmt, fs, io};

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::{Reader, Truncated, Writer};
use crate::config::DATABASE_NAME_MAX;

/// Environment variable that holds the token as `NUMBER:DATABASE`. It is set for the application, and for its
/// ancestor `lock-guard`, the helper process of `dqlite run` that kills the application when the lock
/// expires.
pub const TOKEN_VARIABLE: &str = "DQLITE_LOCK_TOKEN";
const TOKEN_MARK: [u8; 8] = u64::from_be_bytes(*b"fencetok").to_le_bytes();
/// Maximum number of ancestors that are searched for the process `lock-guard`.
const ANCESTORS_MAX: usize = 64;

/// A fencing token, which identifies one holder of a lock. The token is not a secret, because a client can
/// only restrict itself by sending it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FencingToken {
    /// The random number that identifies the holder's `dqlite run` process.
    pub holder: i64,
    /// Name of the locked database. The token fences writes to all databases, not only to this one.
    pub database: Bytes,
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.holder, String::from_utf8_lossy(&self.database))
    }
}

impl FencingToken {
    /// Parses the text form `NUMBER:DATABASE`.
    pub fn parse(text: impl AsRef<[u8]>) -> Option<FencingToken> {
        let (holder, name) = std::str::from_utf8(text.as_ref()).ok()?.split_once(':')?;
        let is_name = name.len() <= DATABASE_NAME_MAX && !name.contains('\0');
        is_name.then_some(FencingToken { holder: holder.parse().ok()?, database: name.to_owned().into() })
    }

    /// Returns the token under which the process `pid` runs, if there is one. Fails if `/proc` does not show
    /// the environment of the process.
    ///
    /// Many applications clear their environment, or overwrite it with a process title. So if the process has
    /// no token, the token of its ancestor `lock-guard` counts.
    pub fn of_process(mut pid: u32) -> io::Result<Option<FencingToken>> {
        let own = FencingToken::in_environment(pid);
        if matches!(own, Ok(Some(_))) {
            return own;
        }
        for _ in 0..ANCESTORS_MAX {
            let Ok(stat) = fs::read(format!("/proc/{pid}/stat")) else { break };
            let stat = String::from_utf8_lossy(&stat);
            let Some((start, fields)) = stat.rsplit_once(") ") else { break };
            if start.ends_with("(lock-guard") {
                return FencingToken::in_environment(pid);
            }
            pid = fields.split(' ').nth(1).and_then(|parent| parent.parse().ok()).unwrap_or_default();
        }
        own
    }

    fn in_environment(pid: u32) -> io::Result<Option<FencingToken>> {
        let environment = fs::read(format!("/proc/{pid}/environ"))?;
        let mut entries = environment.split(|byte| *byte == 0);
        let value =
            entries.find_map(|entry| entry.strip_prefix(TOKEN_VARIABLE.as_bytes())?.strip_prefix(b"="));
        Ok(value.and_then(FencingToken::parse))
    }

    pub(super) fn encode(token: Option<&FencingToken>, out: &mut BytesMut) {
        let Some(token) = token else { return };
        out.put_slice(&TOKEN_MARK);
        out.put_i64_le(token.holder);
        out.put_text(&token.database);
    }

    pub(super) fn decode(body: &mut Reader) -> Result<Option<FencingToken>, Truncated> {
        if body.remaining() <= TOKEN_MARK.len() || !body.rest().starts_with(&TOKEN_MARK) {
            return Ok(None);
        }
        body.skip(TOKEN_MARK.len())?;
        let holder = body.u64()? as i64;
        // Copy the name, because a slice would keep the whole request with its pages in memory.
        Ok(Some(FencingToken { holder, database: Bytes::copy_from_slice(&body.text()?) }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frame::FrameHeader;
    use crate::wire::keep::Keep;
    use crate::wire::pages::{Operation, PageCommit, PageRequest, Version};
    use crate::wire::request::Request;

    #[test]
    fn a_token_is_only_further_words_of_its_request() {
        let token = FencingToken::parse("-7:a:b");
        assert_eq!(token, Some(FencingToken { holder: -7, database: "a:b".into() }));
        assert_eq!(["", "7", "x:a", "7:a\0"].map(FencingToken::parse), [None, None, None, None]);
        let images = vec![1; crate::config::PAGE_SIZE].into();
        let commit = PageCommit { base: Version::NONE, id: 1, size: 1, numbers: vec![1], images };
        let requests = |token: Option<FencingToken>| {
            let pages = |operation| {
                Request::Pages(PageRequest {
                    token: token.clone(),
                    ..PageRequest::new("app".into(), operation)
                })
            };
            [
                pages(Operation::Lock { held: Version::NONE, wait_us: 0 }),
                pages(Operation::Commit(commit.clone())),
                pages(Operation::Part(commit.clone().into())),
                Request::Keep(Keep { name: "app".into(), versions: vec![], reserves_lock: false, token }),
            ]
        };
        for (request, plain) in requests(token).into_iter().zip(requests(None)) {
            let mut out = BytesMut::new();
            request.encode(&mut out).unwrap();
            let header = FrameHeader::decode(out[..8].try_into().unwrap());
            let body = out.freeze().slice(8..);
            let decoded = |size| format!("{:?}", Request::decode(header, body.slice(..size)).unwrap());
            assert_eq!(decoded(body.len()), format!("{request:?}"));
            assert_eq!(decoded(body.len() - 24), format!("{plain:?}"));
            assert!(Request::decode(header, body.slice(..body.len() - 8)).is_err());
        }
    }
}
