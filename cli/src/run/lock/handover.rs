//! Gives the lock to a waiting instance if the holder's application cannot open its database.
//!
//! Suppose that the link file on machine B names a certificate that is missing there. B takes the lock at a
//! failover, and its web server answers every request with an error, but never exits. B would renew the lock
//! for ever, while the healthy machine A waits.
//!
//! So when [`LinkWatch::opening_failure`] has reported such a problem for [`GRACE`], B ends its application
//! and releases the lock. B does so only if another instance waits, because the application may still be of
//! some use.
//!
//! If A has the same problem, both instances would take turns every few seconds. The lock's database
//! therefore records the time of the last handover, and allows the next one only after [`INTERVAL_MIN`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use dqlite::{Database, Error, params};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::link_watch::LinkWatch;
use super::statements::{HANDOVER_SCHEMA, claim_handover};
use crate::output::print_warning;

/// Time for which the problem must last. The two files of a certificate may be in the middle of a renewal.
const GRACE: Duration = Duration::from_secs(5);
/// Shortest time between two handovers of one lock.
const INTERVAL_MIN: Duration = Duration::from_secs(60);
const PERIOD: Duration = Duration::from_secs(1);

/// Waits until the holder with `token` must hand over the lock that is stored in `lock`, and returns the
/// reason for the user. Must be called when the application starts.
pub async fn reason(links: &Arc<LinkWatch>, lock: Database, token: i64) -> String {
    let mut failing_since = None;
    let mut has_warned = false;
    loop {
        sleep(PERIOD).await;
        let links = links.clone();
        let Ok(Some(problem)) = spawn_blocking(move || links.opening_failure()).await else {
            failing_since = None;
            has_warned = false;
            continue;
        };
        if failing_since.get_or_insert_with(Instant::now).elapsed() < GRACE {
            continue;
        }
        if claim(&lock, token).await.unwrap_or(false) {
            return format!(
                "it cannot open its database, and another instance waits for the lock: {problem}"
            );
        }
        if !std::mem::replace(&mut has_warned, true) {
            print_warning(&format!(
                "the program cannot open its database: {problem}. The lock will pass to an instance that \
                 waits for it, but at most once in {INTERVAL_MIN:?}"
            ));
        }
    }
}

/// Records a handover, and returns true, if one is allowed now.
async fn claim(lock: &Database, token: i64) -> Result<bool, Error> {
    lock.execute(HANDOVER_SCHEMA, params![]).await?;
    let (sql, values) = claim_handover(token, INTERVAL_MIN);
    Ok(lock.execute(&sql, values).await?.rows_affected > 0)
}
