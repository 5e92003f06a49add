//! Finds voters that respond to requests, but on which the cluster cannot rely for its quorum.
//!
//! Before an operator stops a server, the remaining voters must be able to commit and to elect a leader. A
//! voter can respond and still be unable to help, for three reasons:
//!
//! * The voter is far behind the leader's log, so it cannot acknowledge new entries yet.
//! * The voter's disk is full.
//! * The voter was restarted with an empty or damaged data directory. It may have forgotten its earlier votes
//!   and log entries, so it refuses to vote until a leader has brought it up to date.
//!
//! [`unready_voters`] finds all these voters, by asking each voter whether it is ready, and by asking the
//! leader how far each voter lags. `dqlite status` reports these voters as problems. `dqlite drain`, which
//! prepares a server for shutdown, refuses to proceed while any other voter is in this state.
//!
//! [`fitness`] collects the same facts about all servers, for the choice of a successor or of a new leader.

use std::time::{Duration, Instant};

use dqlite::tooling::role_management::{Fitness, SelfReport};
use dqlite::{Client, Role, Server};
use tokio::time::sleep;

use crate::cluster::survey::{ClusterSurvey, SurveyedMember};
use crate::cluster::tables::{self, ServerRow, StatusRow, ask_each};
use crate::output::printable;

/// A voter is not ready if the oldest committed entry that it lacks is older than this many milliseconds.
const LAG_MS_MAX: u64 = 2000;
/// Time for which the check is repeated before a voter is reported. A voter is briefly not ready after an
/// election or its promotion, and the status tables can be half a second old.
const MAX_WAIT: Duration = Duration::from_millis(1000);
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// A voter that responds, but is not ready.
pub struct Unready {
    /// Address of the voter.
    pub address: String,
    /// A sentence with the address and the reason, without a final full stop.
    pub text: String,
}

/// Returns the responding voters that are not ready. Returns nothing if the cluster has no leader, because no
/// voter can be ready then, and callers report the missing leader instead.
pub async fn unready_voters(client: &Client, survey: &ClusterSurvey) -> Vec<Unready> {
    unready_among(client, survey, SurveyedMember::is_voter).await
}

/// Returns the state of each member of the survey, as the rules of role management need it to rank the
/// members. A server that runs C dqlite reports nothing, and is judged by the leader's view of its log.
pub async fn fitness(client: &Client, survey: &ClusterSurvey) -> Vec<Fitness> {
    let unready = unready_among(client, survey, |member| member.server.role != Role::Spare).await;
    let mut all = Vec::new();
    for member in &survey.members {
        if member.view().is_none() {
            all.push(Fitness::default());
            continue;
        }
        let address = &member.server.address;
        // C dqlite refuses the request, and does not remember a drain anyway.
        let files = client.role_report(address).await.unwrap_or_default();
        let report = SelfReport::decode(&files).unwrap_or(SelfReport::ASSUMED);
        let is_ready = unready.iter().all(|other| other.address != *address);
        all.push(report.fitness(Fitness { is_ready, ..Fitness::default() }));
    }
    all
}

/// Tells the operator why `server` is passed over for a vote.
pub fn report_full_candidate(server: &Server) {
    eprintln!("{}", printable(&format!("{} gets no vote: its disk is full.", server.address)));
}

/// Returns the responding members that satisfy `is_asked` and are not ready.
async fn unready_among(
    client: &Client,
    survey: &ClusterSurvey,
    is_asked: fn(&SurveyedMember) -> bool,
) -> Vec<Unready> {
    let Some(leader) = &survey.leader else { return Vec::new() };
    let asked = survey.members.iter().filter(|member| is_asked(member) && member.view().is_some());
    let asked: Vec<String> = asked.map(|member| member.server.address.clone()).collect();
    let begun = Instant::now();
    loop {
        let ask = |client, address: String| async move { StatusRow::read(&client, &address).await.ok() };
        let statuses = ask_each(client, &asked, ask).await;
        let servers: Vec<ServerRow> = tables::read(client, &leader.address).await.unwrap_or_default();
        let mut unready = Vec::new();
        for (address, status) in asked.iter().zip(statuses) {
            let listed = servers.iter().find(|row| row.address == *address);
            if let Some(reason) = why_unready(status.unwrap_or_default(), listed) {
                let text = format!("{address} is not ready: {reason}");
                unready.push(Unready { address: address.clone(), text });
            }
        }
        if unready.is_empty() || begun.elapsed() > MAX_WAIT {
            return unready;
        }
        sleep(POLL_PERIOD).await;
    }
}

/// Returns why a voter is not ready, or `None` if it is ready. `status` is what the voter says about itself,
/// and `listed` is what the leader says about it.
///
/// The leader's row is needed in two cases. A voter behind a slow network link may not know how far behind it
/// is. And a server that runs C dqlite does not report its own readiness.
fn why_unready(status: StatusRow, listed: Option<&ServerRow>) -> Option<String> {
    if status.has_full_disk() {
        return Some("its disk is full".into());
    }
    status.not_ready.or_else(|| lag(listed?))
}

/// Describes the lag of a server, if it matters. That is the case if the missing entries are old, or if the
/// leader is sending the server a snapshot or entries from its disk.
fn lag(row: &ServerRow) -> Option<String> {
    let entries = row.lag?;
    let is_old = row.lag_ms.is_some_and(|ms| ms > LAG_MS_MAX);
    (entries > 0 && (is_old || row.transfer.is_some())).then(|| format!("it lacks {entries} entries"))
}
