//! Tells the user of the SQL shell when a statement is waiting for another client's transaction.
//!
//! A database has only one writer at a time. If another client keeps a write transaction open, a write in the
//! shell has to wait, and the shell would seem to hang for no reason. So once a write has run for a second,
//! this module polls the leader for a transaction that blocks the database. If there is one, it prints a
//! single message that describes that transaction.

use std::convert::Infallible;
use std::time::Duration;

use dqlite::Client;

use super::screen::warn;
use crate::cluster::arguments::ClusterArguments;
use crate::cluster::blockers::{BlockingTransaction, blockers_of};

/// The delay before the first check for a blocking transaction, and between later checks.
const BLOCKER_CHECK_PERIOD: Duration = Duration::from_secs(1);

/// Prints one message if another client's transaction blocks `database`. This future never completes: run it
/// in a `select!` next to the statement, and drop it when the statement ends.
///
/// `writes` returns whether the statement writes, because a read is never blocked. It is called only after
/// `BLOCKER_CHECK_PERIOD`, so short statements do not pay for that test.
pub async fn report_blocker(
    cluster: &ClusterArguments,
    client: &Client,
    database: &str,
    writes: impl Fn() -> bool,
) -> Infallible {
    tokio::time::sleep(BLOCKER_CHECK_PERIOD).await;
    if writes() {
        let client = cluster.with_short_timeout(client);
        loop {
            if let Some(blocker) = other_blocker(&client, database).await {
                let problem = blocker.problem(&cluster.command("end-transaction", ""));
                warn(&format!("Waiting for the write lock. {problem}"));
                break;
            }
            tokio::time::sleep(BLOCKER_CHECK_PERIOD).await;
        }
    }
    std::future::pending().await
}

/// Asks the leader for a transaction of another process that blocks `database`. Errors give `None`, because
/// the waiting statement reports any trouble with the cluster itself.
async fn other_blocker(client: &Client, database: &str) -> Option<BlockingTransaction> {
    let leader = client.leader().await.ok()?;
    let blockers = blockers_of(client, &leader.address).await.ok()?;
    blockers.into_iter().find(|blocker| blocker.database == database && !blocker.is_this_process())
}
