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
//!
//! [`lost_majority`] detects a worse case: so many voters have lost their data that the intact voters are not
//! a majority. Unless the servers can agree on the most complete log by themselves, the operator must then
//! run `dqlite recover`, which rebuilds the cluster from the surviving data.

use std::time::{Duration, Instant};

use dqlite::tooling::role_management::{Fitness, SelfReport};
use dqlite::{Client, Role, Row, Server};
use tokio::time::sleep;

use crate::cluster::status_tables::{self, FetchedTable};
use crate::cluster::survey::{ClusterSurvey, SurveyedMember};
use crate::foreign_messages;
use crate::output::printable;

/// A voter is not ready if the oldest committed entry that it lacks is older than this many milliseconds.
const LAG_MS_MAX: i64 = 2000;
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
    let online = survey.members.iter().filter(|member| member.view().is_some());
    let statuses = online.map(|member| member.server.address.clone()).collect();
    let statuses = status_tables::collect(client, statuses, "status").await;
    let mut all = Vec::new();
    for SurveyedMember { server, .. } in &survey.members {
        let Some(status) = statuses.iter().find(|status| status.address == server.address) else {
            all.push(Fitness::default());
            continue;
        };
        // C dqlite and release 0.2.0 refuse the request, and do not remember a drain anyway.
        let files = client.role_report(&server.address).await.unwrap_or_default();
        let report = SelfReport::decode(&files).unwrap_or(SelfReport::ASSUMED);
        let is_ready = unready.iter().all(|other| other.address != server.address);
        let reported = report.fitness(Fitness { is_ready, ..Fitness::default() });
        // Release 0.2.0 shows a full disk only in its table.
        all.push(Fitness { has_full_disk: status_tables::has_full_disk(status), ..reported });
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
        let own = status_tables::collect(client, asked.clone(), "status").await;
        let servers = status_tables::collect(client, vec![leader.address.clone()], "servers").await;
        let unready: Vec<Unready> = own.iter().filter_map(|report| judge(report, &servers)).collect();
        if unready.is_empty() || begun.elapsed() > MAX_WAIT {
            return unready;
        }
        sleep(POLL_PERIOD).await;
    }
}

/// Returns why a voter is not ready, or `None` if it is ready. `status` is the voter's own `dqlite_status`
/// table, and `servers` has the leader's `dqlite_servers` table.
///
/// The leader's table is needed in two cases. A voter behind a slow network link may not know how far behind
/// it is. And servers that run C dqlite or release 0.1.0 do not report their own readiness.
fn judge(status: &FetchedTable, servers: &[FetchedTable]) -> Option<Unready> {
    let address = &status.address;
    let is_own = |row: &&Row| row.get::<String>("address").is_ok_and(|listed| listed == *address);
    let listed = servers.iter().filter_map(|report| report.rows.as_ref().ok()).flatten().find(is_own);
    let full_disk = status_tables::has_full_disk(status).then(|| "its disk is full".to_owned());
    let reason =
        full_disk.or_else(|| status_tables::text_of(status, "not_ready")).or_else(|| lag(listed?))?;
    Some(Unready { address: address.clone(), text: format!("{address} is not ready: {reason}") })
}

/// Describes the lag in a row of the leader's `dqlite_servers` table, if it matters. That is the case if the
/// missing entries are old, or if the leader is sending the server a snapshot or entries from its disk.
fn lag(row: &Row) -> Option<String> {
    let entries = row.get::<i64>("lag").ok()?;
    let is_old = row.get::<i64>("lag_ms").is_ok_and(|ms| ms > LAG_MS_MAX);
    let is_catching_up = row.get::<String>("transfer").is_ok();
    (entries > 0 && (is_old || is_catching_up)).then(|| format!("it lacks {entries} entries"))
}

/// Returns a problem if so many voters have new or damaged data directories that the other voters are not a
/// majority. `tables` are the servers' `dqlite_status` tables.
///
/// Such a voter normally votes again only after the other voters have committed an entry without it, which
/// they cannot do here. The message therefore says when a roll call of the servers helps, and otherwise
/// recommends `dqlite recover`.
pub fn lost_majority(survey: &ClusterSurvey, tables: &[FetchedTable]) -> Option<String> {
    let says_so = |report: &FetchedTable| {
        let texts = ["not_ready", "asked"].map(|column| status_tables::text_of(report, column));
        // Releases without the column `amnesia` mention a new directory only in these two texts.
        let by_text = || texts.iter().flatten().any(|text| foreign_messages::has_new_directory(text));
        status_tables::is_set(report, "amnesia").unwrap_or_else(by_text)
    };
    let is_new = |member: &&SurveyedMember| match &member.answer {
        Ok(_) => tables.iter().any(|report| report.address == member.server.address && says_so(report)),
        // A server with a new directory that is still waiting for its cluster serves no tables. It is
        // recognised by its refusal, whose text the protocol fixes.
        Err(reason) => foreign_messages::is_waiting_for_cluster(&reason.0),
    };
    let (new, kept): (Vec<_>, Vec<_>) = survey.members.iter().filter(|m| m.is_voter()).partition(is_new);
    // With two voters, no commit is needed: if one of them still leads, the other may vote again as soon as
    // it has caught up.
    let can_catch_up = survey.leader.is_some() && new.len() == 1;
    if kept.len() > new.len() || new.is_empty() || can_catch_up {
        return None;
    }
    let addresses = |members: &[&SurveyedMember]| {
        members.iter().map(|member| &*member.server.address).collect::<Vec<_>>().join(", ")
    };
    let program = crate::output::program_name();
    Some(format!(
        "The majority is lost: {} of {} voters give no votes, because their directories are new or damaged \
         ({}). Nothing can be committed. If those directories are only damaged, start all voters and \
         stand-bys: within a minute they elect the server with the most complete log, or say here why they \
         cannot. If a directory is new or a server is gone, waiting does not help. Then stop all servers, \
         and run `{program} recover` with every directory that has data: it takes the newest. See \
         `{program} recover --help`.",
        new.len(),
        new.len() + kept.len(),
        addresses(&new)
    ))
}
