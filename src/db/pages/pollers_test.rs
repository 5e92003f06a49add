use super::*;
use crate::db::DatabaseRegistry;
use crate::vfs::Vfs;
use std::sync::atomic::{AtomicU32, Ordering};

const MS: Duration = Duration::from_millis(1);
/// Time for which each writer holds the lane.
const HELD: Duration = Duration::from_millis(20);
const WRITERS: u32 = 4;

/// Database whose lane always has a queue.
struct Crowded {
    database: Arc<ReplicatedDatabase>,
    /// Number of transactions of the writers in the queue.
    written: Arc<AtomicU32>,
}

impl Crowded {
    async fn new() -> Crowded {
        let registry = DatabaseRegistry::new(Arc::new(Vfs::register(u32::MAX).unwrap()));
        let crowded = Crowded { database: registry.open(&"db".into()).unwrap(), written: Arc::default() };
        for _ in 0..WRITERS {
            let lane = crowded.database.lane.clone();
            let written = crowded.written.clone();
            tokio::spawn(async move {
                loop {
                    let _held = lane.acquire(PLACE_TIMEOUT, LaneRequest::First).await.unwrap();
                    sleep(HELD).await;
                    written.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        sleep(MS).await;
        crowded
    }

    /// Polls on these connections in turn. Returns whether one of at most `attempts` has got the lane.
    async fn poll(&self, connections: &[LockPoller], gap: Duration, attempts: usize) -> bool {
        for poller in connections.iter().cycle().take(attempts) {
            if poller.take_reserved().or_else(|| self.database.lane.try_acquire()).is_some() {
                return true;
            }
            poller.note_refusal();
            sleep(gap).await;
        }
        false
    }

    fn connections(&self, count: usize) -> Vec<LockPoller> {
        (0..count).map(|_| LockPoller::new(&self.database)).collect()
    }

    /// Returns the time since `begin` in which the writers in the queue have not had the lane.
    fn lost_since(&self, begin: Instant) -> Duration {
        begin.elapsed().saturating_sub(HELD * (self.written.load(Ordering::Relaxed) + 1))
    }
}

#[tokio::test(start_paused = true)]
async fn a_poller_gets_the_lane_after_one_round_of_the_queue_on_any_of_its_connections() {
    for (gap, connections) in [(MS, 1), (MS, 3), (30 * MS, 2), (200 * MS, 1)] {
        let crowded = Crowded::new().await;
        let round = (HELD * WRITERS).div_duration_f32(gap) as usize;
        let attempts = STARVING_REFUSALS as usize * connections + round + 2;
        assert!(crowded.poll(&crowded.connections(connections), gap, attempts).await, "{gap:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_newcomer_does_not_take_the_turn_of_a_slower_poller() {
    let crowded = Crowded::new().await;
    let slow = crowded.connections(1);
    assert!(!crowded.poll(&slow, 100 * MS, STARVING_REFUSALS as usize).await);
    assert!(!crowded.poll(&crowded.connections(1), MS, 50).await);
    assert!(crowded.poll(&slow, MS, 1).await);
}

#[tokio::test(start_paused = true)]
async fn a_poller_that_gives_up_delays_others_once_and_one_that_disconnects_not_at_all() {
    for (disconnects, most) in [(false, 2 * MS + RESERVATION_SLACK), (true, Duration::ZERO)] {
        let begin = Instant::now();
        let crowded = Crowded::new().await;
        let mut connections = crowded.connections(1);
        assert!(!crowded.poll(&connections, MS, 10).await);
        if disconnects {
            connections.clear();
        }
        sleep(Duration::from_secs(5)).await;
        assert!(crowded.lost_since(begin) <= most, "{:?}", crowded.lost_since(begin));
        assert!(!crowded.database.pollers.state.lock().has_place);
    }
}

#[tokio::test(start_paused = true)]
async fn a_poller_that_never_takes_its_turn_costs_at_most_a_fifth_of_the_time() {
    let begin = Instant::now();
    let crowded = Crowded::new().await;
    let outdated = LockPoller::new(&crowded.database);
    for _ in 0..300 {
        outdated.note_refusal();
        sleep(200 * MS).await;
    }
    let lost = crowded.lost_since(begin);
    assert!(POLL_GAP_MAX < lost && lost <= begin.elapsed() / 5, "{lost:?}");
}

#[tokio::test(start_paused = true)]
async fn a_reservation_that_nobody_takes_refuses_no_other_writer() {
    let registry = DatabaseRegistry::new(Arc::new(Vfs::register(u32::MAX).unwrap()));
    let database = registry.open(&"db".into()).unwrap();
    let writer = database.lane.try_acquire();
    let gone = LockPoller::new(&database);
    for _ in 0..STARVING_REFUSALS {
        assert!(take_unless_written(&database, Some(&gone)).await.is_none());
        gone.note_refusal();
        sleep(MS).await;
    }
    drop(writer);
    assert!(database.lane.try_acquire().is_none());
    assert!(take_unless_written(&database, None).await.is_some());
}
