//! The wait before `dqlite serve` says that its node is ready, after which a rolling restart stops the next
//! one.
//!
//! A node is ready when it has the data of its cluster and gives votes. That needs a leader. If the servers
//! are started one after the other, the first ones cannot have one, and must not hold up the rest. So the
//! wait also ends if the other servers that run are too few for an election.

use std::time::{Duration, Instant};

use dqlite::tooling::readiness::why_not_ready;
use dqlite::{Client, Node, Role};
use tokio::time::sleep;

use super::Arguments;
use super::notify::notify;
use crate::cluster::arguments::ANSWER_TIMEOUT;
use crate::cluster::status::voters;
use crate::cluster::survey::{Survey, survey};

/// Time between two looks at the own node.
const LOOK_PERIOD: Duration = Duration::from_millis(10);
/// Time before each question to the other servers. A cluster that was just founded has a leader sooner.
const SURVEY_PERIOD: Duration = Duration::from_millis(500);
/// Longest wait for an election, or for the leader to record a new address.
const UNDECIDED_MAX: Duration = Duration::from_secs(15);
/// Time after which the reason of the wait is printed.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Waits until the node is ready. Returns a sentence instead if waiting would not make it so.
pub async fn wait(node: &Node, arguments: &Arguments) -> Option<&'static str> {
    tokio::select! {
        biased;
        () = until_ready(node, arguments) => None,
        remark = until_pointless(node, arguments) => remark,
    }
}

async fn until_ready(node: &Node, arguments: &Arguments) {
    let mut told = String::new();
    let mut told_at = Instant::now();
    while let Some(reason) = why_not_ready(node) {
        if reason != told && told_at.elapsed() > SILENCE_MAX {
            arguments.tell("waiting", &format!("Not ready yet: {reason}."));
            notify(&format!("STATUS=Not ready yet: {reason}"));
            told = reason;
            told_at = Instant::now();
        }
        sleep(LOOK_PERIOD).await;
    }
}

async fn until_pointless(node: &Node, arguments: &Arguments) -> Option<&'static str> {
    const NO_LEADER: &str = "It has no leader yet: stop no other node.";
    let mut undecided_since = Instant::now();
    loop {
        sleep(SURVEY_PERIOD).await;
        let Some(found) = ask_others(node, arguments).await else {
            if node.leader().is_none() {
                return Some(NO_LEADER);
            }
            continue;
        };
        let own = found.members.iter().map(|member| &member.server).find(|own| own.id == node.id());
        let (running, _) = voters(found.members.iter().filter(|other| other.server.id != node.id()));
        let (_, all) = voters(found.members.iter());
        let can_elect = running > all / 2;
        let is_late = undecided_since.elapsed() > UNDECIDED_MAX;
        match (&found.leader, own) {
            (None, _) if is_late || !can_elect && node.leader().is_none() => return Some(NO_LEADER),
            (Some(_), None) => return Some("Its cluster does not list it."),
            // A spare has neither data nor a vote.
            (Some(_), Some(own)) if own.role == Role::Spare => return None,
            (Some(_), Some(own)) if own.address == node.address() => undecided_since = Instant::now(),
            (Some(_), Some(_)) if is_late => return Some("Its cluster has it at another address."),
            _ => {}
        }
    }
}

/// Asks all servers that the node knows or was given. Returns `None` if none has a cluster.
pub async fn ask_others(node: &Node, arguments: &Arguments) -> Option<Survey> {
    let mut addresses: Vec<_> = node.servers().into_iter().map(|server| server.address).collect();
    if addresses.is_empty() {
        addresses.extend(arguments.cluster.iter().chain(&arguments.join).cloned());
    }
    let dialer = arguments.tls.dialer().ok()?;
    let client = Client::builder(&addresses).dialer(dialer).timeout(ANSWER_TIMEOUT).build();
    survey(&client, addresses).await.ok()
}
