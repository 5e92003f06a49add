//! Id of the cluster in a link, without which its program would write into any cluster at these addresses.
//!
//! A new cluster needs a moment to agree on its id, and a sole new node settles it only after a write.

use std::time::{Duration, Instant};

use anyhow::Result;
use dqlite::tooling::census::ClusterId;
use dqlite::tooling::link_files::{CLUSTER_PARAMETER, Uri};
use dqlite::{Client, Error};

use crate::cluster::arguments::{ClusterArguments, runtime};
use crate::output::print_warning;

/// Longest wait for the id. A cluster in which most voters run C dqlite or 0.1.0 never gets one.
const WAIT: Duration = Duration::from_secs(10);
/// Pause between two questions.
const PAUSE: Duration = Duration::from_millis(50);
/// Database whose deletion is the first write of a sole node. It never exists.
const SCRATCH: &str = "dqlite link: first write";

/// Adds the id to a URI as soon as the cluster has one. Otherwise warns.
pub fn add_when_settled(cluster: &ClusterArguments, uri: &mut Uri) -> Result<()> {
    match runtime()?.block_on(await_id(&cluster.client()?, WAIT.min(cluster.timeout()))) {
        Ok(Some(id)) => uri.set(CLUSTER_PARAMETER, &id.to_string()),
        Ok(None) | Err(_) => print_warning(
            "the cluster has no id yet, so this link would also accept another cluster at these addresses. \
             Run the command again when `status` shows a settled id: after the first write, and when most \
             voters run 0.1.1 or later",
        ),
    }
    Ok(())
}

async fn await_id(client: &Client, wait: Duration) -> Result<Option<ClusterId>, Error> {
    let begun = Instant::now();
    while begun.elapsed() < wait {
        let leader = client.leader().await?.address;
        if let Some(lineage) = client.lineage_of(&leader).await {
            return Ok(Some(lineage.id));
        }
        let rows = client.status_of(&leader, "dqlite_status").await?;
        let knows_ids = |status: &&dqlite::Row| status.columns().any(|column| column == "cluster_id");
        let Some(status) = rows.first().filter(knows_ids) else { break };
        if status.get::<u64>("last_index")? <= 1 && client.servers().await?.len() == 1 {
            let db = client.database(SCRATCH);
            db.transaction(|mut all| async move { all.execute_batch("PRAGMA delete_database").await })
                .await?;
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(None)
}
