//! Protects an open write transaction that has lost its write lock in a failover, so that the transaction can
//! still commit.
//!
//! An application can run SQLite in its own process, on a database whose pages are stored in the cluster.
//! Each write transaction then asks the leader for the database's write lock. That lock is lost when the
//! leader changes or the socket breaks. The transaction can still commit afterwards, provided that no other
//! client writes first. But the application's other SQLite connections are often waiting for the lock, and
//! would get it from the new leader at once. The commit would then fail. Some drivers cope badly with that:
//! sqlite-jdbc, for example, leaves its connection in autocommit mode after a failed commit.
//!
//! So each write transaction is registered in its process as an [`OpenWriter`]. A connection that gets the
//! lock checks whether another connection has an open write transaction, and whether the database is
//! unchanged since that transaction began. If both are true, the connection releases the lock again and
//! reports `SQLITE_BUSY`. Connections yield in this way for up to 3 s ([`LOST_LOCK_GRACE`]), so that a stuck
//! transaction cannot block them forever.
//!
//! For example, connections A and B belong to one connection pool. A is in a write transaction when the
//! leader S1 crashes. B gets the lock from the new leader S2, finds A's `OpenWriter`, and releases the lock.
//! A's commit then succeeds on S2, and B writes afterwards.
//!
//! An `OpenWriter` is visible only within one process. For applications that write from several processes, a
//! transaction can also set a [`MachineMark`], which all processes on the machine can see and yield to.
//!
//! All of this only avoids refused commits. Safety does not depend on it, because the leader still checks
//! each commit for conflicts.

use std::io::ErrorKind;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::socket::GuardedSocket;
use super::{FencingToken, now, process};

/// Time for which a transaction that has lost its lock still keeps other sessions out. The time is limited
/// because the leader may have taken the lock away on purpose, at the transaction timeout.
const LOST_LOCK_GRACE: Duration = Duration::from_secs(3);

/// Open write transaction, as the other sessions of the process see it. The transaction is open until its
/// session drops this value.
///
/// Thanks to this registration, a failover fails no commit of a process that is the only writer, if the
/// transaction ends within [`LOST_LOCK_GRACE`].
///
/// A session of `dqlite mount` actively takes a lost lock again. Its transaction keeps the other sessions out
/// beyond that time, until the leader refuses such a renewal.
pub(super) struct OpenWriter {
    /// Value of [`process::forks`] when the transaction began.
    forks: u64,
    /// Digest of the state that the transaction has read. The transaction cannot commit on any other state.
    digest: u64,
    token: Option<FencingToken>,
    /// Time at which another session first got the lock while this transaction was open.
    lock_lost_at: OnceLock<Duration>,
    is_renewed: AtomicBool,
}

impl OpenWriter {
    pub(super) fn new(digest: u64, token: Option<FencingToken>, is_renewed: bool) -> OpenWriter {
        OpenWriter {
            forks: process::forks(),
            digest,
            token,
            lock_lost_at: OnceLock::new(),
            is_renewed: is_renewed.into(),
        }
    }

    /// Whether the transaction's session takes the lock again after losing it.
    pub(super) fn is_renewed(&self) -> bool {
        self.is_renewed.load(Ordering::Relaxed)
    }

    pub(super) fn stop_renewing(&self) {
        self.is_renewed.store(false, Ordering::Relaxed);
    }

    /// Whether another session has got the lock while this transaction was open.
    pub(super) fn has_lost_lock(&self) -> bool {
        self.lock_lost_at.get().is_some()
    }

    /// Whether the transaction was inherited from a parent process.
    pub(super) fn is_inherited(&self) -> bool {
        self.forks != process::forks()
    }

    /// Returns whether another session must release the lock that it has just got on the state with this
    /// `digest`.
    ///
    /// The other session may keep the lock if its fencing `token` names a different holder of the same
    /// `dqlite run` lock, because this transaction has then been fenced and cannot commit.
    pub(super) fn has_precedence(&self, digest: u64, token: Option<&FencingToken>) -> bool {
        let tokens = self.token.as_ref().zip(token);
        let is_fenced = tokens.is_some_and(|(own, other)| own.is_rival_of(other));
        if is_fenced || self.is_inherited() || self.digest != digest {
            return false;
        }
        now() < *self.lock_lost_at.get_or_init(now) + LOST_LOCK_GRACE || self.is_renewed()
    }
}

/// Announces an open write transaction to all processes on this machine. The mark is a listening abstract
/// Unix socket, so it needs no file and no thread, and disappears with its process.
///
/// Sessions of our SQLite extension set the mark, because they do not take a lost lock again and their
/// writers are often separate processes. For a while after a failover, the new leader reports with each grant
/// of the lock that an open transaction may have lost it. Other writers yield to the mark only for as long as
/// the leader reports this.
pub(super) struct MachineMark(GuardedSocket);

impl MachineMark {
    /// Sets the mark with this name. Returns `None` if the name is in use or the system refuses.
    pub(super) fn set(name: &str) -> Option<MachineMark> {
        GuardedSocket::listen_abstract(name).ok().map(MachineMark)
    }

    /// Whether any transaction on this machine has set the mark with this name.
    pub(super) fn exists(name: &str) -> bool {
        GuardedSocket::connect_abstract(name)
            .map_or_else(|error| error.kind() == ErrorKind::WouldBlock, |_| true)
    }
}

impl Drop for MachineMark {
    fn drop(&mut self) {
        self.0.shut_down();
    }
}
