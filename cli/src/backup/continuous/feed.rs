//! Thread that reads the changes of all databases over one connection, and fills their mailboxes.
//!
//! A leader of 0.1.0 or 0.1.1 sends only those of one. Its table of digests then tells which databases have
//! changed, and their backups fetch the changes themselves.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::anyhow;
use bytes::Bytes;
use dqlite::tooling::lock_database::is_lock_database;
use dqlite::{Cause, Change, Changes, Client, Error, Position};
use tokio::time::sleep;

use super::history::Leader;
use super::mailboxes::{Feed, later};
use crate::backup::archive::Point;
use crate::backup::time::milliseconds;
use crate::cluster::arguments::{explain_read, explained_read};

/// Time for which the leader waits for a change, and between two looks at an older leader.
const WAIT: Duration = Duration::from_secs(1);
/// Pause before another attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Pause after a few changes. Without it, each commit would be a response of its own.
const BATCH_PAUSE: Duration = Duration::from_millis(5);
/// Number of pages that count as a few.
const FEW_PAGES: usize = 32;
/// Number of terms before that of the leader which are tried for its last applied entry.
const TERMS_MAX: usize = 4096;

/// Reads until an error that will not pass, and returns that.
pub async fn run(client: Client, feed: Feed) -> anyhow::Error {
    let mut polled = None;
    loop {
        match read_epoch(&client, &feed, &mut polled).await {
            Ok(()) => {}
            Err(Error::NotCommitted(Cause::OtherCluster(sign))) => {
                return anyhow!(
                    "the cluster has another history than this backup: {sign}. Check the addresses; or use a \
                     new directory, and keep this one as long as you need it"
                );
            }
            Err(error @ Error::NotCommitted(_)) => feed.lock().silence = Some(explain_read(&error)),
            Err(error) => {
                return explained_read(error)
                    .context("cannot list the databases, which needs servers of this library");
            }
        }
        sleep(if polled.is_some() { WAIT } else { RETRY_PAUSE }).await;
    }
}

/// Reads while one connection lasts. `polled` has index and term of an older leader at the last look.
async fn read_epoch(client: &Client, feed: &Feed, polled: &mut Option<(u64, u64)>) -> Result<(), Error> {
    let last_look = polled.take();
    let leader = Leader::ask(client).await?;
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
    // The request names a database, to which a limited certificate must have the right.
    let name = current.keys().next().cloned().unwrap_or_default();
    let Some((start, mut reading)) = find_start(client, &leader, &name, reached).await? else {
        return Ok(());
    };
    {
        let mut feed = feed.lock();
        feed.begin_epoch(leader, start, current);
        feed.silence = None;
        if reading.is_none() {
            feed.pauses += 1;
            *polled = look;
        }
    }
    let Some(changes) = &mut reading else { return Ok(()) };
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

/// Returns `None` in place of the error for a position that the log does not have.
fn known<T>(answer: Result<T, Error>) -> Result<Option<T>, Error> {
    answer.map(Some).or_else(|error| if error.is_position_unknown() { Ok(None) } else { Err(error) })
}

/// Returns the point from which to go on, and the changes after it if the leader can send those of all
/// databases. Returns `None` if the status of the leader is too old.
async fn find_start(
    client: &Client,
    leader: &Leader,
    database: &str,
    reached: Option<Point>,
) -> Result<Option<(Point, Option<Changes>)>, Error> {
    let newest = |term| Point::new(leader.applied_index, term, leader.asked_ms);
    if database.is_empty() {
        return Ok(Some((newest(leader.term), None)));
    }
    let db = client.database(database);
    if let Some(point) = reached {
        let mut changes = db.changes(point.position);
        match known(changes.offers_all().await)? {
            Some(_) if leader.applied_index < point.index() => return Ok(None),
            Some(true) => return Ok(Some((point, Some(changes)))),
            Some(false) | None => {}
        }
    }
    // The status does not tell the term of an entry.
    for point in (1..=leader.term).rev().take(TERMS_MAX).map(newest) {
        let mut changes = db.changes(point.position);
        if let Some(offers_all) = known(changes.offers_all().await)? {
            return Ok(Some((point, offers_all.then_some(changes))));
        }
    }
    Ok(None)
}

/// Sorts changes into the mailboxes of their databases, and moves the feed on to the position after them.
fn deliver(feed: &Feed, changes: Vec<Change>, databases: Vec<Bytes>, position: Position, has_backlog: bool) {
    let mut feed = feed.lock();
    let Some(mut point) = feed.point else { return };
    if changes.is_empty() && !has_backlog {
        point.time_ms = point.time_ms.max(milliseconds(SystemTime::now()));
        feed.pauses += 1;
    }
    for (change, database) in changes.into_iter().zip(databases) {
        let mut next = Point { position: change.position, time_ms: milliseconds(change.time) };
        // A time that may be too late would claim that no other database has changed until then.
        if !feed.leader.knows_time(next, point.time_ms) {
            next.time_ms = point.time_ms;
        }
        if !is_lock_database(&database) {
            feed.deliver(String::from_utf8_lossy(&database).into_owned(), point, change);
        }
        point = later(point, next);
    }
    feed.point = Some(Point { position, ..point });
}
