//! Uses fencing tokens to refuse writes from an application instance that another instance has replaced.
//!
//! The command `dqlite run --lock` runs an application on only one machine at a time. It is started on
//! several machines, the *contenders*, which compete for a lock. The lock is a row in a small replicated
//! database, the *lock database*. The contender that has written the row is the *holder*, and starts the
//! application. A holder that is paused or cut off loses the lock after a timeout, and another contender
//! starts a second instance. The first instance may not know that yet, or its last commit may still be in the
//! network. Without fencing, that commit could be applied after the second instance has started.
//!
//! Each contender identifies itself by a random number, and passes that number to its application in a
//! [`FencingToken`], similar to a sequencer in Chubby. An application that runs its own SQLite attaches the
//! token to each request that commits pages or asks for a database's write lock. One that sends SQL passes
//! the token once, and the leader checks it whenever the connection takes the write lock. The lock database
//! also has a table of former holders, and the token of a former holder is called *fenced*. The leader
//! refuses writes with a fenced token.
//!
//! Checking the token alone is not enough, because the holder can change between the check and the commit. So
//! for each lock database, the leader keeps an in-memory list of the connections that use a token, and
//! follows two rules:
//!
//! * **Registration.** The leader first adds the client's connection to the list ([`TokenAdmission`]). Only
//!   then does it check the token, against a state of the lock database that contains all earlier commits.
//!   The connection stays in the list while it uses this token. If it has sent a commit, it also stays until
//!   that commit has succeeded or failed.
//! * **Eviction.** Whenever any client queries a lock database, the leader closes those connections in the
//!   list whose tokens are fenced. It completes the reply to the query only when those connections have left
//!   the list ([`DatabaseRegistry::evict`]).
//!
//! An application under nested locks has a token that names a holder of each lock. Its connection is in the
//! list of each lock, and the token is fenced as soon as one of these holders is a former holder.
//!
//! # Example
//!
//! 1. Contender 7 holds the lock. Its application sends a commit with token 7. The leader adds the connection
//!    to the list, finds the token valid, and starts to replicate the commit.
//! 2. Contender 7 is paused and times out. Contender 8 writes its own row into the lock database, so token 7
//!    is fenced.
//! 3. Contender 8 queries the lock database, to see whether it has won. The leader closes the connection with
//!    token 7, and delays the reply until the commit of step 1 is committed or refused.
//! 4. Contender 8 gets the reply and starts its application. If the commit of step 1 has succeeded, the
//!    application sees it from the start.
//! 5. The old application wakes up, reconnects, and sends another commit with token 7. The leader refuses it.
//!
//! # Why this is safe
//!
//! A contender starts its application only after a query has shown that the contender is the holder. We must
//! show that after the reply to that query, no commit of an earlier holder can appear, and no connection of
//! an earlier holder has a write lock. Let L be the leader that replies to the query. There are three cases,
//! depending on when a connection of an earlier holder was registered:
//!
//! * **L registers it after starting the eviction, or a later leader registers it.** The new holder's row was
//!   committed before the query. The token is checked after the registration, so the check sees that row and
//!   finds the token fenced.
//! * **L registered it before starting the eviction.** The eviction closes the connection, and waits until
//!   the connection's commit is visible or refused. If L loses the leadership first, the contender has to
//!   query the next leader, and the next case applies.
//! * **An earlier leader registered it.** L replies to queries only after it has applied all committed
//!   entries of earlier leaders. The remaining entries of those leaders can never be committed.
//!
//! The argument depends neither on how long a request was delayed nor on any clock.

use std::sync::{Arc, Weak};

use dqlite_protocol::lock_database::{IS_FENCED, SCHEMA, lock_database_of};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::fairness::budget::ClientWatch;
use super::{DatabaseRegistry, ReplicatedDatabase, RequestFailure, WatchedClient};
use crate::sqlite::{self, SqliteStep, SqliteValue, ffi};
use crate::wire::token::FencingToken;

/// The fencing state of one lock: the connections that write on behalf of its current or former holders. It
/// is stored with the lock database.
#[derive(Default)]
pub(super) struct FencingState {
    admitted: Mutex<Vec<Weak<TokenAdmission>>>,
    /// A cache of the last check. The key is the digest of the lock database and a holder's number, and the
    /// value is whether that holder is fenced.
    verdict: Mutex<Option<((u64, i64), bool)>>,
}

/// The registration of a session that uses a fencing token. The session shares it with its undecided
/// proposal, so the registration ends only when both are gone.
///
/// A token comes with the requests that commit pages (COMMIT, PART), and with those that take or reserve a
/// database's write lock (LOCK, KEEP). A simulation test of `dqlite run --lock` exercises the rules for
/// admission and eviction.
pub struct TokenAdmission {
    pub(super) token: FencingToken,
    client: Weak<dyn WatchedClient>,
    /// Nothing is sent on this channel. It closes when the registration is dropped, which wakes
    /// [`DatabaseRegistry::evict`].
    ended: watch::Sender<()>,
}

impl DatabaseRegistry {
    fn lock_of(&self, token: &FencingToken) -> Option<Arc<ReplicatedDatabase>> {
        self.get(lock_database_of(std::str::from_utf8(&token.database).ok()?).as_bytes())
    }

    /// Registers a session that uses `token`. Returns `None` if this cluster has none of the token's lock
    /// databases. The caller must check the token with [`DatabaseRegistry::is_fenced`] after this call, not
    /// before.
    pub(super) fn admit(&self, token: &FencingToken, client: &ClientWatch) -> Option<Arc<TokenAdmission>> {
        let locks: Vec<_> = token.locks().filter_map(|lock| self.lock_of(lock)).collect();
        if locks.is_empty() {
            return None;
        }
        let client = Arc::downgrade(client);
        let admission =
            Arc::new(TokenAdmission { token: token.clone(), client, ended: watch::Sender::new(()) });
        for lock in locks {
            let mut admitted = lock.fencing.admitted.lock();
            admitted.retain(|other| other.strong_count() > 0);
            admitted.push(Arc::downgrade(&admission));
        }
        Some(admission)
    }

    /// Whether the committed state of a lock database shows that `token` belongs to a former holder. This
    /// may run SQL, so the caller must not hold any of the node's mutexes.
    pub(super) fn is_fenced(&self, token: &FencingToken) -> Result<bool, RequestFailure> {
        for lock in token.locks() {
            if self.is_former_holder(lock)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Checks only the innermost lock of `token`.
    fn is_former_holder(&self, token: &FencingToken) -> Result<bool, RequestFailure> {
        let Some(lock) = self.lock_of(token) else { return Ok(false) };
        let question = (lock.vfs.head().digest, token.holder);
        if let Some((_, is_fenced)) = lock.fencing.verdict.lock().filter(|(last, _)| *last == question) {
            return Ok(is_fenced);
        }
        let is_fenced = match read_verdict(&*self.vfs().connect(&lock.name)?, token.holder) {
            // The lock database is malformed. Contenders cannot use such a lock either, so their applications
            // end, and nobody needs to be fenced.
            Err(error) if matches!(error.primary_code(), ffi::SQLITE_ERROR | ffi::SQLITE_CORRUPT) => false,
            verdict => verdict?,
        };
        *lock.fencing.verdict.lock() = Some((question, is_fenced));
        Ok(is_fenced)
    }

    /// Closes the sessions that write for former holders of `lock`, which is a lock database. Returns when
    /// these sessions can no longer commit anything.
    pub async fn evict(&self, lock: &ReplicatedDatabase) -> Result<(), RequestFailure> {
        let admitted = lock.fencing.admitted.lock().clone();
        let mut ends = Vec::new();
        for admission in admitted.iter().filter_map(Weak::upgrade) {
            if self.is_fenced(&admission.token)? {
                if let Some(client) = admission.client.upgrade() {
                    client.dismiss();
                }
                ends.push(admission.ended.subscribe());
            }
        }
        for mut end in ends {
            // Nothing is ever sent, so this returns when the channel is closed.
            let _ = end.changed().await;
        }
        Ok(())
    }

    /// Calls [`DatabaseRegistry::evict`] for each lock database that `token` refers to, if that database
    /// exists.
    pub(super) async fn evict_with(&self, token: &FencingToken) -> Result<(), RequestFailure> {
        let locks: Vec<_> = token.locks().filter_map(|lock| self.lock_of(lock)).collect();
        for lock in locks {
            self.evict(&lock).await?;
        }
        Ok(())
    }
}

fn read_verdict(lock: &sqlite::SqliteConnection, holder: i64) -> Result<bool, sqlite::Error> {
    let ask = |sql: &str, values: &[SqliteValue<'_>]| {
        let Some(mut statement) = lock.prepare(sql.as_bytes())?.statement else { return Ok(false) };
        for (number, value) in (1..).zip(values) {
            statement.bind(number, *value)?;
        }
        Ok(statement.step()? == SqliteStep::Row)
    };
    // First check that both tables have the expected definitions. A client can create anything under their
    // names, such as a view that never ends.
    let tables = [SCHEMA[0], SCHEMA[1]].map(|sql| sql.replace(" IF NOT EXISTS", ""));
    let tables = tables.each_ref().map(|sql| SqliteValue::Text(sql.as_bytes()));
    let has_tables = ask("SELECT 1 FROM sqlite_master WHERE sql IN (?1, ?2) LIMIT 1 OFFSET 1", &tables)?;
    Ok(has_tables && ask(IS_FENCED, &[SqliteValue::Integer(holder)])?)
}
