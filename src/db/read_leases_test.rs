//! Tests of read leases, on a leader whose Raft thread commits as soon as it may, and whose clock is paused.

use super::*;
use crate::config::CHECKPOINT_THRESHOLD_FRAMES;
use crate::db::{ClientState, DatabaseConnection};
use crate::vfs::Vfs;
use crate::wire::tuple::WireParams;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

const PROMISED: Duration = Duration::from_millis(100);
const WRITE: &str = "BEGIN; CREATE TABLE IF NOT EXISTS t (n); INSERT INTO t VALUES (1); COMMIT";

struct Leader {
    resources: Arc<Resources>,
    database: Arc<ReplicatedDatabase>,
}

impl Leader {
    fn new() -> Leader {
        let vfs = Arc::new(Vfs::register(CHECKPOINT_THRESHOLD_FRAMES).unwrap());
        let (sender, mut requests) = mpsc::unbounded_channel();
        let resources = Arc::new(Resources::new(vfs, Arc::default(), Arc::default(), sender));
        resources.leadership.begin();
        resources.leadership.publish(true, u64::MAX);
        tokio::spawn(async move {
            while let Some(request) = requests.recv().await {
                match request {
                    SessionRequest::Propose(proposal) => drop(tokio::spawn(async move {
                        while proposal.database.is_leased(true) {
                            sleep(ms(1)).await;
                        }
                        proposal.database.publish(proposal.transaction).unwrap();
                        let _ = proposal.done.send(Ok(()));
                    })),
                    SessionRequest::Read { done, .. } => drop(done.send(Ok(()))),
                    SessionRequest::ReadLease { done, .. } => drop(done.send(Ok(PROMISED))),
                }
            }
        });
        Leader { database: resources.registry.open(&"db".into()).unwrap(), resources }
    }

    async fn lease(&self) -> Option<ReadLease> {
        ReadLease::request(&self.resources, &self.database).await.unwrap()
    }

    /// Executes SQL in a new session, which is returned with the time that it took.
    fn execute(&self, sql: &'static str) -> JoinHandle<(Duration, DatabaseConnection)> {
        let watch = Arc::new(|| ClientState::Waiting);
        let mut session = DatabaseConnection::open(&self.resources, &"db".into(), watch).unwrap();
        tokio::spawn(async move {
            let begin = Instant::now();
            session.exec_sql(sql.into(), WireParams::none()).await.unwrap();
            (begin.elapsed(), session)
        })
    }

    /// Returns the figures `held`, `granted`, `recalls` and `lapsed`.
    fn figures(&self) -> [u64; 4] {
        let LeaseStats { held, granted, recalls, lapsed, .. } = &*self.resources.leases;
        [held, granted, recalls, lapsed].map(|figure| figure.load(Ordering::Relaxed))
    }
}

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

#[tokio::test(start_paused = true)]
async fn a_transaction_recalls_all_leases_at_once_and_is_committed_after_the_last_return() {
    let leader = Leader::new();
    let first = leader.lease().await.unwrap();
    let second = leader.lease().await.unwrap();
    assert_eq!((first.duration(), leader.figures()), (PROMISED, [2, 2, 0, 0]));
    let begin = Instant::now();
    let writer = leader.execute(WRITE);
    tokio::join!(first.due(), second.due());
    assert_eq!((begin.elapsed(), leader.database.proposed()), (Duration::ZERO, 1));
    first.give_back();
    sleep(ms(7)).await;
    assert!(leader.database.vfs.is_new(), "the commit has not waited");
    second.give_back();
    assert!(writer.await.unwrap().0 <= ms(8));
    assert_eq!(leader.figures(), [0, 2, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_has_answered_gets_its_next_lease_with_the_outcome() {
    let leader = Leader::new();
    let quick = leader.lease().await.unwrap();
    let slow = leader.lease().await.unwrap();
    let writer = leader.execute(WRITE);
    quick.due().await;
    quick.give_back();
    let answer_late = async {
        sleep(TOLERATED_DELAY).await;
        slow.give_back();
    };
    let (next, ()) = tokio::join!(leader.lease(), answer_late);
    assert!(next.is_some() && leader.database.vfs.exists());
    writer.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_silent_holder_delays_one_write_and_prevents_leases_for_ten_times_as_long() {
    for is_connected in [false, true] {
        let leader = Leader::new();
        let mut lease = leader.lease().await;
        if !is_connected {
            lease = None;
        }
        let writer = leader.execute(WRITE);
        sleep(PROMISED / 2).await;
        // A lease that is known to be lost holds no entry of the log, which would delay other databases.
        assert_eq!(leader.database.proposed(), u64::from(is_connected));
        assert_eq!(writer.await.unwrap().0, PROMISED);
        drop(lease);
        assert_eq!(leader.execute(WRITE).await.unwrap().0, Duration::ZERO);
        sleep((PROMISED - TOLERATED_DELAY) * 10 - 2 * GRANT_WAIT).await;
        assert!(leader.lease().await.is_none());
        assert_eq!(leader.figures(), [0, 1, 1, 1]);
        sleep(2 * GRANT_WAIT).await;
        assert!(leader.lease().await.is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn the_pauses_of_all_databases_add_up_but_delays_at_the_same_time_count_once() {
    let figures = LeaseStats::default();
    let at = |count| Instant::now() + ms(count);
    assert_eq!(figures.pause_after(at(0), at(10)), at(110));
    assert_eq!(figures.pause_after(at(5), at(10)), at(110));
    assert_eq!(figures.pause_after(at(20), at(30)), at(210));
    assert_eq!(figures.pause_after(at(300), at(301)), at(311));
}

#[tokio::test(start_paused = true)]
async fn an_open_transaction_prevents_no_lease_and_recalls_none_before_its_commit() {
    let leader = Leader::new();
    let begin = Instant::now();
    let earlier = leader.lease().await.unwrap();
    let (_, mut session) = leader.execute("BEGIN IMMEDIATE; CREATE TABLE t (n)").await.unwrap();
    let later = leader.lease().await.unwrap();
    let holders = async {
        tokio::join!(earlier.due(), later.due());
        assert_eq!(begin.elapsed(), ms(5));
        earlier.give_back();
        later.give_back();
    };
    let commit = async {
        sleep(ms(5)).await;
        session.exec_sql("COMMIT".into(), WireParams::none()).await.unwrap();
    };
    tokio::join!(holders, commit);
}

#[tokio::test(start_paused = true)]
async fn readers_recall_nothing_and_a_lease_is_due_after_half_of_its_time() {
    let leader = Leader::new();
    let begin = Instant::now();
    let lease = leader.lease().await.unwrap();
    leader.execute("BEGIN; SELECT * FROM sqlite_schema; COMMIT").await.unwrap();
    lease.due().await;
    assert_eq!(begin.elapsed(), PROMISED / 2);
    lease.give_back();
    assert_eq!(leader.execute(WRITE).await.unwrap().0, Duration::ZERO);
    assert_eq!(leader.figures(), [0, 1, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn the_number_of_holders_is_limited() {
    let leader = Leader::new();
    let mut leases = Vec::new();
    while let Some(lease) = leader.lease().await {
        leases.push(lease);
        assert!(leases.len() <= HOLDERS_MAX);
    }
    assert_eq!(leases.len(), HOLDERS_MAX);
    leases.remove(0).give_back();
    assert!(leader.lease().await.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_lease_keeps_an_empty_database_until_it_is_over() {
    let leader = Leader::new();
    drop(leader.lease().await.unwrap());
    leader.resources.registry.close(&leader.database);
    assert!(timeout(PROMISED / 2, leader.execute("BEGIN IMMEDIATE; ROLLBACK")).await.is_err());
    sleep(PROMISED).await;
    assert!(leader.resources.registry.get(b"db").is_none());
}
