//! Handles KEEP, the request with which a client asks a node to retain old versions of a database for its
//! long transactions.
//!
//! A *[page client]* runs its own SQLite, and fetches database pages from the cluster as it needs them. Each
//! of its transactions reads one fixed *[version]* of the database, that is, the database's state after one
//! particular Raft log entry. If other clients keep writing, a node eventually discards the pages of that
//! version, and a slow transaction would fail. So the client lists the versions that it still reads in a KEEP
//! request, and the node retains them until the next KEEP on that connection replaces the list.
//!
//! The client can send KEEP to followers too, and a node keeps the listed versions when the leader changes.
//! So a slow transaction can continue on the next leader.
//!
//! [page client]: ../../../../docs/internals/glossary.md#page-client
//! [version]: ../../../../docs/internals/glossary.md#version

use super::GatewaySession;
use crate::db::{LockReservation, RequestFailure};
use crate::wire::keep::Keep;
use crate::wire::rights::Right;
use crate::wire::{failure, response};

impl GatewaySession {
    /// Executes KEEP: replaces the versions and the lock reservation of this session's previous KEEP.
    ///
    /// With the flag `reserves_lock`, KEEP also reserves the database's write lock. A client loses that lock
    /// when its connection breaks or the leader changes. The reservation keeps other writers out for a short
    /// time, so that the client can take the lock again first. See [`LockReservation`].
    pub(super) fn keep_versions(&mut self, request: &Keep) -> Result<(), RequestFailure> {
        if self.is_brief {
            return Err(failure::TOO_MANY_CLIENTS.into());
        }
        let versions = request.versions.iter().map(|version| (version.index, version.digest)).collect();
        // Nothing needs to be retained for a database that does not exist, because its single page is always
        // known.
        let database = self.gateway.resources.registry.get(&request.name);
        let kept = database.as_ref().map(|database| database.vfs.keep_versions(versions));
        if let Some(earlier) = std::mem::replace(&mut self.databases.kept, kept) {
            earlier.release();
        }
        let may_write = self.client.grant.rights.on(&request.name) >= Some(Right::WritePages);
        let is_leading = self.gateway.resources.leadership.is_leading();
        let claimed = database.filter(|_| request.reserves_lock && may_write);
        let claim = claimed.map(|database| LockReservation::new(database, request.token.clone(), is_leading));
        if let Some(earlier) = std::mem::replace(&mut self.databases.lock_reservation, claim) {
            earlier.withdraw();
        }
        response::empty(&mut self.out);
        Ok(())
    }
}
