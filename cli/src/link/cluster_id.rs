//! Waits until a new cluster has an id, so that `dqlite link` can write that id into a [link file].
//!
//! A link file stands in place of an application's SQLite file, and names a database and the addresses of its
//! servers. An SQLite extension in the application reads the link file and connects to those servers. The
//! addresses may later belong to a different cluster, and the application would then write to the wrong
//! database. So the link file also stores the *[cluster id]*, a random number that identifies the cluster,
//! and the extension refuses servers that have another cluster id.
//!
//! Usually the command learns the id when it first connects. But the servers of a new cluster need a moment
//! to agree on their id, so this module polls the leader for up to 10 seconds. If there is still no id, the
//! link file is written without an id, and the user gets a warning.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id
//! [link file]: ../../../docs/internals/glossary.md#link-file

use std::time::{Duration, Instant};

use anyhow::Result;
use dqlite::tooling::clusters::ClusterId;
use dqlite::tooling::link_files::{CLUSTER_PARAMETER, Uri};
use dqlite::{Client, Error};

use crate::cluster::arguments::{ClusterArguments, runtime};
use crate::cluster::tables::StatusRow;
use crate::output::print_warning;

/// Maximum time to wait for the id. A cluster in which most voters run C dqlite never gets an id.
const WAIT: Duration = Duration::from_secs(10);
/// Pause between two polls of the leader.
const PAUSE: Duration = Duration::from_millis(50);
/// Name of a database that never exists. Deleting it is a write that leaves no database behind.
const SCRATCH: &str = "dqlite link: first write";

/// Waits for the cluster's id, and adds the id to `uri`. If no id can be obtained in time, prints a warning
/// and leaves `uri` unchanged.
pub fn add_when_settled(cluster: &ClusterArguments, uri: &mut Uri) -> Result<()> {
    match runtime()?.block_on(await_id(&cluster.client()?, WAIT.min(cluster.timeout()))) {
        Ok(Some(id)) => uri.set(CLUSTER_PARAMETER, &id.to_string()),
        Ok(None) | Err(_) => print_warning(
            "the cluster has no id yet, so the link file cannot record one, and would also accept a \
             different cluster at the same addresses. A cluster gets its id after its first write, unless \
             most voters run C dqlite. Run this command again when `dqlite status` shows a settled id",
        ),
    }
    Ok(())
}

/// Polls the leader until it reports the cluster id. Returns `None` after `wait`. Fails at once if the leader
/// runs C dqlite.
///
/// A server that has bootstrapped alone chooses no id before its first write, because until then it may still
/// turn out to belong to an existing cluster. Waiting would not help, so this function makes a harmless first
/// write on such a server.
async fn await_id(client: &Client, wait: Duration) -> Result<Option<ClusterId>, Error> {
    let begun = Instant::now();
    while begun.elapsed() < wait {
        let leader = client.leader().await?.address;
        if let Some(lineage) = client.lineage_of(&leader).await {
            return Ok(Some(lineage.id));
        }
        if StatusRow::read(client, &leader).await?.last_index <= 1 && client.servers().await?.len() == 1 {
            let db = client.database(SCRATCH);
            db.transaction(|mut all| async move { all.execute_batch("PRAGMA delete_database").await })
                .await?;
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(None)
}
