//! Outcome of a request whose answer was lost: see [`crate::wire::outcome`].
//!
//! "Not committed" must stay true for ever. So the leader first excludes a later commit, and then searches:
//!
//! 1. If the connection of the request is on this node, it ends the session, and waits until the connection
//!    is closed and its proposals are published or refused.
//! 2. It confirms that it leads. A connection proposes only during the leadership in which it was opened. If
//!    that was an earlier one, its entries are applied by now, or can never be committed.
//! 3. It searches the ids of all entries after the index of the ticket.

use super::fairness::budget::{ClientWatch, WatchedClient};
use super::replication::commit_ids::name_digest;
use super::{Failure, Resources};
use crate::vfs::DatabaseDefect;
use crate::wire::access::Access;
use crate::wire::failure;
use crate::wire::outcome::{Outcome, Ticket};
use crate::wire::rights::{Right, Rights};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Weak};
use tokio::sync::watch;

/// Connections that can still commit a request with an id, by their first ids.
#[derive(Default)]
pub struct TrackedConnections(Mutex<HashMap<u64, Tracked>>);

#[derive(Clone)]
struct Tracked {
    database: Bytes,
    access: Access,
    /// Client of the session. Its socket must not stay open for the sake of this list.
    client: Weak<dyn WatchedClient>,
    /// Channel that is closed when the registration is dropped.
    ended: watch::Receiver<()>,
}

/// Place among the [`TrackedConnections`]. A connection shares it with its undecided proposals.
pub struct Registration {
    first_id: u64,
    all: Arc<TrackedConnections>,
    _ended: watch::Sender<()>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.first_id);
    }
}

impl TrackedConnections {
    /// Adds a connection. Returns `None` if another one has this first id.
    pub(super) fn register(
        self: &Arc<TrackedConnections>,
        first_id: u64,
        database: &Bytes,
        rights: &Rights,
        client: &ClientWatch,
    ) -> Option<Arc<Registration>> {
        let access = rights.on(database)?.in_sql();
        let mut all = self.0.lock();
        let Entry::Vacant(place) = all.entry(first_id) else { return None };
        let (sender, ended) = watch::channel(());
        place.insert(Tracked { database: database.clone(), access, client: Arc::downgrade(client), ended });
        Some(Arc::new(Registration { first_id, all: self.clone(), _ended: sender }))
    }

    /// Ends the session with this first id, if there is one, and waits until it cannot commit any more.
    async fn end(&self, first_id: u64, rights: &Rights) -> Result<(), Failure> {
        let Some(mut tracked) = self.0.lock().get(&first_id).cloned() else { return Ok(()) };
        if rights.on(&tracked.database).map(Right::in_sql) < Some(tracked.access) {
            return Err(failure::NOT_PERMITTED.into());
        }
        if let Some(client) = tracked.client.upgrade() {
            client.dismiss();
        }
        // Nothing is ever sent, so this returns when the channel is closed.
        let _ = tracked.ended.changed().await;
        Ok(())
    }
}

impl Resources {
    /// Returns the outcome of a request, for a client with these rights. No entry with its id is committed
    /// afterwards, also if the outcome is [`Outcome::Forgotten`].
    pub async fn outcome(&self, ticket: Ticket, rights: &Rights) -> Result<Outcome, Failure> {
        let vfs = self.registry.vfs();
        if !vfs.has(DatabaseDefect::OutcomeIgnoresSession) {
            self.tracked.end(ticket.first_id, rights).await?;
        }
        if !vfs.has(DatabaseDefect::OutcomeUnconfirmed) {
            self.confirm_read().await?;
        }
        Ok(match self.search(ticket.id, ticket.index, rights)? {
            Outcome::Forgotten if vfs.has(DatabaseDefect::ShortHistoryDenies) => Outcome::NotCommitted,
            outcome => outcome,
        })
    }

    /// Searches the ids of the applied entries after an index. Fails if it finds the id in a database to
    /// which the client may not write.
    pub fn search(&self, id: u64, after: u64, rights: &Rights) -> Result<Outcome, Failure> {
        let (outcome, database) = self.registry.ids().search(id, after);
        if database.is_some_and(|digest| !self.may_write(rights, digest)) {
            return Err(failure::NOT_PERMITTED.into());
        }
        Ok(match outcome {
            // An index that this cluster has not reached belongs to another history.
            Outcome::NotCommitted if after > self.registry.vfs().index() => Outcome::Forgotten,
            outcome => outcome,
        })
    }

    /// Whether a client may write to the database whose name has this digest.
    fn may_write(&self, rights: &Rights, digest: u64) -> bool {
        let is_writable =
            |name: &[u8]| name_digest(name) == digest && rights.on(name) >= Some(Right::ReadWrite);
        rights.everywhere() >= Some(Right::ReadWrite)
            || self.registry.all().iter().any(|database| is_writable(&database.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::ClientState;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    #[derive(Default)]
    struct Dismissed(AtomicBool);

    impl WatchedClient for Dismissed {
        fn client_state(&self) -> ClientState {
            ClientState::Waiting
        }

        fn has_input(&self) -> bool {
            false
        }

        fn dismiss(&self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_session_is_ended_only_with_its_first_id_and_its_rights() {
        let writer = Rights::from(Access::ReadWrite);
        let all = Arc::new(TrackedConnections::default());
        let client = Arc::new(Dismissed::default());
        let watch: ClientWatch = client.clone();
        let registration = all.register(7, &"db".into(), &Rights::ADMIN, &watch).unwrap();
        assert!(all.register(7, &"db".into(), &writer, &watch).is_none());
        assert_eq!(all.end(8, &Rights::ADMIN).await, Ok(()));
        assert_eq!(all.end(7, &writer).await, Err(failure::NOT_PERMITTED.into()));
        assert!(!client.0.load(Ordering::Relaxed));

        let admin = Rights::ADMIN;
        let mut ending = std::pin::pin!(all.end(7, &admin));
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut ending).await.is_err());
        assert!(client.0.load(Ordering::Relaxed));
        drop(registration);
        assert_eq!(ending.await, Ok(()));
        assert!(all.0.lock().is_empty());
    }
}
