//! Voters that answer, but that the cluster cannot count on: they lack data, or give no votes.

use std::time::{Duration, Instant};

use dqlite::{Client, Row};
use tokio::time::sleep;

use crate::cluster::reports::{self, Report};
use crate::cluster::survey::{Member, Survey};
use crate::foreign_messages;

/// Age of the oldest committed entry that a voter may lack, in milliseconds.
const LAG_MS_MAX: i64 = 2000;
/// Time for which the servers are asked again. A voter is not ready for a moment after an election or its
/// promotion, and the tables are up to half a second old.
const MAX_WAIT: Duration = Duration::from_millis(1000);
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
        if unready.is_empty() || begun.elapsed() > MAX_WAIT {
            return unready;
        }
        sleep(LOOK_PERIOD).await;
    }
}

/// Judges a voter by its table `status`, and by the table `servers` of the leader. Only the latter shows a
/// slow link, and servers of C and of 0.1.0.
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

/// Returns a problem if so many voters have new directories that the others are no majority, from the tables
/// `status`. Waiting does not end that: a new directory gives votes only after a commit without it.
pub fn lost_majority(survey: &Survey, tables: &[Report]) -> Option<String> {
    let says_so = |report: &Report| {
        let texts = ["not_ready", "asked"].map(|column| reports::text_of(report, column));
        // Older releases send only these texts.
        let by_text = || texts.iter().flatten().any(|text| foreign_messages::has_new_directory(text));
        reports::is_set(report, "amnesia").unwrap_or_else(by_text)
    };
    let is_new = |member: &&Member| match &member.answer {
        Ok(_) => tables.iter().any(|report| report.address == member.server.address && says_so(report)),
        // A server that waits has no tables. Its refusal is a fixed text of the protocol.
        Err(reason) => foreign_messages::is_waiting_for_cluster(&reason.0),
    };
    let (new, kept): (Vec<_>, Vec<_>) = survey.members.iter().filter(|m| m.is_voter()).partition(is_new);
    // A leader brings its only companion up to date without a commit.
    let is_mending = survey.leader.is_some() && new.len() == 1;
    if kept.len() > new.len() || new.is_empty() || is_mending {
        return None;
    }
    let addresses = |members: &[&Member]| {
        members.iter().map(|member| &*member.server.address).collect::<Vec<_>>().join(", ")
    };
    let program = crate::output::program_name();
    Some(format!(
        "The majority is lost: {} of {} voters give no votes, because their directories are new or damaged \
         ({}). Nothing can be committed, and waiting does not help. Stop all servers, and run \
         `{program} recover` with every directory that has data: it takes the newest. See \
         `{program} recover --help`.",
        new.len(),
        new.len() + kept.len(),
        addresses(&new)
    ))
}
