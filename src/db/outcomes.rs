//! Tells a client that has lost the reply to a write whether the write was committed.
//!
//! If the connection breaks or the leader fails during a write, the client cannot know whether it may retry:
//! the retry might execute the write twice. So our clients give each request an id, which is stored in the
//! request's log entry, and every server remembers the ids of recent entries. After losing a reply, the
//! client sends the current leader an [`OutcomeRequest`] with three numbers: the id of the lost request, an
//! id that identifies the old connection, and a log index from before the lost request.
//! [`crate::wire::outcome`] describes the messages.
//!
//! Searching for the id is not enough, because the lost request may still be under way, and could commit just
//! after the search. "Not committed" must stay true forever. So the leader first rules out a later commit:
//!
//! 1. If the old connection is on this node, the leader closes it. The leader then waits until the connection
//!    is gone, and each of its transactions is committed or refused.
//! 2. The leader confirms with Raft that it is still the leader. This step matters if the lost request was
//!    sent to the leader of an earlier term, which may have been this same node. A connection cannot propose
//!    entries after its node has lost the leadership, so the old connection proposes nothing more. Any entry
//!    that it did propose is from an earlier term. Once the confirmation succeeds, each such entry has either
//!    been applied on this node or can never be committed.
//! 3. The leader searches for the request's id in all entries after the index that the client has sent.
//!
//! Only a limited number of ids is kept in memory. If they do not reach back to the client's index, this
//! module returns [`OutcomeResponse::Forgotten`], and the task that serves the client goes on to search the
//! log on disk.
//!
//! # Example
//!
//! A client's connection to leader S1 is identified by the id 5000, and the client has seen log index 90. Its
//! third request, an INSERT, has the id 5003. No reply arrives, so the client sends an `OutcomeRequest`
//! (request 5003, connection 5000, index 90) on a new connection. There are three possible cases:
//!
//! * S1 has replicated the INSERT as entry 93, and has then crashed. The new leader S2 applies entry 93
//!   before step 2 succeeds. It finds id 5003 and replies "committed", with the row id and the number of
//!   changes that are stored in the entry.
//! * S1 has crashed before entry 93 left it. S2 has committed an entry of its own term when step 2 succeeds,
//!   so S1's entry can never be committed. S2 finds no id 5003 and replies "not committed". The client
//!   retries.
//! * S1 is still the leader, and the INSERT is stuck in the network. Step 1 closes connection 5000, so the
//!   INSERT will never be executed. S1 replies "not committed".

use super::fairness::budget::{ClientWatch, WatchedClient};
use super::replication::commit_ids::name_digest;
use super::{RequestFailure, Resources};
use crate::vfs::DatabaseDefect;
use crate::wire::access::Access;
use crate::wire::failure;
use crate::wire::outcome::{OutcomeRequest, OutcomeResponse};
use crate::wire::rights::{Right, Rights};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Weak};
use tokio::sync::watch;

/// The connections on this node that can still commit a request with an id. The key is the connection's first
/// id, which identifies the connection.
#[derive(Default)]
pub struct TrackedConnections(Mutex<HashMap<u64, Tracked>>);

#[derive(Clone)]
struct Tracked {
    database: Bytes,
    access: Access,
    /// The client of the session. The reference is weak, so that this list does not keep the client's socket
    /// open.
    client: Weak<dyn WatchedClient>,
    /// Closes when the connection's [`TrackedRegistration`] is dropped.
    ended: watch::Receiver<()>,
}

/// Keeps a connection listed in [`TrackedConnections`]. The connection shares it with its undecided
/// proposals, so it is dropped only when the connection can no longer commit anything.
pub struct TrackedRegistration {
    first_id: u64,
    all: Arc<TrackedConnections>,
    _ended: watch::Sender<()>,
}

impl Drop for TrackedRegistration {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.first_id);
    }
}

impl TrackedConnections {
    /// Adds a connection to the list. Returns `None` if another connection has the same first id, or the
    /// client has no rights on `database`.
    pub(super) fn register(
        self: &Arc<TrackedConnections>,
        first_id: u64,
        database: &Bytes,
        rights: &Rights,
        client: &ClientWatch,
    ) -> Option<Arc<TrackedRegistration>> {
        let access = rights.on(database)?.in_sql();
        let mut all = self.0.lock();
        let Entry::Vacant(place) = all.entry(first_id) else { return None };
        let (sender, ended) = watch::channel(());
        place.insert(Tracked { database: database.clone(), access, client: Arc::downgrade(client), ended });
        Some(Arc::new(TrackedRegistration { first_id, all: self.clone(), _ended: sender }))
    }

    /// Closes the session with this first id, if there is one, and waits until it can no longer commit. Fails
    /// if the asking client has fewer `rights` than that session.
    async fn end(&self, first_id: u64, rights: &Rights) -> Result<(), RequestFailure> {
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
    /// Returns the outcome of the request that `ticket` names, for a client with these rights. After this
    /// call no entry with the request's id can be committed, even if the result is
    /// [`OutcomeResponse::Forgotten`].
    pub async fn outcome(
        &self,
        ticket: OutcomeRequest,
        rights: &Rights,
    ) -> Result<OutcomeResponse, RequestFailure> {
        let vfs = self.registry.vfs();
        if !vfs.has(DatabaseDefect::OutcomeIgnoresSession) {
            self.tracked.end(ticket.first_id, rights).await?;
        }
        if !vfs.has(DatabaseDefect::OutcomeUnconfirmed) {
            self.confirm_read().await?;
        }
        Ok(match self.search(ticket.id, ticket.index, rights)? {
            OutcomeResponse::Forgotten if vfs.has(DatabaseDefect::ShortHistoryDenies) => {
                OutcomeResponse::NotCommitted
            }
            outcome => outcome,
        })
    }

    /// Searches the ids in memory for an applied entry with this `id` after the index `after`. Fails if the
    /// entry belongs to a database to which the client may not write.
    pub fn search(&self, id: u64, after: u64, rights: &Rights) -> Result<OutcomeResponse, RequestFailure> {
        let (outcome, database) = self.registry.ids().search(id, after);
        if database.is_some_and(|digest| !self.may_write(rights, digest)) {
            return Err(failure::NOT_PERMITTED.into());
        }
        Ok(match outcome {
            // If this cluster has not reached the client's index, the index belongs to another history of the
            // log. Nothing is known about the request then.
            OutcomeResponse::NotCommitted if after > self.registry.vfs().index() => {
                OutcomeResponse::Forgotten
            }
            outcome => outcome,
        })
    }

    /// Whether a client with these rights may write to the database whose name has the hash `digest`.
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
