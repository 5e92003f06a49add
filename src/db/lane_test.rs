use super::*;
use crate::db::{ClientState, WatchedClient};
use tokio::task::JoinHandle;

const FOREVER: Duration = Duration::from_secs(3600);

fn silent() -> ClientWatch {
    Arc::new(|| ClientState::Waiting)
}

fn waiter(lane: &Arc<Lane>, timeout: Duration) -> JoinHandle<Result<LaneGuard, Busy>> {
    let lane = lane.clone();
    tokio::spawn(async move { lane.acquire(timeout, LaneRequest::First).await })
}

async fn settle() {
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_lane_passes_in_order_of_arrival() {
    let lane = Arc::new(Lane::default());
    let first = lane.acquire(FOREVER, LaneRequest::First).await.unwrap();
    let mut waiting = Vec::new();
    for _ in 0..3 {
        waiting.push(waiter(&lane, FOREVER));
        settle().await;
    }
    drop(first);
    for next in waiting {
        drop(next.await.unwrap().unwrap());
    }
    assert!(lane.acquire(Duration::ZERO, LaneRequest::First).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_kept_lane_that_is_taken_away_late_refuses_nobody() {
    let lane = Arc::new(Lane::default());
    let kept = lane.try_keep(Instant::now() + Duration::from_millis(150)).unwrap();
    tokio::time::advance(Duration::from_secs(1)).await;
    let other = lane.clone();
    let no_wait = LaneRequest::Within(Duration::ZERO);
    let waiting = tokio::spawn(async move { other.acquire(Duration::ZERO, no_wait).await });
    settle().await;
    drop(kept);
    assert!(waiting.await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_new_request_waits_for_one_that_continues_and_not_for_all() {
    let lane = Arc::new(Lane::default());
    let holder = lane.acquire(FOREVER, LaneRequest::First).await.unwrap();
    let order = Arc::new(Mutex::new(Vec::new()));
    let mut waiting = Vec::new();
    for (name, claim) in [
        ("a", LaneRequest::Continued),
        ("b", LaneRequest::Continued),
        ("c", LaneRequest::Continued),
        ("new", LaneRequest::First),
        ("given up", LaneRequest::Continued),
        ("newer", LaneRequest::First),
    ] {
        let lane = lane.clone();
        let order = order.clone();
        waiting.push(tokio::spawn(async move {
            let _guard = lane.acquire(FOREVER, claim).await.unwrap();
            order.lock().push(name);
        }));
        settle().await;
    }
    waiting.remove(4).abort();
    settle().await;
    assert_eq!(lane.waiting(), 5);
    drop(holder);
    for next in waiting {
        next.await.unwrap();
    }
    assert_eq!(*order.lock(), ["a", "new", "newer", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn a_running_statement_is_waited_out_even_without_a_timeout() {
    let lane = Arc::new(Lane::default());
    let holder = lane.acquire(Duration::ZERO, LaneRequest::First).await.unwrap();
    let waiting = waiter(&lane, Duration::ZERO);
    settle().await;
    assert!(!waiting.is_finished());
    drop(holder);
    assert!(waiting.await.unwrap().is_ok());
}

const STALL: Duration = Duration::from_millis(STALL_MS);

async fn refusal(lane: &Arc<Lane>) -> Option<Busy> {
    lane.acquire(Duration::ZERO, LaneRequest::First).await.err()
}

#[tokio::test(start_paused = true)]
async fn a_statement_that_does_not_end_turns_away_those_whose_timeout_has_passed() {
    let lane = Arc::new(Lane::default());
    let _holder = lane.acquire(Duration::ZERO, LaneRequest::First).await.unwrap();
    let begin = Instant::now();
    let patient = waiter(&lane, 3 * STALL);
    assert_eq!(refusal(&lane).await, Some(Busy::Statement));
    assert_eq!(begin.elapsed(), Duration::from_secs(15));
    assert!(matches!(patient.await.unwrap(), Err(Busy::Statement)));
    assert_eq!(begin.elapsed(), 3 * STALL);
}

#[tokio::test(start_paused = true)]
async fn a_holder_learns_that_its_rows_have_made_a_writer_fail_and_its_end_prolongs_no_wait() {
    let lane = Arc::new(Lane::default());
    let holder = lane.acquire(Duration::ZERO, LaneRequest::First).await.unwrap();
    holder.wait_for_reader();
    assert!(tokio::time::timeout(FOREVER, lane.refused_for_rows()).await.is_err(), "nobody waits");
    let begin = Instant::now();
    let first = waiter(&lane, Duration::ZERO);
    tokio::time::sleep(STALL / 2).await;
    let second = waiter(&lane, Duration::ZERO);
    let third = waiter(&lane, Duration::ZERO);
    lane.refused_for_rows().await;
    assert!(matches!(first.await.unwrap(), Err(Busy::Rows)));
    drop(holder);
    let _holder = second.await.unwrap().unwrap();
    assert!(matches!(third.await.unwrap(), Err(Busy::Statement)));
    assert_eq!(begin.elapsed(), STALL / 2 + STALL);
    assert!(tokio::time::timeout(FOREVER, lane.refused_for_rows()).await.is_err(), "another holder");
}

#[tokio::test(start_paused = true)]
async fn the_max_wait_of_a_client_ends_every_wait() {
    let lane = Arc::new(Lane::default());
    let max_wait = Duration::from_secs(2);
    let holder = lane.acquire(FOREVER, LaneRequest::Within(max_wait)).await.unwrap();
    let begin = Instant::now();
    assert_eq!(holder.wait_for_commit(FOREVER, tokio::time::sleep(STALL)).await, Err(Busy::Backlog));
    holder.resume();
    holder.wait_for_reader();
    assert_eq!(lane.acquire(FOREVER, LaneRequest::Within(max_wait)).await.err(), Some(Busy::Rows));
    assert_eq!(begin.elapsed(), 2 * max_wait);
    assert!(tokio::time::timeout(FOREVER, lane.refused_for_rows()).await.is_err(), "the reader goes on");
}

/// Runs sessions that request the lane at the same time. Each holds it for `statement_ms`.
async fn crowd(lane: &Arc<Lane>, sessions: u64, statement_ms: u64) -> Vec<JoinHandle<Result<(), Busy>>> {
    let session = |_| {
        let lane = lane.clone();
        tokio::spawn(async move {
            let _guard = lane.acquire(Duration::ZERO, LaneRequest::First).await?;
            tokio::time::sleep(Duration::from_millis(statement_ms)).await;
            Ok(())
        })
    };
    let sessions = (0..sessions).map(session).collect();
    settle().await;
    sessions
}

#[tokio::test(start_paused = true)]
async fn any_number_of_statements_is_waited_for_while_the_lane_moves() {
    let lane = Arc::new(Lane::default());
    for session in crowd(&lane, 100, STALL_MS - 1).await {
        session.await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_is_waited_for_as_long_as_commits_go_on() {
    let lane = Arc::new(Lane::default());
    let holder = lane.acquire(Duration::ZERO, LaneRequest::First).await.unwrap();
    let next = waiter(&lane, Duration::ZERO);
    for _ in 0..10 {
        holder.wait_for_commit(Duration::ZERO, tokio::time::sleep(STALL * 2 / 3)).await.unwrap();
    }
    drop(holder);
    assert!(next.await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn all_that_wait_for_a_backlog_without_commits_fail_together() {
    let lane = Arc::new(Lane::default());
    let begin = Instant::now();
    let session = |_| {
        let lane = lane.clone();
        tokio::spawn(async move {
            let holder = lane.acquire(Duration::ZERO, LaneRequest::First).await?;
            holder.wait_for_commit(Duration::ZERO, std::future::pending::<()>()).await
        })
    };
    for session in (0..10).map(session).collect::<Vec<_>>() {
        assert_eq!(session.await.unwrap(), Err(Busy::Backlog));
    }
    assert_eq!(begin.elapsed(), STALL);
}

#[tokio::test(start_paused = true)]
async fn only_a_request_that_continues_waits_for_every_backlog() {
    for (claim, outcome) in [(LaneRequest::First, Err(Busy::Backlog)), (LaneRequest::Continued, Ok(()))] {
        let holder = Arc::new(Lane::default()).acquire(Duration::ZERO, claim).await.unwrap();
        assert_eq!(holder.wait_for_commit(Duration::ZERO, tokio::time::sleep(4 * STALL)).await, outcome);
    }
}

/// Client whose next request has arrived, but is not read.
struct Asking;

impl WatchedClient for Asking {
    fn client_state(&self) -> ClientState {
        ClientState::Waiting
    }

    fn has_input(&self) -> bool {
        true
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_a_busy_machine_has_not_read_ends_a_pause() {
    let lane = Arc::new(Lane::default());
    let holder = lane.acquire(Duration::ZERO, LaneRequest::First).await.unwrap();
    holder.keep_for_transaction(Arc::new(Asking));
    tokio::time::sleep(Duration::from_millis(10 * TRANSACTION_PAUSE_MS)).await;
    let patient = waiter(&lane, Duration::ZERO);
    tokio::time::sleep(Duration::from_millis(UNREAD_REQUEST_MS / 2)).await;
    drop(holder);
    let holder = patient.await.unwrap().unwrap();
    holder.keep_for_transaction(Arc::new(Asking));
    let begin = Instant::now();
    assert!(lane.acquire(Duration::ZERO, LaneRequest::First).await.is_err());
    assert_eq!(begin.elapsed().as_millis(), UNREAD_REQUEST_MS.into());
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_pauses_turns_away_those_whose_timeout_has_passed() {
    let lane = Arc::new(Lane::default());
    let holder = lane.acquire(Duration::ZERO, LaneRequest::First).await.unwrap();
    let impatient = waiter(&lane, Duration::ZERO);
    let patient = waiter(&lane, Duration::from_millis(500));
    settle().await;
    let begin = Instant::now();
    holder.keep_for_transaction(silent());
    assert!(matches!(impatient.await.unwrap(), Err(Busy::Transaction)));
    assert_eq!(begin.elapsed().as_millis(), TRANSACTION_PAUSE_MS.into());
    assert!(lane.acquire(Duration::ZERO, LaneRequest::First).await.is_err());
    assert_eq!(begin.elapsed().as_millis(), TRANSACTION_PAUSE_MS.into(), "refused at once");
    assert!(matches!(patient.await.unwrap(), Err(Busy::Transaction)));
    assert_eq!(begin.elapsed().as_millis(), 500);
    assert_eq!(lane.waiting(), 0);
}

/// A silent client with this round trip.
struct Distant(Duration);

impl WatchedClient for Distant {
    fn client_state(&self) -> ClientState {
        ClientState::Waiting
    }

    fn has_input(&self) -> bool {
        false
    }

    fn round_trip(&self) -> Duration {
        self.0
    }
}

#[tokio::test(start_paused = true)]
async fn the_round_trips_of_a_distant_holder_are_no_pause() {
    for (round_trip_ms, counted_ms) in [(30, 30), (3_600_000, ROUND_TRIP_MAX_MS)] {
        let lane = Arc::new(Lane::default());
        let holder = lane.acquire(Duration::ZERO, LaneRequest::First).await.unwrap();
        holder.keep_for_transaction(Arc::new(Distant(Duration::from_millis(round_trip_ms))));
        let begin = Instant::now();
        assert_eq!(lane.acquire(Duration::ZERO, LaneRequest::First).await.err(), Some(Busy::Transaction));
        assert_eq!(begin.elapsed(), Duration::from_millis(TRANSACTION_PAUSE_MS + 2 * counted_ms));
    }
}

/// Executes requests of one millisecond, with pauses slightly shorter than [`TRANSACTION_PAUSE_MS`].
async fn go_on(holder: &LaneGuard, requests: u64) {
    for _ in 0..requests {
        holder.resume();
        tokio::time::sleep(Duration::from_millis(1)).await;
        holder.keep_for_transaction(silent());
        tokio::time::sleep(Duration::from_millis(TRANSACTION_PAUSE_MS - 1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_moves_is_waited_for_even_without_a_timeout() {
    let lane = Arc::new(Lane::default());
    let holder = lane.acquire(Duration::ZERO, LaneRequest::First).await.unwrap();
    let early = waiter(&lane, Duration::ZERO);
    settle().await;
    holder.keep_for_transaction(silent());
    go_on(&holder, 5).await;
    let late = waiter(&lane, Duration::ZERO);
    go_on(&holder, 5).await;
    assert!(!early.is_finished() && !late.is_finished());
    drop(holder);
    drop(early.await.unwrap().unwrap());
    drop(late.await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn nobody_waits_beyond_timeout_and_stall_for_a_transaction_that_goes_on_and_on() {
    let lane = Arc::new(Lane::default());
    let holder = lane.acquire(Duration::ZERO, LaneRequest::First).await.unwrap();
    holder.keep_for_transaction(silent());
    let begin = Instant::now();
    let impatient = waiter(&lane, Duration::ZERO);
    let patient = waiter(&lane, 3 * STALL);
    settle().await;
    go_on(&holder, STALL_MS / TRANSACTION_PAUSE_MS - 1).await;
    assert!(!impatient.is_finished());
    go_on(&holder, 2).await;
    assert!(matches!(impatient.await.unwrap(), Err(Busy::LongTransaction)));
    holder.resume();
    assert_eq!(refusal(&lane).await, Some(Busy::Statement), "it has met a single long statement");
    assert!(matches!(patient.await.unwrap(), Err(Busy::LongTransaction)));
    assert_eq!(begin.elapsed(), 3 * STALL);
}

#[tokio::test(start_paused = true)]
async fn who_came_during_a_statement_of_a_transaction_is_refused_once_its_client_pauses() {
    let lane = Arc::new(Lane::default());
    let holder = lane.acquire(Duration::ZERO, LaneRequest::First).await.unwrap();
    holder.keep_for_transaction(silent());
    holder.resume();
    let impatient = waiter(&lane, Duration::ZERO);
    settle().await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    let begin = Instant::now();
    holder.keep_for_transaction(silent());
    assert!(matches!(impatient.await.unwrap(), Err(Busy::Transaction)));
    assert_eq!(begin.elapsed().as_millis(), TRANSACTION_PAUSE_MS.into());
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_ends_in_time_lets_the_waiter_in() {
    let lane = Arc::new(Lane::default());
    let holder = lane.acquire(Duration::ZERO, LaneRequest::First).await.unwrap();
    holder.keep_for_transaction(silent());
    let patient = waiter(&lane, Duration::from_millis(500));
    settle().await;
    tokio::time::advance(Duration::from_millis(499)).await;
    drop(holder);
    assert!(patient.await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_goes_away_never_keeps_the_lane() {
    let lane = Arc::new(Lane::default());
    let holder = lane.acquire(Duration::ZERO, LaneRequest::First).await.unwrap();
    let queued = waiter(&lane, FOREVER);
    let granted = waiter(&lane, FOREVER);
    settle().await;
    queued.abort();
    let _ = queued.await;
    assert_eq!(lane.waiting(), 1);
    drop(holder);
    // The session has got the lane, but its task ends before it runs again.
    granted.abort();
    let _ = granted.await;
    assert!(lane.acquire(Duration::ZERO, LaneRequest::First).await.is_ok());
}
