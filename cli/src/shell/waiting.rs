//! Notice that a statement of the shell waits for the transaction of another client.

use std::convert::Infallible;
use std::time::Duration;

use dqlite::Client;

use super::screen::warn;
use crate::cluster::arguments::ClusterArguments;
use crate::cluster::blockers::{Blocker, blockers_of};

/// Pause before each question whether the database has a blocker.
const BLOCKER_CHECK_PERIOD: Duration = Duration::from_secs(1);

/// Runs beside some work on a database, and says once who blocks it. Work that only reads is never blocked;
/// `writes` is not called for work that ends soon.
pub async fn tell_blocker(
    cluster: &ClusterArguments,
    client: &Client,
    database: &str,
    writes: impl Fn() -> bool,
) -> Infallible {
    tokio::time::sleep(BLOCKER_CHECK_PERIOD).await;
    if writes() {
        let client = cluster.hasty(client);
        loop {
            if let Some(blocker) = other_blocker(&client, database).await {
                warn(&format!("Waiting for the write lock. {}", blocker.problem(cluster)));
                break;
            }
            tokio::time::sleep(BLOCKER_CHECK_PERIOD).await;
        }
    }
    std::future::pending().await
}

/// Returns the blocker of a database, unless it is the work of this shell. The work reports failures itself.
async fn other_blocker(client: &Client, database: &str) -> Option<Blocker> {
    let leader = client.leader().await.ok()?;
    let blockers = blockers_of(client, &leader.address).await.ok()?;
    blockers.into_iter().find(|blocker| blocker.database == database && !blocker.is_this_process())
}
