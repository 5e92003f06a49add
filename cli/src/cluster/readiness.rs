//! Voters that answer, but that the cluster cannot count on: they lack data, or give no votes.

use std::time::{Duration, Instant};

use dqlite::{Client, Row};
use tokio::time::sleep;

use crate::cluster::reports::{self, Report};
use crate::cluster::survey::Survey;

/// Age of the oldest committed entry that a voter may lack, in milliseconds.
const LAG_MS_MAX: i64 = 2000;
/// Time for which the servers are asked again. A voter is not ready for a moment after an election or its
/// promotion, and the tables are up to half a second old.
const PATIENCE: Duration = Duration::from_millis(1000);
const LOOK_PERIOD: Duration = Duration::from_millis(100);

/// Voter that answers and is not ready.
pub struct Unready {
    /// Address of the voter.
    pub address: String,
    /// Address and reason, as a sentence without its full stop.
    pub text: String,
}

/// Returns the voters that are not ready. Without a leader none is, and none is returned.
pub async fn unready_voters(client: &Client, survey: &Survey) -> Vec<Unready> {
    let Some(leader) = &survey.leader else { return Vec::new() };
    let voters = survey.members.iter().filter(|member| member.is_voter() && member.view().is_some());
    let voters: Vec<String> = voters.map(|member| member.server.address.clone()).collect();
    let begun = Instant::now();
    loop {
        let own = reports::collect(client, voters.clone(), "status").await;
        let servers = reports::collect(client, vec![leader.address.clone()], "servers").await;
        let unready: Vec<Unready> = own.iter().filter_map(|report| judge(report, &servers)).collect();
        if unready.is_empty() || begun.elapsed() > PATIENCE {
            return unready;
        }
        sleep(LOOK_PERIOD).await;
    }
}

/// Judges a voter by its table `status`, and by the table `servers` of the leader. Only the latter shows a
/// slow link, and servers of C and of earlier releases.
fn judge(status: &Report, servers: &[Report]) -> Option<Unready> {
    let address = &status.address;
    let is_own = |row: &&Row| row.get::<String>("address").is_ok_and(|listed| listed == *address);
    let listed = servers.iter().filter_map(|report| report.rows.as_ref().ok()).flatten().find(is_own);
    let reason = reports::text_of(status, "not_ready").or_else(|| lag(listed?))?;
    Some(Unready { address: address.clone(), text: format!("{address} is not ready: {reason}") })
}

fn lag(row: &Row) -> Option<String> {
    let entries = row.get::<i64>("lag").ok()?;
    let is_old = row.get::<i64>("lag_ms").is_ok_and(|ms| ms > LAG_MS_MAX);
    let is_catching_up = row.get::<String>("transfer").is_ok();
    (entries > 0 && (is_old || is_catching_up)).then(|| format!("it lacks {entries} entries"))
}
