//! Receives the transactions of all databases over one connection to the leader, for `dqlite backup --all`.
//!
//! All databases of a cluster share one Raft log. If each database were backed up independently, the leader
//! would need a connection and a scan of the log for each. Instead, the thread in this module (the *feed*)
//! long-polls the leader for all transactions, and sorts them into an in-memory queue for each database (see
//! the module `mailboxes`). Other threads later write the content of each queue to that database's backup.
//!
//! After a reconnect, the same address might lead to a different cluster, whose transactions would corrupt
//! the backups. So for each new connection, the feed also fetches the leader's checksum of every database,
//! together with the log index at which the database had that checksum. That checksum is compared with the
//! checksum of the backed-up database at the same log index. Transactions from the new connection are stored
//! only after the two checksums have matched (see the module `history`).
//!
//! A request for transactions must name a database that the client may dump. While there is no such database,
//! as in a new cluster, the feed polls the leader once a second until one appears.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use dqlite::tooling::lock_database::is_lock_database;
use dqlite::{Cause, Change, Changes, Client, Error, Position};
use tokio::time::sleep;

use super::history::LeaderStatus;
use super::mailboxes::{Feed, later};
use crate::backup::archive::Point;
use crate::backup::time::{milliseconds, now_ms};
use crate::cluster::arguments::{explain_read, explained_read};

/// Time for which the leader may hold a request while it waits for a transaction. Also the polling interval
/// while there is no database.
const WAIT: Duration = Duration::from_secs(1);
/// Pause before the feed connects again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Pause after a small response, so that transactions accumulate. Otherwise the leader would send a response
/// for each commit.
const BATCH_PAUSE: Duration = Duration::from_millis(5);
/// A response with fewer pages than this counts as small.
const FEW_PAGES: usize = 32;
/// Maximum number of terms that [`find_start`] tries for the leader's last applied entry.
const TERMS_MAX: usize = 4096;

/// Receives transactions into `feed`, and reconnects as needed. Returns only with an error that a retry
/// cannot fix.
pub async fn run(client: Client, feed: Feed) -> anyhow::Error {
    let mut polled = None;
    loop {
        match read_epoch(&client, &feed, &mut polled).await {
            Ok(()) => {}
            Err(Error::NotCommitted(Cause::OtherCluster(sign))) => {
                return anyhow!(
                    "the cluster has another history than this backup: {sign}. Check that -s names the \
                     right cluster. If it does, start a backup in a new directory or S3 prefix, and keep \
                     the old backup as long as you need its data"
                );
            }
            Err(error @ Error::NotCommitted(_)) => feed.lock().silence = Some(explain_read(&error)),
            Err(error) => {
                return explained_read(error)
                    .context("cannot list the databases (the leader must not run C dqlite)");
            }
        }
        sleep(if polled.is_some() { WAIT } else { RETRY_PAUSE }).await;
    }
}

/// Connects to the leader, starts a new epoch of the mailboxes, and receives transactions until the
/// connection ends.
///
/// If there is no database, returns after one poll. `polled` then holds the leader's applied index and term,
/// so that the next call can skip the work if neither has changed.
async fn read_epoch(client: &Client, feed: &Feed, polled: &mut Option<(u64, u64)>) -> Result<(), Error> {
    let last_look = polled.take();
    let leader = LeaderStatus::ask(client).await?;
    let look = Some((leader.applied_index, leader.term));
    let reached = feed.lock().point;
    if look == last_look {
        let mut feed = feed.lock();
        feed.point = reached.map(|point| later(point, Point { time_ms: leader.asked_ms, ..point }));
        feed.pauses += 1;
        *polled = look;
        return Ok(());
    }
    let mut periods = leader.periods(client).await?;
    periods.sort_by_key(|(_, period)| period.first);
    let mut current = BTreeMap::new();
    current.extend(periods);
    // A certificate with limited rights must have access to the database in the request. So use a name that
    // the leader has shown to this client.
    let Some(name) = current.keys().next() else {
        let start = Point::new(leader.applied_index, leader.term, leader.asked_ms);
        let mut feed = feed.lock();
        feed.begin_epoch(leader, start, current);
        feed.pauses += 1;
        *polled = look;
        return Ok(());
    };
    let Some((start, mut changes)) = find_start(client, &leader, name, reached).await? else {
        return Ok(());
    };
    feed.lock().begin_epoch(leader, start, current);
    let connection = changes.connections();
    while let Some(batch) = known(changes.next_of_all(WAIT).await)?
        && changes.connections() == connection
        && let Some(databases) = batch.databases
    {
        let pages: usize = batch.changes.iter().map(|change| change.pages.len()).sum();
        deliver(feed, batch.changes, databases, batch.position, batch.has_backlog);
        if pages < FEW_PAGES {
            sleep(BATCH_PAUSE).await;
        }
    }
    Ok(())
}

/// Converts the error for a position that is not in the leader's log into `Ok(None)`.
fn known<T>(answer: Result<T, Error>) -> Result<Option<T>, Error> {
    answer.map(Some).or_else(|error| if error.is_position_unknown() { Ok(None) } else { Err(error) })
}

/// Chooses the point from which the feed continues: `reached` if the leader can send everything after that
/// point, and otherwise the leader's last applied entry.
///
/// Also returns the stream of all transactions after that point. Returns `None` if the status in `leader` is
/// out of date, so that the caller must ask again.
async fn find_start(
    client: &Client,
    leader: &LeaderStatus,
    database: &str,
    reached: Option<Point>,
) -> Result<Option<(Point, Changes)>, Error> {
    let db = client.database(database);
    if let Some(point) = reached {
        let mut changes = db.changes(point.position);
        if known(changes.check_position().await)?.is_some() {
            return Ok((point.index() <= leader.applied_index).then_some((point, changes)));
        }
    }
    // The status gives the index of the last applied entry, but not its term. Try the terms from the current
    // one downwards, until the leader accepts the position.
    for term in (1..=leader.term).rev().take(TERMS_MAX) {
        let point = Point::new(leader.applied_index, term, leader.asked_ms);
        let mut changes = db.changes(point.position);
        if known(changes.check_position().await)?.is_some() {
            return Ok(Some((point, changes)));
        }
    }
    Ok(None)
}

/// Puts each transaction of a response into the mailbox of its database, and advances the feed to `position`.
fn deliver(feed: &Feed, changes: Vec<Change>, databases: Vec<Bytes>, position: Position, has_backlog: bool) {
    let mut feed = feed.lock();
    let Some(mut point) = feed.point else { return };
    if changes.is_empty() && !has_backlog {
        point = later(point, Point { time_ms: now_ms(), ..point });
        feed.pauses += 1;
    }
    for (change, database) in changes.into_iter().zip(databases) {
        let mut next = Point { position: change.position, time_ms: milliseconds(change.time) };
        // The leader's time for this transaction may be later than the real commit. Using that time would
        // wrongly claim that no other database has changed until then.
        next.time_ms = match feed.leader.knows_time(next, point.time_ms) {
            true => feed.leader.complete_until_ms(next, point.time_ms),
            false => point.time_ms,
        };
        if !is_lock_database(&database) {
            feed.deliver(String::from_utf8_lossy(&database).into_owned(), point, change);
        }
        point = later(point, next);
    }
    feed.point = Some(Point { position, ..point });
}
