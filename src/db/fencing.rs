//! Refuses writes from an application that has lost its `dqlite run --lock` lock, by means of fencing tokens.
//!
//! `dqlite run --lock` runs an application on only one machine at a time. The lock is a row in a small
//! replicated database, the *lock database*. A holder that is paused or cut off loses the lock after a
//! timeout, and a contender starts a second instance of the application. The first instance may not know that
//! yet, or its last commit may still be in the network. Without fencing, that commit could be applied after
//! the new holder has started.
//!
//! The application is a *page client*: it runs its own SQLite and sends changed pages to the leader. As with
//! Chubby's sequencers, it attaches a [`Token`] that names its lock holder to each request that commits pages
//! (COMMIT, PART), or that takes or reserves the database's write lock (LOCK, KEEP). A token is *fenced* if
//! the lock database shows that this holder has had the lock and no longer has it.
//!
//! Checking tokens is not enough, because the lock can change hands between the check and the commit. So the
//! leader follows two rules:
//!
//! * **Admission.** The leader first registers the client's connection with the lock database
//!   ([`Admission`]). Only then does it check the token, against a state that contains all earlier commits.
//!   The registration lasts while the connection uses this token, and while a commit of the connection is
//!   undecided.
//! * **Eviction.** After any query of a lock database, and before it completes the reply, the leader closes
//!   the registered connections whose tokens are fenced. It then waits until their registrations are gone
//!   ([`Registry::evict`]).
//!
//! # Example
//!
//! 1. Holder 7 has the lock. Its application sends a commit with token 7. The leader registers the
//!    connection, finds the token valid, and starts to replicate the commit.
//! 2. Holder 7 is paused and times out. Contender 8 writes its own row into the lock database, so token 7 is
//!    fenced.
//! 3. Contender 8 queries the lock database, to see whether it has won. The leader closes the connection with
//!    token 7, and delays the reply until the commit of step 1 is decided.
//! 4. Contender 8 gets the reply and starts its application, which sees the commit of step 1 from the start.
//! 5. The old application wakes up, reconnects, and sends another commit with token 7. The leader refuses it.
//!
//! # Why this is safe
//!
//! A contender starts its application only after it has read its own row. We show that after this read, no
//! commit of an earlier holder appears, and no connection of an earlier holder has a write lock.
//!
//! 1. The contender's row was committed before the read. So if this leader registers a connection after the
//!    eviction has started, the check that follows finds the token fenced. Any later leader also has the row,
//!    and also refuses the token.
//! 2. If this leader registered a connection before the eviction, then the connection is closed and its
//!    commit is visible before the reply is complete. The only exception is that the leadership ends first,
//!    and then step 3 applies to the next leader.
//! 3. A leader replies only after it has applied the committed entries of earlier leaders. Their other
//!    entries can never be committed.
//!
//! The argument depends neither on how long a request was delayed nor on any clock. The simulator of the lock
//! exercises these rules.

use std::sync::{Arc, Weak};

use dqlite_protocol::lock_database::{IS_FENCED, SCHEMA, lock_database_of};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::fairness::budget::ClientWatch;
use super::{Failure, Registry, ReplicatedDatabase, WatchedClient};
use crate::sqlite::{self, Step, Value, ffi};
use crate::wire::token::Token;

/// The fencing state of one lock: the connections that write on behalf of its current or former holders. It
/// is stored with the lock database.
#[derive(Default)]
pub(super) struct Holders {
    admitted: Mutex<Vec<Weak<Admission>>>,
    /// A cache of the last check. The key is the digest of the lock database and a holder's number, and the
    /// value is whether that holder is fenced.
    verdict: Mutex<Option<((u64, i64), bool)>>,
}

/// The registration of a session that uses a fencing token. The session shares it with its undecided
/// proposal, so the registration ends only when both are gone.
pub struct Admission {
    pub(super) token: Token,
    client: Weak<dyn WatchedClient>,
    /// Nothing is sent on this channel. It closes when the registration is dropped, which wakes
    /// [`Registry::evict`].
    ended: watch::Sender<()>,
}

impl Registry {
    fn lock_of(&self, token: &Token) -> Option<Arc<ReplicatedDatabase>> {
        self.get(lock_database_of(std::str::from_utf8(&token.database).ok()?).as_bytes())
    }

    /// Registers a session that uses `token`. Returns `None` if this cluster does not have the token's lock
    /// database. The caller must check the token with [`Registry::is_fenced`] after this call, not before.
    pub(super) fn admit(&self, token: &Token, client: &ClientWatch) -> Option<Arc<Admission>> {
        let lock = self.lock_of(token)?;
        let client = Arc::downgrade(client);
        let admission = Arc::new(Admission { token: token.clone(), client, ended: watch::Sender::new(()) });
        let mut admitted = lock.holders.admitted.lock();
        admitted.retain(|other| other.strong_count() > 0);
        admitted.push(Arc::downgrade(&admission));
        Some(admission)
    }

    /// Whether the committed state of the lock database shows that `token` belongs to a former holder. This
    /// may run SQL, so the caller must not hold any of the node's mutexes.
    pub(super) fn is_fenced(&self, token: &Token) -> Result<bool, Failure> {
        let Some(lock) = self.lock_of(token) else { return Ok(false) };
        let question = (lock.vfs.head().digest, token.holder);
        if let Some((_, is_fenced)) = lock.holders.verdict.lock().filter(|(last, _)| *last == question) {
            return Ok(is_fenced);
        }
        let is_fenced = match read_verdict(&*self.vfs().connect(&lock.name)?, token.holder) {
            // The lock database is malformed. Contenders cannot use such a lock either, so their applications
            // end, and nobody needs to be fenced.
            Err(error) if matches!(error.primary_code(), ffi::SQLITE_ERROR | ffi::SQLITE_CORRUPT) => false,
            verdict => verdict?,
        };
        *lock.holders.verdict.lock() = Some((question, is_fenced));
        Ok(is_fenced)
    }

    /// Closes the sessions that write for former holders of `lock`, which is a lock database. Returns when
    /// these sessions can no longer commit anything.
    pub async fn evict(&self, lock: &ReplicatedDatabase) -> Result<(), Failure> {
        let admitted = lock.holders.admitted.lock().clone();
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

    /// Calls [`Registry::evict`] for the lock database that `token` refers to, if that database exists.
    pub(super) async fn evict_with(&self, token: &Token) -> Result<(), Failure> {
        let Some(lock) = self.lock_of(token) else { return Ok(()) };
        self.evict(&lock).await
    }
}

fn read_verdict(lock: &sqlite::Connection, holder: i64) -> Result<bool, sqlite::Error> {
    let ask = |sql: &str, values: &[Value<'_>]| {
        let Some(mut statement) = lock.prepare(sql.as_bytes())?.statement else { return Ok(false) };
        for (number, value) in (1..).zip(values) {
            statement.bind(number, *value)?;
        }
        Ok(statement.step()? == Step::Row)
    };
    // First check that both tables have the expected definitions. A client can create anything under their
    // names, such as a view that never ends.
    let tables = [SCHEMA[0], SCHEMA[1]].map(|sql| sql.replace(" IF NOT EXISTS", ""));
    let tables = tables.each_ref().map(|sql| Value::Text(sql.as_bytes()));
    let has_tables = ask("SELECT 1 FROM sqlite_master WHERE sql IN (?1, ?2) LIMIT 1 OFFSET 1", &tables)?;
    Ok(has_tables && ask(IS_FENCED, &[Value::Integer(holder)])?)
}
