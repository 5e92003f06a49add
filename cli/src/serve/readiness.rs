//! Decides when `dqlite serve` tells systemd and the user that its node has started.
//!
//! A rolling restart stops the next server as soon as the previous one reports that it is ready. If that
//! report came too early, two servers would be unavailable at once, and the cluster could lose its quorum. So
//! the report waits until the node has loaded its data, has caught up and can take part in elections.
//!
//! Catching up needs a leader, so that rule alone could wait for ever. Suppose that the servers S1, S2 and S3
//! are all down, and a script starts each one only after the previous one is ready. S1 cannot get a leader
//! while it runs alone, so S2 would never be started.
//!
//! While it waits, this module therefore also polls the other servers. If the node has no leader, and the
//! other running voters are not a majority by themselves, the node is reported as started at once, with a
//! warning not to stop any other node. In the example, S1 finds no other voter running, so it reports at once
//! and the script starts S2. In a rolling restart of S1, however, S2 and S3 are running and are a majority,
//! so S1 waits until it has caught up.
//!
//! The wait also ends in a few rarer cases in which it could last for ever, for example if the server has
//! been removed from its cluster. [`until_waiting_cannot_help`] lists these cases.
//!
//! A node with an empty data directory may wait for its cluster before all this. The operator can run
//! `dqlite init` only after `systemctl start` has returned, so systemd is notified during that wait too.

use std::time::{Duration, Instant};

use dqlite::tooling::readiness::{NotReady, why_not_ready};
use dqlite::tooling::starting::ClusterWait;
use dqlite::{Client, Node, Role};
use tokio::sync::watch;
use tokio::time::sleep;

use super::ServeArguments;
use super::notify::notify;
use crate::cluster::arguments::ANSWER_TIMEOUT;
use crate::cluster::survey::{ClusterSurvey, survey, voters};

/// Time between two checks of the local node.
const POLL_PERIOD: Duration = Duration::from_millis(10);
/// Pause before each poll of the other servers. A newly bootstrapped cluster has a leader within this time,
/// so its nodes are ready before the first poll.
const SURVEY_PERIOD: Duration = Duration::from_millis(500);
/// Maximum wait for an election, or for the leader to record a new address of this server.
const UNDECIDED_MAX: Duration = Duration::from_secs(15);
/// Time after which the reason for the wait is printed. This is also the minimum time between two such
/// messages.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Tells systemd why an empty node waits for its cluster, and that the service has started. If the cluster
/// exists, an election gets time to end first, so that a rolling replacement of disks does not go on early.
pub async fn report_wait_for_cluster(mut waits: watch::Receiver<ClusterWait>) -> ! {
    let begun = Instant::now();
    let mut told = String::new();
    while waits.changed().await.is_ok() {
        let ClusterWait { reason, has_cluster } = waits.borrow_and_update().clone();
        let mut state = format!("STATUS=Waiting for its cluster: {}", reason.replace('\n', " "));
        if !has_cluster || begun.elapsed() > UNDECIDED_MAX {
            state += "\nREADY=1";
        }
        if state != told {
            notify(&state);
            told = state;
        }
    }
    std::future::pending().await
}

/// Waits until the node is ready, and returns `None`. If waiting would not make the node ready, returns early
/// with a sentence that explains the situation to the user.
pub async fn wait(node: &Node, arguments: &ServeArguments) -> Option<&'static str> {
    tokio::select! {
        biased;
        () = until_ready(node, arguments) => None,
        remark = until_waiting_cannot_help(node, arguments) => remark,
    }
}

/// Waits until the node itself says that it is ready, and meanwhile prints why it is not.
async fn until_ready(node: &Node, arguments: &ServeArguments) {
    let mut told = None;
    let mut told_at = Instant::now();
    while let Some(reason) = why_not_ready(node) {
        if told.as_ref() != Some(&reason) && told_at.elapsed() > SILENCE_MAX {
            // The progress of loading is printed as an event of its own.
            if !matches!(reason, NotReady::Loading(_)) {
                arguments.print_event("waiting", &format!("Not ready yet: {reason}."));
            }
            notify(&format!("STATUS=Not ready yet: {reason}"));
            told = Some(reason);
            told_at = Instant::now();
        }
        sleep(POLL_PERIOD).await;
    }
    if told.is_some() {
        notify("STATUS=Ready");
    }
}

/// Polls the cluster, and returns when further waiting is pointless. Returns a sentence for the user in these
/// cases:
///
/// * The node knows no leader, and either no server reports a cluster, or the other running voters are not a
///   majority.
/// * No leader has been elected within [`UNDECIDED_MAX`].
/// * There is a leader, but its configuration does not contain this server.
/// * The leader still lists this server at another address after [`UNDECIDED_MAX`].
///
/// Returns `None` if the leader lists this server as a spare.
async fn until_waiting_cannot_help(node: &Node, arguments: &ServeArguments) -> Option<&'static str> {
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
        let own = found.member(node.id()).map(|member| &member.server);
        let (running, _) = voters(found.others(node.id()));
        let (_, all) = voters(found.members.iter());
        let can_elect = running > all / 2;
        let is_late = undecided_since.elapsed() > UNDECIDED_MAX;
        let is_loading = matches!(why_not_ready(node), Some(NotReady::Loading(_)));
        match (&found.leader, own) {
            // Loading ends by itself, and may be the reason why no leader has replied in time.
            (None, _) if is_loading => undecided_since = Instant::now(),
            (None, _) if is_late || !can_elect && node.leader().is_none() => return Some(NO_LEADER),
            (Some(_), None) => return Some("The node is not in its cluster's member list."),
            // A spare neither replicates the log nor votes, so there is nothing to wait for.
            (Some(_), Some(own)) if own.role == Role::Spare => return None,
            (Some(_), Some(own)) if own.address == node.address() => undecided_since = Instant::now(),
            (Some(_), Some(_)) if is_late => {
                return Some("The cluster has recorded a different address for this node.");
            }
            _ => {}
        }
    }
}

/// Asks all servers that the node knows for their view of the cluster. If the node knows none yet, asks those
/// of `--cluster` and `--join`. Returns `None` if no server reports a cluster, or if the TLS files cannot be
/// used.
pub async fn ask_others(node: &Node, arguments: &ServeArguments) -> Option<ClusterSurvey> {
    let mut addresses: Vec<_> = node.servers().into_iter().map(|server| server.address).collect();
    if addresses.is_empty() {
        addresses.extend(arguments.cluster.iter().chain(&arguments.join).cloned());
    }
    let dialer = arguments.tls.dialer().ok()?;
    let client = Client::builder(&addresses).dialer(dialer).timeout(ANSWER_TIMEOUT).build();
    survey(&client, addresses).await.ok()
}
