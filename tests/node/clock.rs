//! Time limits of the Rust client that end at a point of the scenario, however slow the machine is.

use crate::support::*;
use tokio::task::spawn_blocking;
use tokio::time;

/// Runs a call of the client on a clock that stands still. When `is_due` holds, the clock jumps over the time
/// limit of the call. Whatever the client does after its limit is therefore never too late.
pub async fn expire<T>(
    limit: Duration,
    call: impl Future<Output = T>,
    is_due: impl FnMut() -> bool + Send + 'static,
) -> T {
    time::pause();
    // Tokio advances a paused clock whenever it is idle, unless a blocking task runs.
    let (_running, ended) = std::sync::mpsc::channel::<()>();
    spawn_blocking(move || ended.recv_timeout(max_wait()));
    let jump = async {
        spawn_blocking(|| wait_until("the end of the time limit is due", is_due)).await.unwrap();
        // Timers are rounded up to milliseconds.
        time::advance(limit + Duration::from_millis(2)).await;
    };
    let (result, ()) = tokio::join!(call, jump);
    time::resume();
    result
}

/// Returns a condition: the node has had a statement that begins with these words for this long.
pub fn has_run(node: &TestNode, words: &str, time: Duration) -> impl FnMut() -> bool + Send + use<> {
    let mut observer = node.open("observer");
    let condition = format!("sql LIKE '{words}%' AND running_ms >= {}", time.as_millis());
    move || observer.integer(&format!("SELECT count(*) FROM dqlite_statements WHERE {condition}")) > 0
}
