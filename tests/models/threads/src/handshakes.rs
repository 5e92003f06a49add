//! The threads of each handshake. They call the real code in the order of its callers in the library.

use crate::Reordering;
use crate::lane::{Lane, LaneGuard, LaneRequest};
use crate::leadership::Leadership;
use crate::read_leases::{LeaseGuarantee, PendingGuarantee, ReadLease};
use crate::stubs::Resources;
use crate::wrappers::Instant;
use loom::future::block_on;
use loom::sync::atomic::{AtomicBool, Ordering};
use loom::thread;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

pub struct Handshake {
    pub name: &'static str,
    pub run: fn(),
    /// Number of times in one execution that a thread may be interrupted, if all orders would take too long.
    pub preemptions_max: Option<usize>,
    /// Reordering that must fail it, and a part of the message with which it does.
    pub planted: (Reordering, &'static str),
}

const UNSEEN_HOLDER: &str = "the writer has not seen the holder";
const LEASE_OF_ENDED_LEADERSHIP: &str = "a lease has outlived the leadership";
const STALE_READ: &str = "a read under the lease misses an applied entry";
const DEADLOCK: &str = "deadlock";

pub const HANDSHAKES: [Handshake; 6] = [
    Handshake {
        name: "grant-and-writer",
        run: a_grant_sees_the_writer_or_the_writer_sees_the_holder,
        preemptions_max: None,
        planted: (Reordering::HolderCountedLate, UNSEEN_HOLDER),
    },
    Handshake {
        name: "grant-and-lost-leadership",
        run: a_pipeline_that_was_dropped_allows_no_read_lease,
        preemptions_max: None,
        planted: (Reordering::PeriodReadEarly, LEASE_OF_ENDED_LEADERSHIP),
    },
    Handshake {
        name: "lease-begins",
        run: whoever_sees_the_lease_sees_what_was_applied,
        preemptions_max: None,
        planted: (Reordering::LeaseStoredRelaxed, STALE_READ),
    },
    Handshake {
        name: "lease-ends",
        run: whoever_sees_the_next_period_sees_no_lease,
        preemptions_max: None,
        planted: (Reordering::LeaseEndedLate, LEASE_OF_ENDED_LEADERSHIP),
    },
    Handshake {
        name: "kept-lane",
        run: the_holder_of_an_idle_lock_learns_of_a_writer,
        preemptions_max: None,
        planted: (Reordering::ListensAfterCheck, DEADLOCK),
    },
    Handshake {
        name: "abandoned-lane",
        run: the_lane_passes_a_session_that_gives_up,
        preemptions_max: Some(5),
        planted: (Reordering::LeavesQueueLate, DEADLOCK),
    },
];

/// Polls a future once, and drops it.
fn is_ready(future: impl Future) -> bool {
    pin!(future).poll(&mut Context::from_waker(Waker::noop())).is_ready()
}

/// Returns a leader, and the promise of its Raft thread with which a session grants a read lease.
fn promised_leader() -> (Arc<Resources>, LeaseGuarantee) {
    let resources = Arc::new(Resources::default());
    resources.leadership.begin();
    let promised = PendingGuarantee::try_ask(&resources)
        .and_then(PendingGuarantee::if_given)
        .expect("it is answered at once");
    (resources, promised)
}

fn a_grant_sees_the_writer_or_the_writer_sees_the_holder() {
    let (resources, promised) = promised_leader();
    let database = resources.registry.0.clone();
    let session = thread::spawn(move || {
        let database = &resources.registry.0;
        ReadLease::grant(&resources, database, promised).map(|lease| (lease, database.vfs.committed()))
    });
    // The VFS closes the transaction, and `note_proposed` recalls. The Raft thread then asks `must_hold`.
    database.vfs.change(|transactions| transactions.in_pipeline += 1);
    database.leases.recall();
    let is_held = database.is_leased(true);
    if !is_held {
        database.vfs.change(|transactions| {
            transactions.in_pipeline -= 1;
            transactions.committed += 1;
        });
    }
    if let Some((lease, seen)) = session.join().expect("no thread panics") {
        assert!(seen == 1 || (is_held && is_ready(lease.due())), "{UNSEEN_HOLDER}");
        lease.give_back();
    }
    assert!(!database.is_leased(false), "a holder is counted that has no lease");
}

/// The next leader may commit the transaction, so the committed view may be old.
fn a_pipeline_that_was_dropped_allows_no_read_lease() {
    let (resources, promised) = promised_leader();
    resources.registry.0.vfs.change(|transactions| transactions.in_pipeline += 1);
    let shared = resources.clone();
    // As `end_leading` does it.
    let raft_thread = thread::spawn(move || {
        shared.leadership.end();
        shared.registry.0.vfs.change(|transactions| transactions.in_pipeline = 0);
    });
    let lease = ReadLease::grant(&resources, &resources.registry.0, promised);
    assert!(lease.map(ReadLease::give_back).is_none(), "{LEASE_OF_ENDED_LEADERSHIP}");
    raft_thread.join().expect("no thread panics");
}

fn whoever_sees_the_lease_sees_what_was_applied() {
    let leadership = Arc::new(Leadership::default());
    // It orders nothing by itself, so only the lease can make it visible.
    let is_applied = Arc::new(AtomicBool::new(false));
    let shared = (leadership.clone(), is_applied.clone());
    let session = thread::spawn(move || {
        let (leadership, is_applied) = shared;
        assert!(!leadership.has_lease() || is_applied.load(Ordering::Relaxed), "{STALE_READ}");
        assert!(!leadership.is_ready() || is_applied.load(Ordering::Relaxed), "a writer misses an entry");
    });
    leadership.begin();
    is_applied.store(true, Ordering::Relaxed);
    leadership.publish(true, u64::MAX);
    session.join().expect("no thread panics");
}

/// A connection of the next period is not closed by the end of this one.
fn whoever_sees_the_next_period_sees_no_lease() {
    let leadership = Arc::new(Leadership::default());
    leadership.begin();
    leadership.publish(true, u64::MAX);
    let shared = leadership.clone();
    let raft_thread = thread::spawn(move || shared.end());
    if leadership.current_period() > 0 {
        assert!(!leadership.has_lease() && !leadership.is_ready(), "{LEASE_OF_ENDED_LEADERSHIP}");
    }
    raft_thread.join().expect("no thread panics");
}

async fn acquire(lane: &Arc<Lane>) -> LaneGuard {
    lane.acquire(Duration::ZERO, LaneRequest::First).await.expect("no time passes")
}

fn the_holder_of_an_idle_lock_learns_of_a_writer() {
    let lane = Arc::new(Lane::default());
    let kept = lane.try_keep(Instant::now() + Duration::from_secs(1)).expect("the lane is free");
    let shared = lane.clone();
    let writer = thread::spawn(move || drop(block_on(acquire(&shared))));
    block_on(lane.wanted());
    drop(kept);
    writer.join().expect("no thread panics");
}

/// The lane may be given to a session at the moment at which its request is cancelled.
fn the_lane_passes_a_session_that_gives_up() {
    let lane = Arc::new(Lane::default());
    let holder = lane.try_acquire().expect("the lane is free");
    let is_held = Arc::new(AtomicBool::new(true));
    let shared = lane.clone();
    let leaving = thread::spawn(move || _ = is_ready(acquire(&shared)));
    let shared = (lane.clone(), is_held.clone());
    let waiting = thread::spawn(move || {
        let (lane, is_held) = shared;
        let _guard = block_on(acquire(&lane));
        assert!(!is_held.load(Ordering::Relaxed), "two sessions hold the lane");
    });
    is_held.store(false, Ordering::Relaxed);
    drop(holder);
    leaving.join().expect("no thread panics");
    waiting.join().expect("no thread panics");
    // A lane that has stayed with the session that left would never be given.
    drop(block_on(acquire(&lane)));
}
