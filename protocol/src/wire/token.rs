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
//! A client encodes the token as follows:
//!
//! ```text
//! u64    marker: the 8 ASCII bytes "fencetok", read as a big-endian number
//! i64    the holder's random number
//! text   name of the locked database
//! ```
//!
//! A client that sends SQL appends these bytes to [OPTIONS](super::options), once for each connection.
//! [Page clients] run their own SQLite and exchange database pages with the cluster. They append the bytes to
//! the requests that take a database's write lock (LOCK), commit pages (COMMIT), or upload a part of a large
//! commit (PART); see [`super::pages`]. They also append them to the request [KEEP](super::keep), which can
//! reserve the write lock for the time after a failover. Servers that do not know tokens ignore the
//! additional bytes.
//!
//! Locks can be nested, as in `dqlite run --lock a -- dqlite run --lock b -- APPLICATION`. The three fields
//! are then repeated for each lock, innermost first, and the loss of any lock fences the application.
//!
//! [Page clients]: ../../../docs/internals/glossary.md#page-client

use std::fmt;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::{Reader, Truncated, Writer};
use crate::config::DATABASE_NAME_MAX;

const TOKEN_MARK: [u8; 8] = u64::from_be_bytes(*b"fencetok").to_le_bytes();
/// Maximum number of locks that one token names.
pub const NESTED_LOCKS_MAX: usize = 8;

/// A fencing token, which identifies one holder of a lock. The token is not a secret, because a client can
/// only restrict itself by sending it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FencingToken {
    /// The random number that identifies the holder's `dqlite run` process.
    pub holder: i64,
    /// Name of the locked database. The token fences writes to all databases, not only to this one.
    pub database: Bytes,
    /// The token of the lock under which the holder's `dqlite run` itself runs.
    pub outer: Option<Arc<FencingToken>>,
}

/// Shows only the innermost lock, as `NUMBER:DATABASE`.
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
        is_name.then_some(FencingToken {
            holder: holder.parse().ok()?,
            database: name.to_owned().into(),
            outer: None,
        })
    }

    /// Returns this token and its outer tokens, innermost first.
    pub fn locks(&self) -> impl Iterator<Item = &FencingToken> {
        std::iter::successors(Some(self), |token| token.outer.as_deref())
    }

    /// Returns whether the innermost holder of `other` is one of this token's holders.
    pub fn names(&self, other: &FencingToken) -> bool {
        self.locks().any(|lock| lock.holder == other.holder)
    }

    /// Returns whether `other` names a different holder for one of this token's locks.
    pub fn is_rival_of(&self, other: &FencingToken) -> bool {
        self.locks().any(|own| !other.names(own) && other.locks().any(|lock| lock.database == own.database))
    }

    /// Builds one token from the innermost holder of each of `locks`. Leaves out repetitions, and all locks
    /// after the first [`NESTED_LOCKS_MAX`].
    pub fn nested<'a>(locks: impl IntoIterator<Item = &'a FencingToken>) -> Option<FencingToken> {
        let mut distinct = Vec::new();
        for lock in locks {
            if distinct.len() < NESTED_LOCKS_MAX && !distinct.contains(&(lock.holder, &lock.database)) {
                distinct.push((lock.holder, &lock.database));
            }
        }
        let mut token = None;
        for (holder, database) in distinct.into_iter().rev() {
            token = Some(FencingToken { holder, database: database.clone(), outer: token.map(Arc::new) });
        }
        token
    }

    /// Returns the outer locks as text, such as `77:shop,5:mail`. Commas and percent signs in names are
    /// percent-encoded.
    pub fn outer_text(&self) -> String {
        let escape = |lock: &FencingToken| lock.to_string().replace('%', "%25").replace(',', "%2C");
        self.locks().skip(1).map(escape).collect::<Vec<_>>().join(",")
    }

    /// Returns this token with the outer locks of `text`, which comes from [`FencingToken::outer_text`].
    pub fn with_outer_text(&self, text: &str) -> FencingToken {
        let parse = |lock: &str| FencingToken::parse(lock.replace("%2C", ",").replace("%25", "%"));
        let outer: Vec<_> = text.split(',').filter_map(parse).take(NESTED_LOCKS_MAX - 1).collect();
        FencingToken { outer: FencingToken::nested(&outer).map(Arc::new), ..self.clone() }
    }

    pub(super) fn encode(token: Option<&FencingToken>, out: &mut BytesMut) {
        for lock in token.into_iter().flat_map(FencingToken::locks) {
            out.put_slice(&TOKEN_MARK);
            out.put_i64_le(lock.holder);
            out.put_text(&lock.database);
        }
    }

    pub(super) fn decode(body: &mut Reader) -> Result<Option<FencingToken>, Truncated> {
        let mut locks = Vec::new();
        while locks.len() < NESTED_LOCKS_MAX
            && body.remaining() > TOKEN_MARK.len()
            && body.rest().starts_with(&TOKEN_MARK)
        {
            body.skip(TOKEN_MARK.len())?;
            let holder = body.u64()? as i64;
            // Copy the name, because a slice would keep the whole request with its pages in memory.
            locks.push(FencingToken { holder, database: Bytes::copy_from_slice(&body.text()?), outer: None });
        }
        Ok(FencingToken::nested(&locks))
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
    fn nested_locks_survive_the_wire_and_the_environment() {
        let locks = ["1:a", "2:b,3:c", "4:%2C"].map(|text| FencingToken::parse(text).unwrap());
        let token = FencingToken::nested(&locks).unwrap();
        assert_eq!(locks[0].with_outer_text(&token.outer_text()), token);
        assert!(token.is_rival_of(&FencingToken::parse("5:%2C").unwrap()) && !token.is_rival_of(&locks[2]));
        let mut out = BytesMut::new();
        FencingToken::encode(Some(&token), &mut out);
        assert_eq!(FencingToken::decode(&mut Reader::new(out.freeze())).unwrap(), Some(token));
    }

    #[test]
    fn a_token_is_only_further_words_of_its_request() {
        let token = FencingToken::parse("-7:a:b");
        assert_eq!(token, Some(FencingToken { holder: -7, database: "a:b".into(), outer: None }));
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
