use super::*;
use crate::db::{Leadership, SessionRequest};
use crate::vfs::{PageRef, Vfs};
use tokio::sync::mpsc;

/// Connection to a leader that has not applied the last transaction of its predecessor.
struct NewLeader {
    connection: PageConnection,
    /// Version that this transaction has produced.
    version: Version,
}

impl NewLeader {
    /// Also starts a task that applies the transaction when it is asked to confirm a read.
    fn elect() -> NewLeader {
        let vfs = Arc::new(Vfs::register(u32::MAX).unwrap());
        let predecessor = vfs.create_database("predecessor").unwrap();
        let mut page = *predecessor.capture().pages[0].load();
        page[PAGE_SIZE - 1] = 7;
        let transaction = [(1, PageRef::new(page))];
        vfs.set_index(5);
        predecessor.append(&transaction).unwrap();
        let version = Version { index: 5, digest: predecessor.head().digest };
        let leadership = Arc::<Leadership>::default();
        leadership.begin();
        let (requests, mut received) = mpsc::unbounded_channel();
        let resources = Arc::new(Resources::new(vfs, leadership.clone(), Arc::default(), requests));
        let connection = PageConnection::open(&resources, &"db".into()).unwrap();
        let database = connection.database.clone();
        tokio::spawn(async move {
            let Some(SessionRequest::Read { done, .. }) = received.recv().await else { return };
            database.vfs.append(&transaction).unwrap();
            leadership.publish(true, u64::MAX);
            done.send(Ok(())).unwrap();
        });
        NewLeader { connection, version }
    }
}

#[tokio::test]
async fn a_read_waits_until_a_new_leader_has_applied_its_version() {
    let NewLeader { connection, version } = NewLeader::elect();
    let mut out = BytesMut::new();
    connection.read(version, 1, 1, &mut out).await.unwrap();
    assert_eq!(out.last(), Some(&7));
    let unknown = Version { digest: 1, ..version };
    assert_eq!(connection.read(unknown, 1, 1, &mut out).await, Err(failure::VERSION_LOST.into()));
}

#[tokio::test]
async fn a_new_leader_does_not_take_the_version_of_a_lock_for_an_old_one() {
    let NewLeader { mut connection, version } = NewLeader::elect();
    assert_eq!(connection.lock(version, Duration::ZERO, Wants::default()).await.unwrap().version, version);
}
