//! Read lease of a session, which its client gets with VERSION, WATCH or COMMIT.
//!
//! ```text
//! client   WATCH                           any request: returns the lease
//! node            VERSION with a lease     EMPTY: at a recall, or at half of the lease
//! ```
//!
//! Exactly one EMPTY follows each lease. If the next request comes first, EMPTY precedes its response. The
//! end of the connection returns nothing, because the client may not have noticed it. Nor does a LOCK that
//! takes up [an idle lock](PageLease::end_by).

use super::{Closed, Session};
use crate::db::{Failure, PageLease};
use crate::store::LeaseMark;
use crate::wire::failure;
use crate::wire::frame::Header;
use crate::wire::pages::{Current, Version, Wants};
use crate::wire::request::Request;
use crate::wire::response;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Time between two attempts to create the mark, which fail while the disk is full.
const MARK_RETRY: Duration = Duration::from_secs(10);

/// Permission of a node to grant read leases, which it has once its directory is marked.
pub struct LeasePermit {
    mark: LeaseMark,
    is_marked: AtomicBool,
    /// Time of the last attempt to create the mark. Locked during an attempt.
    tried_at: Mutex<Option<Instant>>,
}

impl LeasePermit {
    /// Creates the permit of a node that has not marked its directory yet.
    pub fn new(mark: LeaseMark) -> Arc<LeasePermit> {
        Arc::new(LeasePermit { mark, is_marked: AtomicBool::new(false), tried_at: Mutex::new(None) })
    }

    /// Whether leases may be granted. If not, creates the mark in the background, so that no client waits for
    /// the disk.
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
                tracing::warn!(%error, "page clients get no read leases, so their reads are slower")
            }
        }
    }
}

impl Session {
    /// Whether the client may get a lease. A session with a SQL connection gets none, because it may have a
    /// transaction whose timeout must be watched.
    pub(super) fn may_lease(&self) -> bool {
        self.databases.sql.is_none() && self.gateway.lease_permit.as_ref().is_some_and(LeasePermit::is_given)
    }

    /// Executes WATCH on the open database.
    pub(super) async fn watch(&mut self, held: Version, wants: Wants) -> Result<Current, Failure> {
        let pages = self.databases.pages.as_ref().ok_or(failure::NOT_LEADER)?;
        if !self.may_lease() {
            return pages.version(held).await;
        }
        let (current, lease) = pages.watch(held, wants).await?;
        self.lease = lease;
        Ok(current)
    }

    /// Ends a lease of which the client has not been told.
    pub(super) fn cancel_lease(&mut self) {
        self.lease.take().into_iter().for_each(PageLease::give_back);
    }

    /// Waits for the request that ends the lease of the session, and asks for it when it is time. The session
    /// does not poll its socket here: its thread may have further recalls to send.
    pub(super) async fn next_frame_under_lease(&mut self) -> Result<(Header, Bytes), Closed> {
        let Some(lease) = self.lease.take() else { return self.next_frame().await };
        self.note_waiting();
        tokio::select! {
            biased;
            frame = self.client.next_frame() => {
                let frame = frame?;
                match self.end_lease(lease, &frame) {
                    // One packet has EMPTY and the response.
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
            frame = self.next_frame() => return frame.inspect(|frame| _ = self.end_lease(lease, frame)),
            () = lease.over() => drop(lease),
        }
        self.next_frame().await
    }

    /// Ends a lease by the next request. Returns whether that is one of a page client.
    fn end_lease(&mut self, lease: PageLease, (header, body): &(Header, Bytes)) -> bool {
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
