//! Tests of read leases, on a leader whose Raft thread commits at once and whose clock is paused.

use super::*;
use crate::config::CHECKPOINT_THRESHOLD_FRAMES;
use crate::db::{ClientState, DatabaseConnection};
use crate::vfs::Vfs;
use crate::wire::tuple::Params;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

const PROMISED: Duration = Duration::from_millis(100);
const WRITE: &str = "CREATE TABLE IF NOT EXISTS t (n); INSERT INTO t VALUES (1)";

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
                    SessionRequest::Propose(proposal) => {
                        proposal.database.publish(proposal.transaction).unwrap();
                        let _ = proposal.done.send(Ok(()));
                    }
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
            session.exec_sql(sql.into(), Params::none()).await.unwrap();
            (begin.elapsed(), session)
        })
    }

    /// Returns the figures `held`, `granted`, `recalls` and `lapsed`.
    fn figures(&self) -> [u64; 4] {
        let LeaseFigures { held, granted, recalls, lapsed, .. } = &*self.resources.leases;
        [held, granted, recalls, lapsed].map(|figure| figure.load(Ordering::Relaxed))
    }
}

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

#[tokio::test(start_paused = true)]
async fn a_writer_recalls_all_leases_at_once_and_waits_for_the_last_return() {
    let leader = Leader::new();
    let first = leader.lease().await.unwrap();
    let second = leader.lease().await.unwrap();
    assert_eq!((first.duration(), leader.figures()), (PROMISED, [2, 2, 0, 0]));
    let begin = Instant::now();
    let writer = leader.execute(WRITE);
    tokio::join!(first.due(), second.due());
    assert_eq!(begin.elapsed(), Duration::ZERO);
    first.give_back();
    sleep(ms(7)).await;
    assert!(leader.database.vfs.is_new(), "the writer has not waited");
    second.give_back();
    assert_eq!(writer.await.unwrap().0, ms(7));
    assert_eq!(leader.figures(), [0, 2, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_lost_holder_delays_one_write_and_prevents_leases_for_ten_times_as_long() {
    let leader = Leader::new();
    drop(leader.lease().await.unwrap());
    assert_eq!(leader.execute(WRITE).await.unwrap().0, PROMISED);
    assert_eq!(leader.execute(WRITE).await.unwrap().0, Duration::ZERO);
    sleep(PROMISED * 10 - 2 * GRANT_WAIT).await;
    assert!(leader.lease().await.is_none());
    assert_eq!(leader.figures(), [0, 1, 1, 1]);
    sleep(2 * GRANT_WAIT).await;
    assert!(leader.lease().await.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_writer_that_gives_up_leaves_the_lease_to_the_next_one() {
    let leader = Leader::new();
    let _lease = leader.lease().await.unwrap();
    let impatient = leader.execute(WRITE);
    sleep(ms(30)).await;
    impatient.abort();
    assert!(impatient.await.is_err());
    assert_eq!(leader.execute(WRITE).await.unwrap().0, PROMISED - ms(30));
}

#[tokio::test(start_paused = true)]
async fn a_lease_waits_for_the_end_of_a_short_transaction_and_is_refused_during_a_long_one() {
    let leader = Leader::new();
    let (_, mut session) = leader.execute("BEGIN IMMEDIATE; CREATE TABLE t (n)").await.unwrap();
    assert!(leader.lease().await.is_none());
    let commit = async {
        sleep(ms(5)).await;
        session.exec_sql("COMMIT".into(), Params::none()).await.unwrap();
        Instant::now()
    };
    let (lease, committed_at) = tokio::join!(leader.lease(), commit);
    assert_eq!(committed_at.elapsed(), QUIET);
    // The client counts from its request, so the wait is a part of the duration.
    assert_eq!(lease.unwrap().duration(), ms(5) + QUIET + PROMISED);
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
