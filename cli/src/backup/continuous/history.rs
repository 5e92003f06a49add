//! Verifies that a cluster has the same history as a continuous backup, before the backup stores anything
//! from that cluster.
//!
//! A backup appends the pages of new transactions to the state that it already has. If those pages came from
//! a different history, the result would be a corrupt database. That can happen whenever the backup connects:
//! the address may now belong to a new cluster, or to a cluster that was restored from an old copy of its
//! data. Comparing the Raft index and term is not enough, because such a cluster can reach the same index and
//! term with different data.
//!
//! So the backup compares *[digests]*, which are checksums of a database's whole content. The backup computes
//! the digest of its own state, and updates that digest with each transaction. On each new connection, the
//! backup asks which digest the leader had at the last log index that the backup has received. The leader's
//! reply, an index and a digest, is called a *claim*. The backup stores nothing from that connection until
//! its own digest at that index has matched the claim. If the two digests differ, the backup stops with an
//! error.
//!
//! A leader remembers digests only for the last 16,384 entries that it has applied, and forgets them when it
//! restarts. If the leader does not know the digest at the requested index, it replies with a later index:
//! the first one whose digest it knows.
//!
//! # Example
//!
//! A backup ends at index 500, and reconnects. The leader has forgotten the digest at 500, but knows that the
//! digest at 620 was `d`. The backup receives the transactions up to 620 without storing them, and applies
//! them to its own digest. If the result is `d`, the backup stores them. Otherwise it stops with an error.
//!
//! # When nothing can be compared
//!
//! If the leader has also discarded the log entries after 500, the backup cannot compute its digest at 620.
//! The backup then continues with a new full copy of the database. That cannot corrupt anything, because
//! later transactions are applied to the new copy and not to the earlier files.
//!
//! But the new copy might come from the wrong cluster. The backup deletes files that are older than its
//! retention period, so it would eventually hold only the wrong cluster's data. The backup therefore stops
//! with an error, instead of taking the copy, in either of these cases:
//!
//! * An earlier run has recorded in the backup that it found a different history.
//! * The *[cluster id]*, a random number that identifies a cluster, differs from the id that the backup has
//!   recorded.
//!
//! [cluster id]: ../../../../docs/internals/glossary.md#cluster-id
//! [digests]: ../../../../docs/internals/glossary.md#digest

use std::time::SystemTime;

use dqlite::tooling::lock_database::is_lock_database;
use dqlite::{Change, Changes, Client, Error};

use crate::backup::archive::{DigestChange, Point, RunningDigest};
use crate::backup::time::{is_clearly_after, is_future, milliseconds, now_ms};
use crate::cluster::tables::{self, DigestRow, StatusRow};

/// Time after its start during which a server is assumed to be applying its old log entries again.
const REPLAY_MS: u64 = 60_000;
/// A server remembers when it applied an entry for at least this many entries, and for at least this time. It
/// keeps 4096 such times, and records at most two per second.
const TIMED_ENTRIES: u64 = 4000;
const TIMED_MS: u64 = 2_000_000;

/// A claim: the digest that the leader had for a database after the log entry `index`. The digest is `None`
/// if the database did not exist then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderDigest {
    pub index: u64,
    pub digest: Option<u64>,
}

/// A range of log indexes, with both ends included, over which a database had the same digest. This is a row
/// of the leader's table `dqlite_digests`.
#[derive(Debug, Clone, Copy)]
pub struct DigestRange {
    pub first: u64,
    pub last: u64,
    pub digest: u64,
}

impl DigestRange {
    /// Returns the claim for a stream that is at `index`: the digest at `index`, or at the start of the
    /// period if that is later. `index` must not be after the period.
    pub fn claim(self, index: u64) -> LeaderDigest {
        LeaderDigest { index: self.first.max(index), digest: Some(self.digest) }
    }
}

/// The error that the leader and the backup have different digests after the entry with this index.
#[derive(Debug, PartialEq, Eq)]
pub struct Mismatch(pub u64);

/// Tracks the digest of the transactions that a backup has received, and checks the leader's claims as the
/// backup reaches their indexes.
#[derive(Default)]
pub struct HistoryVerifier {
    /// The digest after the last added transaction. `None` until [`HistoryVerifier::begin_with`] supplies the
    /// initial digest, which is known only when a base backup has been taken or the existing backup has been
    /// read.
    digest: Option<RunningDigest>,
    /// The transactions that were added while `digest` was `None`. To save memory, consecutive transactions
    /// are merged unless a claim lies between them. Each element has the index of its first transaction.
    pending: Vec<(u64, DigestChange)>,
    claims: Vec<LeaderDigest>,
    /// The index up to which all transactions have been added.
    reached: u64,
}

impl HistoryVerifier {
    /// Returns the digest if it is known and all claims have been checked.
    pub fn proven(&self) -> Option<&RunningDigest> {
        if self.claims.is_empty() { self.digest() } else { None }
    }

    /// Returns the digest if it is known, even if claims are still unchecked.
    pub fn digest(&self) -> Option<&RunningDigest> {
        self.digest.as_ref()
    }

    /// Adds a claim, to be checked when its index is reached. That index must not be before the index already
    /// reached.
    pub fn expect(&mut self, claim: LeaderDigest) {
        self.claims.push(claim);
    }

    /// Sets the digest of the state before the first added transaction. Then applies the pending
    /// transactions, and checks the claims that they pass.
    pub fn begin_with(&mut self, digest: RunningDigest) -> Result<(), Mismatch> {
        let reached = self.reached;
        self.digest = Some(digest);
        for (first_index, step) in std::mem::take(&mut self.pending) {
            self.reach(first_index - 1)?;
            if let Some(digest) = &mut self.digest {
                digest.apply(&step);
            }
        }
        self.reach(reached)
    }

    /// Adds the next transaction, after checking the claims before it.
    pub fn add(&mut self, step: DigestChange) -> Result<(), Mismatch> {
        self.reach(step.index - 1)?;
        let is_between = |last: &DigestChange| {
            self.claims.iter().any(|claim| (last.index..step.index).contains(&claim.index))
        };
        match (&mut self.digest, self.pending.last_mut()) {
            (Some(digest), _) => digest.apply(&step),
            (None, Some((_, last))) if !is_between(last) => last.append(step),
            (None, _) => self.pending.push((step.index, step)),
        }
        Ok(())
    }

    /// Records that all transactions up to `index` have been added. If the digest is known, checks the claims
    /// up to that index.
    pub fn reach(&mut self, index: u64) -> Result<(), Mismatch> {
        self.reached = index;
        let Some(digest) = self.digest.as_ref().map(RunningDigest::reported) else { return Ok(()) };
        for claim in self.claims.extract_if(.., |claim| claim.index <= index) {
            if claim.digest != digest {
                return Err(Mismatch(claim.index));
            }
        }
        Ok(())
    }
}

/// A snapshot of the leader's table `dqlite_status`. The leader's databases may already be ahead of this
/// status.
#[derive(Clone, Default)]
pub struct LeaderStatus {
    pub address: String,
    pub term: u64,
    /// When this status was received, in milliseconds since 1970 by the local clock.
    pub asked_ms: u64,
    pub uptime_ms: u64,
    pub applied_index: u64,
    pub last_index: u64,
    /// Index of the leader's snapshot. The leader's log has all entries after this index.
    pub snapshot_index: u64,
}

impl LeaderStatus {
    /// Finds the leader, and fetches its status.
    pub async fn ask(client: &Client) -> Result<LeaderStatus, Error> {
        let address = client.leader().await?.address;
        let StatusRow { term, uptime_ms, applied_index, last_index, snapshot_index, .. } =
            StatusRow::read(client, &address).await?;
        let asked_ms = milliseconds(SystemTime::now());
        Ok(LeaderStatus { address, term, asked_ms, uptime_ms, applied_index, last_index, snapshot_index })
    }

    /// Returns a log index that includes every commit acknowledged so far.
    pub async fn newest_index(client: &Client) -> Result<u64, Error> {
        Ok(LeaderStatus::ask(client).await?.last_index)
    }

    /// Returns whether the time in `transaction`, as reported by this leader, can be trusted as the commit
    /// time. The commit is known to have happened after `earliest_ms`.
    ///
    /// The Raft log contains no times. A server remembers in memory when it applied an entry, which can be
    /// much later than the commit. So the commit time is unknown if the leader has restarted or changed
    /// before the backup fetches the transaction. It is also unknown if the backup lags both by more than
    /// [`TIMED_ENTRIES`] log entries and by more than [`TIMED_MS`], about half an hour, because the leader
    /// has then forgotten the time. Such transactions can be restored only by their log index.
    pub fn knows_time(&self, transaction: Point, earliest_ms: u64) -> bool {
        let index = transaction.index();
        let time_ms = transaction.time_ms;
        // The entry is from an earlier leader, so this server may have applied it late, while catching up.
        let is_inherited = transaction.position.term < self.term;
        // The server may have applied the entry again after a restart. The term does not reveal this if the
        // server was always alone, because such a server keeps its term when it restarts.
        let started_ms = self.asked_ms.saturating_sub(self.uptime_ms);
        let is_replayed =
            earliest_ms < started_ms && time_ms < started_ms + REPLAY_MS && index <= self.last_index;
        let is_forgotten = index + TIMED_ENTRIES < self.last_index && time_ms + TIMED_MS < self.asked_ms;
        !(is_inherited || is_replayed || is_forgotten)
    }

    /// Returns the time up to which a backup is complete once it has `transaction`, if it was complete up to
    /// `earlier_ms` before. That is the time of the transaction, unless the clocks disagree. In that case,
    /// only a transaction that is newer than this status shows that the backup has caught up.
    pub fn complete_until_ms(&self, transaction: Point, earlier_ms: u64) -> u64 {
        if !is_future(transaction.time_ms) && !is_clearly_after(earlier_ms, transaction.time_ms) {
            transaction.time_ms
        } else if transaction.index() > self.last_index {
            now_ms()
        } else {
            earlier_ms.min(transaction.time_ms)
        }
    }

    /// Returns the claim that a stream at the position of `changes` must satisfy, or `None` if the leader has
    /// not applied that position yet.
    ///
    /// This differs from [`LeaderStatus::claim`] only if the database does not exist on the leader. The
    /// status tables cannot say since when, so this method reads `changes` to find the index of the deletion.
    ///
    /// `is_deleted` says that the stream has already passed the deletion. The claim is then for the stream's
    /// own position. A claim at the end of the log would lie ahead of the stream again after each change of
    /// leader, and with frequent elections the backup would never end.
    pub async fn exact_claim(
        &self,
        client: &Client,
        database: &str,
        mut changes: Changes,
        is_deleted: bool,
    ) -> Result<Option<LeaderDigest>, Error> {
        let index = changes.position().index;
        let mut claim = self.claim(client, database, index).await?;
        while claim.is_some_and(|claim| claim.digest.is_none()) {
            if is_deleted {
                return Ok(Some(LeaderDigest { index, digest: None }));
            }
            let change = changes.next().await?;
            let reached = changes.position().index;
            match change {
                Some(change) if is_deletion(&change) => {
                    return Ok(Some(LeaderDigest { index: change.position.index, digest: None }));
                }
                // The status is out of date, and the database may have been created since. Ask again.
                Some(_) if reached > self.applied_index => {
                    claim = self.claim(client, database, index).await?
                }
                None if reached >= self.applied_index => {
                    return Ok(Some(LeaderDigest { index: reached, digest: None }));
                }
                _ => {}
            }
        }
        Ok(claim)
    }

    /// Returns the leader's digest of `database` at `index`, or else at the first later index for which the
    /// leader knows a digest. Returns `None` if the leader has not applied `index` yet.
    ///
    /// If the database does not exist, the claim has no digest, and its index may be earlier than the real
    /// deletion. See [`LeaderStatus::exact_claim`].
    pub async fn claim(
        &self,
        client: &Client,
        database: &str,
        index: u64,
    ) -> Result<Option<LeaderDigest>, Error> {
        if self.applied_index < index {
            return Ok(None);
        }
        // Try the request for a single digest first. It is cheaper than reading the table, which has rows for
        // all databases.
        if let Some(digest) = client.past_digest(&self.address, database, index).await? {
            return Ok(Some(LeaderDigest { index, digest: Some(digest) }));
        }
        let periods = self.periods(client).await?.into_iter();
        let periods = periods.filter(|(name, period)| name == database && period.last >= index);
        let claims = periods.map(|(_, period)| period.claim(index));
        let Some(first) = claims.min_by_key(|claim| claim.index) else {
            // The database was deleted, or has never existed.
            return Ok(Some(LeaderDigest { index: self.applied_index, digest: None }));
        };
        Ok(Some(first))
    }

    /// Reads the leader's table `dqlite_digests`, which has the current digest and some earlier digests of
    /// each database. Leaves out the internal databases that hold the locks of `dqlite run`.
    pub async fn periods(&self, client: &Client) -> Result<Vec<(String, DigestRange)>, Error> {
        let period = |row: DigestRow| {
            let digest = u64::from_str_radix(&row.digest, 16).ok()?;
            Some((row.database, DigestRange { first: row.first_index, last: row.last_index, digest }))
        };
        let rows: Vec<DigestRow> = tables::read(client, &self.address).await?;
        Ok(rows.into_iter().filter(|row| !is_lock_database(&row.database)).filter_map(period).collect())
    }
}

/// Returns whether a transaction deletes its database. Such a transaction sets the page count in the database
/// header to 0.
fn is_deletion(change: &Change) -> bool {
    let first_page = change.pages.iter().rfind(|(number, _)| *number == 1);
    first_page.is_some_and(|(_, page)| page.get(28..32) == Some(&[0; 4]))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a database of two pages, the second of which is filled with this byte.
    fn state(fill: u8) -> RunningDigest {
        let mut digest = RunningDigest::default();
        for fill in [0, fill] {
            digest.push(&[fill; 4096]);
        }
        digest
    }

    /// Follows transactions 12, 15 and 18, which fill the second page with their index, from the state 10.
    fn follow(claim: LeaderDigest, is_late: bool) -> Result<bool, Mismatch> {
        let mut history = HistoryVerifier::default();
        if !is_late {
            history.begin_with(state(10))?;
        }
        history.expect(claim);
        for index in [12, 15, 18] {
            let mut step = DigestChange::new(index.into());
            step.write(2, &[index; 4096]);
            history.add(step)?;
        }
        history.reach(20)?;
        if is_late {
            assert!(history.proven().is_none());
            history.begin_with(state(10))?;
        }
        Ok(history.proven().is_some_and(|digest| digest.sum() == state(18).sum()))
    }

    #[test]
    fn a_leader_knows_the_times_of_its_own_recent_entries() {
        let leader = LeaderStatus {
            address: String::new(),
            term: 3,
            uptime_ms: 8_000_000,
            asked_ms: 9_000_000,
            applied_index: 9000,
            last_index: 9000,
            snapshot_index: 0,
        };
        let cases = [
            ("its own", (8000, 3, 2_000_000), 500, true),
            ("of an earlier leader", (8000, 2, 2_000_000), 1_500_000, false),
            ("at its start", (8000, 3, 1_000_900), 500, false),
            ("after a point since its start", (8000, 3, 1_000_900), 1_000_100, true),
            ("after the status", (9001, 3, 1_000_900), 500, true),
            ("old and far back", (100, 3, 2_000_000), 1_500_000, false),
            ("recent and far back", (100, 3, 8_900_000), 1_500_000, true),
        ];
        for (name, (index, term, time_ms), earliest_ms, is_known) in cases {
            assert_eq!(leader.knows_time(Point::new(index, term, time_ms), earliest_ms), is_known, "{name}");
        }
    }

    #[test]
    fn a_claim_is_compared_with_the_state_at_its_index_also_if_the_beginning_is_known_later() {
        for is_late in [false, true] {
            for (index, right) in [(10, 10), (11, 10), (12, 12), (14, 12), (15, 15), (17, 15), (20, 18)] {
                for fill in [10, 12, 15, 18] {
                    let expected = if fill == right { Ok(true) } else { Err(Mismatch(index)) };
                    let claim = LeaderDigest { index, digest: state(fill).reported() };
                    assert_eq!(follow(claim, is_late), expected, "{index} {fill} {is_late}");
                }
            }
            assert_eq!(
                follow(LeaderDigest { index: 21, digest: None }, is_late),
                Ok(false),
                "it is not reached"
            );
        }
    }
}
