//! Grants a [read lease] to the client of one connection, and asks for the lease back when the database is
//! about to change.
//!
//! A *[page client]* runs its own SQLite on cached database pages. Normally it must ask the leader before
//! each transaction whether its cache is current. A *read lease* saves that round trip: it is the leader's
//! promise that the database will not change for a short time. A write must wait until all leases on its
//! database are returned or have expired.
//!
//! The client asks for a lease with the request WATCH. The response grants the lease, and contains the Raft
//! log index and the checksum of the database's current state. The responses to some other requests, such as
//! a commit, can include a lease too.
//!
//! When a write arrives, the node *recalls* the lease: it asks for the lease back by sending an unsolicited
//! response of the type EMPTY. It also does so when half of the lease's time has passed, so that the client
//! can renew the lease before it expires. The client returns the lease simply by sending its next request.
//!
//! ```text
//! client                              node
//! WATCH ────────────────────────────▶
//!       ◀──────────────────────────── current state, with a lease
//! (reads from its cache)              a write arrives, or half of the lease is over
//!       ◀──────────────────────────── EMPTY
//! any request ──────────────────────▶ the lease is returned
//! ```
//!
//! Exactly one EMPTY follows each lease, so the client always knows which message to expect. If the client's
//! next request arrives before any recall, the node sends the EMPTY before that request's response.
//!
//! Closing the connection does not return the lease, because the client may not have noticed the closing and
//! may still be reading its cache. A write then waits until the lease has expired.
//!
//! [page client]: ../../../../docs/internals/glossary.md#page-client
//! [read lease]: ../../../../docs/internals/glossary.md#read-lease

use super::{Closed, GatewaySession};
use crate::db::{PageLease, RequestFailure};
use crate::store::LeaseMark;
use crate::wire::failure;
use crate::wire::frame::FrameHeader;
use crate::wire::pages::{Version, VersionResponse, Wants};
use crate::wire::request::Request;
use crate::wire::response;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Interval between two attempts to create the marker file for read leases. The attempts fail while the disk
/// is full.
const MARK_RETRY: Duration = Duration::from_secs(10);

/// Says whether a node may grant read leases.
///
/// A node may grant them only once its data directory has a durable marker file, which makes the node wait
/// for outstanding leases after a crash.
pub struct LeasePermit {
    mark: LeaseMark,
    is_marked: AtomicBool,
    /// Time of the last attempt to create the marker file. The mutex is held during an attempt.
    tried_at: Mutex<Option<Instant>>,
}

impl LeasePermit {
    /// Creates the permit of a node that has not created the marker file yet.
    pub fn new(mark: LeaseMark) -> Arc<LeasePermit> {
        Arc::new(LeasePermit { mark, is_marked: AtomicBool::new(false), tried_at: Mutex::new(None) })
    }

    /// Whether leases may be granted. If not, starts to create the marker file in the background, so that no
    /// client waits for the disk.
    fn is_given(self: &Arc<LeasePermit>) -> bool {
        if self.is_marked.load(Ordering::Acquire) {
            return true;
        }
        let is_due = |tried_at: &Option<Instant>| tried_at.is_none_or(|at| at.elapsed() >= MARK_RETRY);
        if let Some(mut tried_at) = self.tried_at.try_lock().filter(|tried_at| is_due(tried_at)) {
            *tried_at = Some(Instant::now());
            let permit = self.clone();
            tokio::task::spawn_blocking(move || permit.set_mark());
        }
        false
    }

    fn set_mark(&self) {
        let _attempt = self.tried_at.lock();
        match self.mark.set() {
            Ok(()) => self.is_marked.store(true, Ordering::Release),
            Err(error) => {
                tracing::warn!(%error, "cannot record the use of read leases in the data directory, so \
                    SQLite programs get no read leases and their reads are slower")
            }
        }
    }
}

impl GatewaySession {
    /// Whether this client may get a read lease. A session with an SQL connection gets none, because it may
    /// have a transaction whose timeout must be watched, which the wait under a lease does not do.
    pub(super) fn may_lease(&self) -> bool {
        self.databases.sql.is_none() && self.gateway.lease_permit.as_ref().is_some_and(LeasePermit::is_given)
    }

    /// Executes WATCH on the open database: returns the current version, with a read lease if one can be
    /// granted. `held` is the version that the client has.
    pub(super) async fn watch(
        &mut self,
        held: Version,
        wants: Wants,
    ) -> Result<VersionResponse, RequestFailure> {
        let pages = self.databases.pages.as_ref().ok_or(failure::NOT_LEADER)?;
        if !self.may_lease() {
            return pages.version(held).await;
        }
        let (current, lease) = pages.watch(held, wants).await?;
        self.lease = lease;
        Ok(current)
    }

    /// Returns a lease that was granted for a response which the client will never get.
    pub(super) fn cancel_lease(&mut self) {
        if let Some(lease) = self.lease.take() {
            lease.give_back();
        }
    }

    /// Waits for the next request while the client holds a read lease, and sends the EMPTY that recalls the
    /// lease when that is due.
    ///
    /// The session does not busy-poll its socket here, because its thread may have to send the recalls of
    /// other sessions.
    pub(super) async fn next_frame_under_lease(&mut self) -> Result<(FrameHeader, Bytes), Closed> {
        let Some(lease) = self.lease.take() else { return self.next_frame().await };
        self.note_waiting();
        tokio::select! {
            biased;
            frame = self.client.next_frame() => {
                let frame = frame?;
                match self.end_lease(lease, &frame) {
                    // A page request is answered quickly, so EMPTY can share a packet with the response.
                    true => response::empty(&mut self.out),
                    false => self.send_recall().await?,
                }
                return Ok(frame);
            }
            () = lease.due() => {}
            () = self.databases.leadership_ended() => self.databases.close(),
        }
        self.send_recall().await?;
        tokio::select! {
            biased;
            frame = self.next_frame() => {
                let frame = frame?;
                self.end_lease(lease, &frame);
                return Ok(frame);
            }
            () = lease.over() => drop(lease),
        }
        self.next_frame().await
    }

    /// Ends `lease` because the client's next request has arrived. Returns whether that request is a page
    /// request.
    ///
    /// There is one exception. A lease can include the database's write lock, which the client then keeps
    /// between its transactions. If the next request is LOCK, such a lease continues; see
    /// [`PageLease::end_by`].
    fn end_lease(&mut self, lease: PageLease, (header, body): &(FrameHeader, Bytes)) -> bool {
        let Ok(Request::Pages(request)) = Request::decode(*header, body.clone()) else {
            lease.give_back();
            return false;
        };
        lease.end_by(&request.operation, self.databases.pages.as_mut());
        true
    }

    async fn send_recall(&mut self) -> Result<(), Closed> {
        response::empty(&mut self.out);
        if self.client.try_send(&mut self.out) { Ok(()) } else { self.send().await }
    }
}
