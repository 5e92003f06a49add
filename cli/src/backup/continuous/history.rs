//! Proof that a cluster has the history of a backup.
//!
//! Index and term are no proof: a new cluster, or one that was started from an old copy, reaches the same
//! pair again. So the backup computes the digest of its state, and each new connection must be to a leader
//! that had the same digest there. A leader that has forgotten that digest is compared at the next index for
//! which it knows one. Nothing that the connection has brought is stored before.
//!
//! A leader knows the digests of the last 16,384 entries that it has applied since its start. After a gap
//! there may be nothing to compare. The backup then begins with a copy, unless it has met another history
//! before, or the cluster has another id.

use std::time::SystemTime;

use dqlite::tooling::lock_database::is_lock_database;
use dqlite::{Change, Changes, Client, Error, Row};

use crate::backup::archive::{Digest, DigestChange, Point};
use crate::backup::time::milliseconds;

/// Time after its start within which a server is taken to have applied its log again.
const REPLAY_MS: u64 = 60_000;
/// Number of entries and time for which a server at least remembers when it has applied an entry. It keeps
/// 4096 such times, and notes at most two in a second.
const TIMED_ENTRIES: u64 = 4000;
const TIMED_MS: u64 = 2_000_000;

/// Digest that a leader had after a log entry; `None` if it did not have the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderDigest {
    pub index: u64,
    pub digest: Option<u64>,
}

/// Digest that a database had from one index to another.
#[derive(Debug, Clone, Copy)]
pub struct Period {
    pub first: u64,
    pub last: u64,
    pub digest: u64,
}

impl Period {
    /// Returns the claim for a stream at this index, which must not be after the period.
    pub fn claim(self, index: u64) -> LeaderDigest {
        LeaderDigest { index: self.first.max(index), digest: Some(self.digest) }
    }
}

/// Finding that the cluster had another digest after the entry with this index.
#[derive(Debug, PartialEq, Eq)]
pub struct Mismatch(pub u64);

/// Digest of what a backup has received, and the claims that it has not reached.
#[derive(Default)]
pub struct History {
    /// Digest after the last change; `None` while the copy is received or the backup is read.
    digest: Option<Digest>,
    /// Changes that were received meanwhile, joined between two claims, each with the index of its first one.
    pending: Vec<(u64, DigestChange)>,
    claims: Vec<LeaderDigest>,
    /// Index up to which all changes were added.
    reached: u64,
}

impl History {
    /// Returns the digest if the cluster is known to have this history.
    pub fn proven(&self) -> Option<&Digest> {
        if self.claims.is_empty() { self.digest() } else { None }
    }

    /// Returns the digest, once that of the beginning is known.
    pub fn digest(&self) -> Option<&Digest> {
        self.digest.as_ref()
    }

    /// Adds a claim, which must not be about an index before the reached one.
    pub fn expect(&mut self, claim: LeaderDigest) {
        self.claims.push(claim);
    }

    /// Sets the digest of the state before the first change.
    pub fn begin_with(&mut self, digest: Digest) -> Result<(), Mismatch> {
        let reached = self.reached;
        self.digest = Some(digest);
        for (first_index, step) in std::mem::take(&mut self.pending) {
            self.reach(first_index - 1)?;
            self.digest.iter_mut().for_each(|digest| digest.apply(&step));
        }
        self.reach(reached)
    }

    /// Adds the next change.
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

    /// Notes that all changes up to this index were added, and checks the claims up to there.
    pub fn reach(&mut self, index: u64) -> Result<(), Mismatch> {
        self.reached = index;
        let Some(digest) = self.digest.as_ref().map(Digest::reported) else { return Ok(()) };
        let mut due = self.claims.extract_if(.., |claim| claim.index <= index);
        due.find(|claim| claim.digest != digest).map_or(Ok(()), |claim| Err(Mismatch(claim.index)))
    }
}

/// Status of the leader. It may be older than the state of its databases.
#[derive(Clone, Default)]
pub struct Leader {
    pub address: String,
    pub term: u64,
    /// Times of its start and of this status, in milliseconds since 1970.
    started_ms: u64,
    pub asked_ms: u64,
    pub applied_index: u64,
    pub last_index: u64,
    /// Index after which its log is complete.
    pub snapshot_index: u64,
}

impl Leader {
    /// Asks the leader.
    pub async fn ask(client: &Client) -> Result<Leader, Error> {
        let address = client.leader().await?.address;
        let rows = client.status_of(&address, "dqlite_status").await?;
        let index = |name| rows.first().map_or(Ok(0), |row| row.get(name));
        let applied_index = index("applied_index")?;
        let last_index = index("last_index")?;
        let term = index("term")?;
        let snapshot_index = index("snapshot_index")?;
        let asked_ms = milliseconds(SystemTime::now());
        let started_ms = asked_ms.saturating_sub(index("uptime_ms")?);
        Ok(Leader { address, term, started_ms, asked_ms, applied_index, last_index, snapshot_index })
    }

    /// Returns an index that includes every acknowledged commit. The status of a leader before 0.1.2 lacks
    /// those of the last half second, but its digests have them.
    pub async fn newest_index(client: &Client) -> Result<u64, Error> {
        let leader = Leader::ask(client).await?;
        let periods = leader.periods(client).await?;
        Ok(periods.iter().map(|(_, period)| period.last).fold(leader.last_index, u64::max))
    }

    /// Whether the time that the leader tells for a transaction is that of the commit, which is known to be
    /// after `earliest_ms`. The log has no times: a server tells when it has applied an entry.
    pub fn knows_time(&self, transaction: Point, earliest_ms: u64) -> bool {
        let index = transaction.index();
        let time_ms = transaction.time_ms;
        // It may have applied the entry of another leader while it caught up.
        let is_inherited = transaction.position.term < self.term;
        // A server that was always alone keeps its term when it restarts.
        let is_replayed = earliest_ms < self.started_ms
            && time_ms < self.started_ms + REPLAY_MS
            && index <= self.last_index;
        let is_forgotten = index + TIMED_ENTRIES < self.last_index && time_ms + TIMED_MS < self.asked_ms;
        !(is_inherited || is_replayed || is_forgotten)
    }

    /// Returns the claim that a stream from the position of `changes` must meet, or `None` if the leader has
    /// not applied that yet. The status cannot tell since when a database is deleted, so the log is asked,
    /// unless the stream has passed the deletion: that claim would lie ahead of it again with each leader.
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
                // The database may have been created meanwhile.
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

    /// Returns the leader's digest of a database at this index, or else at the first later one that it knows.
    /// Returns `None` if it has not applied this index yet. The index of a claim without a digest may be too
    /// early.
    pub async fn claim(
        &self,
        client: &Client,
        database: &str,
        index: u64,
    ) -> Result<Option<LeaderDigest>, Error> {
        if self.applied_index < index {
            return Ok(None);
        }
        // This spares the table, which has all databases.
        if let Some(digest) = client.past_digest(&self.address, database, index).await? {
            return Ok(Some(LeaderDigest { index, digest: Some(digest) }));
        }
        let periods = self.periods(client).await?.into_iter();
        let periods = periods.filter(|(name, period)| name == database && period.last >= index);
        let claims = periods.map(|(_, period)| period.claim(index));
        let Some(first) = claims.min_by_key(|claim| claim.index) else {
            // The database is deleted, or was never there.
            return Ok(Some(LeaderDigest { index: self.applied_index, digest: None }));
        };
        Ok(Some(first))
    }

    /// Returns the digests that the leader tells of all databases.
    pub async fn periods(&self, client: &Client) -> Result<Vec<(String, Period)>, Error> {
        let period = |row: &Row| {
            let first = row.get("first_index").ok()?;
            let last = row.get("last_index").ok()?;
            let digest = u64::from_str_radix(&row.get::<String>("digest").ok()?, 16).ok()?;
            let name = row.get::<String>("database").ok().filter(|name| !is_lock_database(name))?;
            Some((name, Period { first, last, digest }))
        };
        Ok(client.status_of(&self.address, "dqlite_digests").await?.iter().filter_map(period).collect())
    }
}

/// Whether a transaction deletes its database, which then declares the size 0.
fn is_deletion(change: &Change) -> bool {
    let first_page = change.pages.iter().rfind(|(number, _)| *number == 1);
    first_page.is_some_and(|(_, page)| page.get(28..32) == Some(&[0; 4]))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a database of two pages, the second of which is filled with this byte.
    fn state(fill: u8) -> Digest {
        let mut digest = Digest::default();
        [0, fill].iter().for_each(|fill| digest.push(&[*fill; 4096]));
        digest
    }

    /// Follows transactions 12, 15 and 18, which fill the second page with their index, from the state 10.
    fn follow(claim: LeaderDigest, is_late: bool) -> Result<bool, Mismatch> {
        let mut history = History::default();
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
        let leader = Leader {
            address: String::new(),
            term: 3,
            started_ms: 1_000_000,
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
