//! Tests of the states of a connection, with the calls of SQLite and a cluster in memory.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use dqlite_client::main_file::codes::{BUSY_RECOVERY, FULL};
use dqlite_client::main_file::wal::{
    FRAME_BYTES, FRAME_HEADER_BYTES, HEADER_BYTES, MAGIC, MEMORY_FRAMES, checksum,
};
use dqlite_client::main_file::{CommitPages, TransactionView, Version, first_page};
use dqlite_client::pages::CommitTicket;
use parking_lot::Mutex;

use super::LockKind::{Exclusive, Shared, Unlock};
use super::*;
use crate::records::{Inherited, MountRecords};

#[path = "../../client/src/main_file/wal_writer_test.rs"]
mod writer;

use writer::{ORDERS, Order, Write, Writer, page_of_frame};

const PROCESS: LockOwnerId = 1;
const CHILD: LockOwnerId = 2;
const CHECKPOINT_BYTE: u64 = 121;
const RECOVERY_BYTE: u64 = 122;
const READ_BYTE: u64 = 124;

/// Database whose pages differ in their first byte, and whose schema is empty.
#[derive(Default)]
struct Cluster {
    pages: Vec<u8>,
    commits: u64,
    /// Pages of the open read transaction.
    snapshot: Option<Vec<u8>>,
    is_locked: bool,
    /// Pages of each version that was shown, and the version that the client reads.
    history: BTreeMap<u64, Vec<u8>>,
    bookmark: Bookmark,
    /// Whether the answer to a commit lacks its version.
    hides_version: bool,
    requests: usize,
    /// Number of the request that fails, and its code.
    fault: Option<(usize, i32)>,
}

impl Cluster {
    fn request(&mut self) -> Result<(), Error> {
        self.requests += 1;
        match self.fault {
            Some((request, code)) if request == self.requests => Err(error(code, "planted")),
            _ => Ok(()),
        }
    }

    fn show(&mut self) -> TransactionView {
        self.snapshot = Some(self.pages.clone());
        let version = Version { index: self.commits + 1, digest: self.commits + 1 };
        self.history.insert(version.index, self.pages.clone());
        self.bookmark =
            Bookmark { version, size: self.pages.len() as u32, exists: true, is_overtaken: false };
        TransactionView {
            serial: self.commits + 1,
            generation: 0,
            version,
            size: self.pages.len() as u32,
            exists: true,
        }
    }
}

struct Client(Arc<Mutex<Cluster>>);

impl PageSource for Client {
    fn begin_read(&mut self) -> Result<TransactionView, Error> {
        let mut cluster = self.0.lock();
        cluster.request()?;
        Ok(cluster.show())
    }

    fn read(&mut self, number: u32, offset: usize, buffer: &mut [u8]) -> Result<(), Error> {
        let mut cluster = self.0.lock();
        cluster.request()?;
        let mut page = first_page::empty();
        page[0] = cluster.snapshot.as_ref().expect("a transaction is open")[number as usize - 1];
        buffer.copy_from_slice(&page[offset..offset + buffer.len()]);
        Ok(())
    }

    fn lock(&mut self) -> Result<(), Error> {
        let mut cluster = self.0.lock();
        cluster.request()?;
        if cluster.snapshot.as_ref() != Some(&cluster.pages) {
            return Err(error(BUSY_SNAPSHOT, "it has changed"));
        }
        cluster.is_locked = true;
        Ok(())
    }

    fn wait_for_lock(&mut self, _: Duration) -> Result<bool, Error> {
        unreachable!("the mount never waits for the lock")
    }

    fn commit(&mut self, pages: &CommitPages<'_>) -> Result<TransactionView, Error> {
        let size = pages.size;
        let mut cluster = self.0.lock();
        assert!(cluster.is_locked, "a commit needs the lock");
        let answer = cluster.request();
        cluster.is_locked = answer.as_ref().is_err_and(is_busy);
        answer?;
        if cluster.snapshot.as_ref() != Some(&cluster.pages) {
            return Err(error(IOERR_WRITE, "it has changed"));
        }
        cluster.pages.resize(size as usize, 0);
        for position in 0..pages.count() {
            cluster.pages[pages.number(position) as usize - 1] = pages.page(position, &mut None)?[0];
        }
        cluster.commits += 1;
        if !cluster.hides_version {
            return Ok(cluster.show());
        }
        cluster.bookmark.is_overtaken = true;
        Ok(TransactionView { size, exists: true, ..TransactionView::default() })
    }

    fn unlock(&mut self) {
        self.0.lock().is_locked = false;
    }

    fn keep_lock(&mut self, _: bool) {}

    fn end(&mut self) {
        self.unlock();
        self.0.lock().snapshot = None;
    }

    fn bookmark(&self) -> Bookmark {
        self.0.lock().bookmark
    }

    fn resume(&mut self, bookmark: Bookmark, _: Option<CommitTicket>) {
        let mut cluster = self.0.lock();
        cluster.snapshot = Some(cluster.history[&bookmark.version.index].clone());
        cluster.bookmark = bookmark;
    }

    fn assume_lock(&mut self) {
        self.0.lock().is_locked = true;
    }

    fn renew_lock(&mut self) -> Result<(), Error> {
        self.lock()
    }
}

fn saved_in(files: &[OwnedFd; 2]) -> SavedConnection {
    open_records(files).0
}

fn open_records([records, spill]: &[OwnedFd; 2]) -> (SavedConnection, Arc<MountRecords>) {
    let records = MountRecords::with_spill_file(records, Some(spill)).unwrap();
    (SavedConnection::open(2, &mut Inherited::take(&records).unwrap()).unwrap(), records)
}

/// Moments at which the worker ends.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Crashes {
    Never,
    AfterEachAnswer,
    /// Also before the answer, so that the next worker runs the call again.
    BeforeEachAnswer,
}

const CRASHES: [Crashes; 3] = [Crashes::Never, Crashes::AfterEachAnswer, Crashes::BeforeEachAnswer];

/// Calls that SQLite makes on one connection.
struct Sqlite {
    connection: MountConnection,
    cluster: Arc<Mutex<Cluster>>,
    process: LockOwnerId,
    order: Order,
    writer: Writer,
    /// Sizes of the database in the headers that were stored.
    headers: Vec<u32>,
    last_change: Option<WalIndexEdit>,
    /// The file of the records, and the spill file.
    records: [OwnedFd; 2],
    crashes: Crashes,
    /// Whether each worker erases the storage that it frees, as a real worker does.
    erases: bool,
}

impl Sqlite {
    /// Returns a connection to a database with three pages, which has only opened the main file.
    fn unlocked(order: Order, may_write: bool) -> Sqlite {
        let cluster = Arc::new(Mutex::new(Cluster { pages: vec![10, 20, 30], ..Cluster::default() }));
        let records = [(); 2].map(|()| tempfile::tempfile().unwrap().into());
        let connection =
            MountConnection::new(Box::new(Client(cluster.clone())), saved_in(&records), 3, may_write);
        Sqlite {
            connection,
            cluster,
            process: PROCESS,
            order,
            writer: Writer::new(order),
            headers: Vec::new(),
            last_change: None,
            records,
            crashes: Crashes::Never,
            erases: false,
        }
    }

    /// Returns an idle connection that has had one transaction.
    fn open(order: Order) -> Sqlite {
        let mut sqlite = Sqlite::unlocked(order, true);
        sqlite.open_wal();
        sqlite.begin_write();
        sqlite.end();
        sqlite.headers.clear();
        sqlite.cluster.lock().requests = 0;
        sqlite
    }

    fn open_wal(&mut self) {
        self.lock_main(Shared, SHARED_BYTE).unwrap();
        assert_eq!(self.format_version(), 2);
        assert!(self.connection.seems_locked(self.process, &(IN_USE_BYTE..=IN_USE_BYTE)));
        self.lock(Shared, IN_USE_BYTE).unwrap();
        assert!(!self.connection.seems_locked(self.process, &(IN_USE_BYTE..=IN_USE_BYTE)));
    }

    fn format_version(&mut self) -> u8 {
        let mut page = [0; PAGE_SIZE];
        self.connection.read_main(Some(self.process), 0, &mut page).unwrap();
        page[19]
    }

    fn call<T>(&mut self, mut call: impl FnMut(&mut Sqlite) -> Result<T, Error>) -> Result<T, i32> {
        if self.crashes == Crashes::BeforeEachAnswer {
            let _ = call(self);
            self.hand_over();
        }
        let result = call(self);
        if self.crashes != Crashes::Never {
            self.hand_over();
        }
        result.map_err(|error| error.code)
    }

    fn lock_main(&mut self, kind: LockKind, byte: u64) -> Result<(), i32> {
        let lock = FcntlLock { owner: self.process, kind, bytes: byte..=byte };
        self.call(|sqlite| sqlite.connection.lock_main(&lock))
    }

    fn lock(&mut self, kind: LockKind, byte: u64) -> Result<(), i32> {
        let lock = FcntlLock { owner: self.process, kind, bytes: byte..=byte };
        self.call(|sqlite| {
            sqlite.connection.lock_index(&lock, &mut |change| {
                if let WalIndexEdit::Restart { pages, .. } = change {
                    sqlite.headers.push(pages);
                    sqlite.writer = Writer::new(sqlite.order);
                }
                sqlite.last_change = Some(change);
                Ok(())
            })
        })
    }

    /// Takes the read lock, and does so again if the header has changed.
    fn begin(&mut self) -> Result<(), i32> {
        let headers = self.headers.len();
        self.lock(Shared, READ_BYTE)?;
        if self.headers.len() > headers {
            self.lock(Unlock, READ_BYTE)?;
            self.lock(Shared, READ_BYTE)?;
        }
        assert!(self.headers.len() <= headers + 1, "SQLite would lock again and again");
        Ok(())
    }

    fn end(&mut self) {
        self.lock(Unlock, WRITE_BYTE).unwrap();
        self.lock(Unlock, READ_BYTE).unwrap();
    }

    fn read(&mut self, number: u32) -> Result<u8, i32> {
        let mut page = [0; PAGE_SIZE];
        self.call(|sqlite| {
            sqlite.connection.read_main(Some(sqlite.process), page_offset(number), &mut page)
        })?;
        Ok(page[0])
    }

    fn read_frame(&mut self, frame: usize) -> Result<u8, i32> {
        let mut page = [0; PAGE_SIZE];
        self.call(|sqlite| {
            sqlite.connection.read_wal(Some(sqlite.process), page_of_frame(frame), &mut page)
        })?;
        Ok(page[0])
    }

    fn play(&mut self, writes: &[Write]) -> Result<(), i32> {
        let process = Some(self.process);
        writes
            .iter()
            .try_for_each(|(at, bytes)| self.call(|sqlite| sqlite.connection.write_wal(process, *at, bytes)))
    }

    fn write(&mut self, number: u32, content: u8, size: u32) -> Result<(), i32> {
        let writes = self.writer.frame(number, content, size);
        self.play(&writes)
    }

    fn begin_write(&mut self) {
        self.begin().unwrap();
        self.lock(Exclusive, WRITE_BYTE).unwrap();
    }

    /// Gives the connection to another process.
    fn hand_over(&mut self) {
        self.connection.save();
        let mut client = Client(self.cluster.clone());
        client.end();
        let (saved, records) = open_records(&self.records);
        let old = std::mem::replace(&mut self.connection, MountConnection::resume(Box::new(client), saved));
        if self.erases {
            records.own();
            // A killed worker runs no destructors.
            std::mem::forget(old);
        }
    }

    /// Returns a connection in exclusive mode that has committed once.
    fn exclusive(order: Order) -> Sqlite {
        let mut sqlite = Sqlite::unlocked(order, true);
        sqlite.lock_main(Shared, SHARED_BYTE).unwrap();
        sqlite.lock_main(Exclusive, SHARED_BYTE).unwrap();
        assert!(sqlite.cluster.lock().is_locked);
        sqlite.write(2, 21, 3).unwrap();
        sqlite
    }

    fn commit_elsewhere(&self, pages: &[u8]) {
        let mut cluster = self.cluster.lock();
        cluster.pages = pages.into();
        cluster.commits += 1;
    }

    fn pages(&self) -> Vec<u8> {
        self.cluster.lock().pages.clone()
    }

    fn is_idle(&self) -> bool {
        let cluster = self.cluster.lock();
        cluster.snapshot.is_none() && !cluster.is_locked && self.connection.state.holder.is_none()
    }
}

#[test]
fn a_read_of_the_same_view_stores_no_header() {
    let mut sqlite = Sqlite::open(Order::HeaderFirst);
    sqlite.begin().unwrap();
    assert_eq!(sqlite.read(2), Ok(20));
    sqlite.end();
    assert!(sqlite.headers.is_empty() && sqlite.is_idle());
    assert_eq!(sqlite.read(1), Err(IOERR_READ), "a read without a lock");
}

#[test]
fn another_view_stores_a_header_and_stays_while_sqlite_locks_again() {
    let mut sqlite = Sqlite::open(Order::HeaderFirst);
    sqlite.commit_elsewhere(&[10, 21, 30, 40]);
    sqlite.lock(Shared, READ_BYTE).unwrap();
    sqlite.lock(Unlock, READ_BYTE).unwrap();
    sqlite.commit_elsewhere(&[10, 22, 30, 40]);
    sqlite.lock(Shared, READ_BYTE).unwrap();
    assert_eq!(sqlite.read(2), Ok(21));
    assert_eq!(sqlite.headers, [4]);
    assert_eq!(sqlite.connection.main_bytes(), 4 * PAGE_SIZE as u64);
    assert_eq!(sqlite.lock(Exclusive, WRITE_BYTE), Err(BUSY_SNAPSHOT));
    assert_eq!(sqlite.read(2), Ok(21), "a refused lock leaves the transaction as it was");
    sqlite.end();
    assert!(sqlite.is_idle());
}

#[test]
fn a_header_that_cannot_be_stored_refuses_the_lock_and_is_stored_later() {
    let mut sqlite = Sqlite::open(Order::HeaderFirst);
    sqlite.commit_elsewhere(&[10, 21]);
    let lock = FcntlLock { owner: PROCESS, kind: Shared, bytes: READ_BYTE..=READ_BYTE };
    let mut store = |change| match change {
        WalIndexEdit::Restart { .. } => Err(error(IOERR_LOCK, "planted")),
        _ => Ok(()),
    };
    assert!(sqlite.connection.lock_index(&lock, &mut store).is_err());
    assert!(sqlite.is_idle());
    sqlite.begin().unwrap();
    assert_eq!(sqlite.headers, [2]);
}

#[test]
fn the_write_of_the_commit_frame_commits_and_a_long_wal_is_emptied() {
    for order in ORDERS {
        let mut sqlite = Sqlite::open(order);
        for round in 0..=RESTART_FRAMES {
            sqlite.begin_write();
            sqlite.write(2, round as u8, 3).unwrap();
            assert_eq!(sqlite.pages(), [10, round as u8, 30], "before the unlock");
            sqlite.end();
        }
        assert!(sqlite.headers.is_empty() && sqlite.is_idle());
        sqlite.begin().unwrap();
        assert_eq!((&sqlite.headers[..], sqlite.connection.wal.committed_frames()), (&[3][..], 0));
    }
}

#[test]
fn an_unlock_drops_the_frames_that_were_not_sent() {
    let mut sqlite = Sqlite::open(Order::HeaderFirst);
    sqlite.begin_write();
    sqlite.write(2, 21, 3).unwrap();
    sqlite.end();
    sqlite.begin_write();
    let before = sqlite.writer;
    sqlite.write(3, 31, 0).unwrap();
    // A writer changes its read lock for another one.
    sqlite.lock(Unlock, READ_BYTE).unwrap();
    sqlite.lock(Shared, READ_BYTE).unwrap();
    assert_eq!([sqlite.read_frame(0), sqlite.read_frame(1)], [Ok(21), Ok(31)]);
    sqlite.lock(Unlock, WRITE_BYTE).unwrap();
    assert!(!sqlite.cluster.lock().is_locked);
    assert_eq!(sqlite.write(3, 32, 3), Err(IOERR_WRITE), "a write without the lock");

    sqlite.writer = before;
    sqlite.lock(Exclusive, WRITE_BYTE).unwrap();
    sqlite.write(2, 22, 3).unwrap();
    assert_eq!(sqlite.pages(), [10, 22, 30]);
}

#[test]
fn half_a_commit_frame_commits_nothing_and_is_reported() {
    let mut sqlite = Sqlite::open(Order::HeaderFirst);
    sqlite.begin_write();
    let writes = sqlite.writer.frame(2, 21, 3);
    sqlite.play(&writes[..2]).unwrap();
    assert_eq!(sqlite.lock(Unlock, WRITE_BYTE), Err(IOERR_WRITE));
    sqlite.end();
    assert!(sqlite.is_idle() && sqlite.pages() == [10, 20, 30]);
}

#[test]
fn the_write_lock_may_come_before_the_read_lock() {
    let mut sqlite = Sqlite::open(Order::PageFirst);
    sqlite.commit_elsewhere(&[10, 21, 30]);
    sqlite.cluster.lock().fault = Some((2, BUSY));
    assert_eq!(sqlite.lock(Exclusive, WRITE_BYTE), Err(BUSY));
    assert!(sqlite.is_idle() && sqlite.headers == [3]);
    sqlite.lock(Exclusive, WRITE_BYTE).unwrap();
    sqlite.begin().unwrap();
    sqlite.write(3, 31, 3).unwrap();
    sqlite.end();
    assert!(sqlite.is_idle() && sqlite.pages() == [10, 21, 31]);
}

#[test]
fn a_checkpoint_gets_its_locks_and_sends_no_request() {
    let mut sqlite = Sqlite::open(Order::HeaderFirst);
    assert!(!sqlite.connection.is_checkpointing());
    for byte in [CHECKPOINT_BYTE, WRITE_BYTE, READ_BYTE] {
        sqlite.lock(Exclusive, byte).unwrap();
    }
    assert!(sqlite.connection.is_checkpointing());
    assert_eq!(sqlite.read_frame(0), Ok(0));
    assert_eq!(sqlite.write(2, 21, 3), Err(IOERR_WRITE));
    for byte in [READ_BYTE, WRITE_BYTE, CHECKPOINT_BYTE] {
        sqlite.lock(Unlock, byte).unwrap();
    }
    assert!(sqlite.is_idle() && !sqlite.connection.is_checkpointing());
    assert_eq!(sqlite.cluster.lock().requests, 0);
}

#[test]
fn recovery_fails_the_transaction_and_the_next_one_gets_a_header() {
    let mut sqlite = Sqlite::open(Order::HeaderFirst);
    sqlite.lock(Exclusive, WRITE_BYTE).unwrap();
    sqlite.lock(Exclusive, RECOVERY_BYTE).unwrap();
    sqlite.lock(Unlock, RECOVERY_BYTE).unwrap();
    assert_eq!(sqlite.write(2, 21, 3), Err(IOERR_READ));
    sqlite.end();
    sqlite.begin().unwrap();
    assert_eq!((sqlite.read(2), sqlite.headers.len()), (Ok(20), 1));
}

#[test]
fn only_the_holder_of_the_locks_uses_and_ends_a_transaction() {
    let mut sqlite = Sqlite::open(Order::HeaderFirst);
    sqlite.begin_write();
    sqlite.write(2, 21, 0).unwrap();
    sqlite.process = CHILD;
    assert_eq!([sqlite.read(2), sqlite.read_frame(0)], [Err(IOERR_READ); 2]);
    assert_eq!(sqlite.write(3, 31, 3), Err(IOERR_WRITE));
    assert_eq!([sqlite.begin(), sqlite.lock_main(Exclusive, SHARED_BYTE)], [Err(BUSY); 2]);
    sqlite.end();
    sqlite.connection.close_index(CHILD);
    assert!(sqlite.cluster.lock().is_locked);

    sqlite.connection.close_index(PROCESS);
    assert!(sqlite.is_idle() && sqlite.pages() == [10, 20, 30]);
    sqlite.begin_write();
    sqlite.write(3, 32, 3).unwrap();
    assert_eq!(sqlite.pages(), [10, 20, 32], "the child has its turn");
}

#[test]
fn another_journal_mode_writes_nothing_and_ends_in_the_wal() {
    let mut sqlite = Sqlite::open(Order::HeaderFirst);
    sqlite.lock_main(Exclusive, SHARED_BYTE).unwrap();
    assert!(sqlite.connection.is_checkpointing());
    sqlite.connection.close_index(PROCESS);
    assert!(sqlite.connection.has_left_wal());
    assert!(!sqlite.connection.is_checkpointing(), "a write with a rollback journal must not be discarded");
    sqlite.lock_main(Shared, SHARED_BYTE).unwrap();
    assert_eq!((sqlite.format_version(), sqlite.read(2)), (1, Err(IOERR_READ)));
    sqlite.lock_main(Unlock, SHARED_BYTE).unwrap();
    sqlite.open_wal();
    sqlite.begin().unwrap();
    assert_eq!((sqlite.read(2), sqlite.headers.len()), (Ok(20), 1));
}

#[test]
fn unusual_locks_and_rollback_journals_are_refused() {
    let mut sqlite = Sqlite::unlocked(Order::HeaderFirst, true);
    assert_eq!(sqlite.lock_main(Exclusive, SHARED_BYTE), Err(IOERR_LOCK));
    sqlite.open_wal();
    assert_eq!(sqlite.lock_main(Exclusive, RESERVED_BYTE), Err(IOERR_LOCK));
}

#[test]
fn reads_without_locks_get_one_state_until_the_first_lock() {
    let mut sqlite = Sqlite::unlocked(Order::HeaderFirst, false);
    sqlite.connection.take_snapshot().unwrap();
    sqlite.commit_elsewhere(&[11, 21, 31, 41]);
    let mut all = vec![0; 4 * PAGE_SIZE];
    assert_eq!(sqlite.connection.read_main(None, 0, &mut all), Ok(3 * PAGE_SIZE));
    assert_eq!([all[0], all[PAGE_SIZE], all[2 * PAGE_SIZE]], [10, 20, 30]);
    sqlite.open_wal();
    sqlite.begin_write();
    assert_eq!((sqlite.read(2), sqlite.write(2, 22, 4)), (Ok(21), Err(READONLY)));
    assert!(!sqlite.cluster.lock().is_locked);
}

#[test]
fn a_late_snapshot_must_have_the_size_that_the_reader_has_seen() {
    for (pages, expected) in [(&[11, 21, 31][..], Ok(21)), (&[11, 21, 31, 41], Err(IOERR_READ))] {
        let mut sqlite = Sqlite::unlocked(Order::HeaderFirst, true);
        sqlite.commit_elsewhere(pages);
        assert_eq!(sqlite.read(2), expected);
    }
}

/// Runs a transaction that goes on after every error but a refused lock. Like the mount, it repeats a call
/// for which the cluster is away. Returns the result of its commit.
fn careless_transaction(sqlite: &mut Sqlite) -> Result<(), i32> {
    fn waiting<T>(mut call: impl FnMut() -> Result<T, i32>) -> Result<T, i32> {
        call().or_else(|code| if code == BUSY_RECOVERY { call() } else { Err(code) })
    }

    waiting(|| sqlite.begin())?;
    let mut reads = vec![waiting(|| sqlite.read(2))];
    let before = sqlite.writer;
    let committed = waiting(|| sqlite.lock(Exclusive, WRITE_BYTE)).and_then(|()| {
        let _ = sqlite.write(2, 21, 0);
        reads.extend([3, 2].map(|number| waiting(|| sqlite.read(number))));
        let writes = sqlite.writer.frame(3, 31, 3);
        waiting(|| sqlite.play(&writes))
            .inspect_err(|_| assert!(sqlite.play(&writes).is_err(), "a retry commits"))
    });
    assert!(reads.is_sorted_by_key(Result::is_err), "a read works after one has failed: {reads:?}");
    assert!(committed.is_err() || reads.iter().all(Result::is_ok));
    if committed.is_err() {
        sqlite.writer = before;
    }
    sqlite.end();
    committed
}

#[test]
fn whichever_request_fails_a_transaction_is_all_or_nothing_and_only_a_read_breaks_the_connection() {
    const READS: [usize; 3] = [2, 4, 5];
    for order in ORDERS {
        for request in 1..=6 {
            for code in [BUSY_RECOVERY, IOERR_READ, IOERR_WRITE, READONLY, FULL, UNKNOWN] {
                let mut sqlite = Sqlite::open(order);
                sqlite.cluster.lock().fault = Some((request, code));
                let committed = careless_transaction(&mut sqlite);
                assert!(sqlite.is_idle());
                if code != BUSY_RECOVERY {
                    assert_eq!((committed, sqlite.pages()), (Err(code), vec![10, 20, 30]), "{request}");
                    sqlite.hand_over();
                    assert_eq!(sqlite.connection.broken(), READS.contains(&request).then_some(request > 3));
                    if careless_transaction(&mut sqlite).is_err() {
                        assert!(
                            READS.contains(&request)
                                && sqlite.last_change == Some(WalIndexEdit::FailPermanently)
                        );
                        continue;
                    }
                }
                assert_eq!(sqlite.pages(), [10, 21, 31]);
            }
        }
    }
}

#[test]
fn a_transaction_commits_once_however_often_the_worker_ends() {
    for order in ORDERS {
        for crashes in [Crashes::Never, Crashes::AfterEachAnswer] {
            let mut sqlite = Sqlite::open(order);
            sqlite.crashes = crashes;
            assert_eq!(careless_transaction(&mut sqlite), Ok(()));
            assert!(sqlite.is_idle() && sqlite.pages() == [10, 21, 31]);
        }
        for crashes in CRASHES {
            for hides_version in [false, true] {
                let mut sqlite = Sqlite::open(order);
                sqlite.begin_write();
                sqlite.write(2, 21, 3).unwrap();
                sqlite.crashes = crashes;
                sqlite.cluster.lock().hides_version = hides_version;
                sqlite.lock(Unlock, WRITE_BYTE).unwrap();
                sqlite.lock(Exclusive, WRITE_BYTE).unwrap();
                // These frames fill several pieces of their stream.
                (4..40).for_each(|number| sqlite.write(number, number as u8, 0).unwrap());
                assert_eq!([0, 1, 36].map(|frame| sqlite.read_frame(frame)), [Ok(21), Ok(4), Ok(39)]);
                sqlite.write(3, 31, 39).unwrap();
                sqlite.lock(Unlock, WRITE_BYTE).unwrap();
                assert_eq!([0, 20, 37].map(|frame| sqlite.read_frame(frame)), [Ok(21), Ok(23), Ok(31)]);
                assert_eq!(sqlite.pages(), [10, 21, 31].into_iter().chain(4..40).collect::<Vec<u8>>());
                assert_eq!(sqlite.cluster.lock().commits, 2, "{crashes:?}");
            }
        }
    }
}

#[test]
fn after_a_handover_a_transaction_reads_its_own_state_and_cannot_commit_on_another() {
    let mut sqlite = Sqlite::open(Order::HeaderFirst);
    sqlite.begin_write();
    sqlite.write(2, 21, 0).unwrap();
    sqlite.hand_over();
    sqlite.commit_elsewhere(&[10, 22, 32]);
    assert_eq!((sqlite.read(3), sqlite.write(3, 31, 3)), (Ok(30), Err(IOERR_WRITE)));
    assert_eq!(sqlite.read(1), Ok(10), "the rollback reads page 1");
    sqlite.end();
    assert_eq!((sqlite.pages(), careless_transaction(&mut sqlite)), (vec![10, 22, 32], Ok(())));
}

#[test]
fn a_snapshot_survives_a_handover() {
    let mut sqlite = Sqlite::unlocked(Order::HeaderFirst, false);
    sqlite.connection.take_snapshot().unwrap();
    sqlite.commit_elsewhere(&[10, 20, 31]);
    sqlite.hand_over();
    assert_eq!(sqlite.read(3), Ok(30));
}

#[test]
fn the_exclusive_mode_survives_handovers_unless_the_database_has_changed() {
    for order in ORDERS {
        for crashes in CRASHES {
            let mut sqlite = Sqlite::exclusive(order);
            sqlite.crashes = crashes;
            assert_eq!((sqlite.read_frame(0), sqlite.write(3, 31, 3)), (Ok(21), Ok(())));
            assert_eq!((sqlite.pages(), sqlite.cluster.lock().commits), (vec![10, 21, 31], 2));
            sqlite.commit_elsewhere(&[10, 22, 32]);
            assert!(sqlite.connection.renew_lock().is_err());
            assert!(sqlite.read(2).is_err() && sqlite.write(3, 33, 3).is_err());
            assert!(!sqlite.cluster.lock().is_locked && sqlite.pages() == [10, 22, 32]);
        }
    }
}

#[test]
fn the_exclusive_mode_begins_with_a_change_of_the_journal_mode_or_with_a_first_lock() {
    let mut changing = Sqlite::open(Order::HeaderFirst);
    changing.lock_main(Exclusive, SHARED_BYTE).unwrap();
    changing.connection.close_index(PROCESS);
    let mut first = Sqlite::unlocked(Order::HeaderFirst, true);
    let lock = FcntlLock { owner: PROCESS, kind: Exclusive, bytes: SHARED_BYTE..=LAST_SHARED_BYTE };
    first.connection.lock_main(&lock).unwrap();
    for mut sqlite in [changing, first] {
        assert_eq!(sqlite.read(2), Ok(20));
        assert!(sqlite.connection.is_exclusive() && sqlite.cluster.lock().is_locked);
    }
}

#[test]
fn a_broken_connection_is_saved_as_version_3_of_the_records_has_it() {
    assert_eq!(postcard::from_bytes(&[2, 1]), Ok(ConnectionHealth::Broken { may_have_writes: true }));
}

#[test]
fn the_exclusive_mode_discards_only_the_writes_of_a_checkpoint() {
    let mut sqlite = Sqlite::exclusive(Order::HeaderFirst);
    assert!(!sqlite.connection.change_main(true));
    sqlite.read_frame(0).unwrap();
    assert!(
        [false, true, false].map(|is_replayed| sqlite.connection.change_main(is_replayed))
            == [true, true, false]
    );
}

#[test]
fn a_failed_begin_refuses_the_locks_by_which_sqlite_finds_the_database_busy() {
    let mut sqlite = Sqlite::open(Order::HeaderFirst);
    sqlite.cluster.lock().fault = Some((1, BUSY_RECOVERY));
    assert_eq!((sqlite.begin(), sqlite.last_change), (Err(BUSY_RECOVERY), Some(WalIndexEdit::Invalidate)));
    assert_eq!(sqlite.lock(Shared, RECOVERY_BYTE), Err(BUSY));
    assert!(sqlite.is_idle());
    assert_eq!((careless_transaction(&mut sqlite), sqlite.headers.len()), (Ok(()), 1));
}

#[test]
fn after_a_commit_without_a_version_sqlite_loads_the_schema_again() {
    for hides_version in [false, true] {
        let mut sqlite = Sqlite::open(Order::HeaderFirst);
        sqlite.cluster.lock().hides_version = hides_version;
        let mut cookies = [[0; 4]; 2];
        for cookie in &mut cookies {
            sqlite.begin_write();
            sqlite.connection.read_main(Some(PROCESS), 40, cookie).unwrap();
            sqlite.write(2, 21, 3).unwrap();
            sqlite.end();
        }
        assert_eq!(cookies[0] != cookies[1], hides_version);
    }
}

#[test]
fn encryption_is_named_as_the_cause() {
    let mut sqlite = Sqlite::open(Order::HeaderFirst);
    sqlite.begin_write();
    assert_eq!(sqlite.connection.read_main(None, 0, &mut [0; SALT_BYTES]).unwrap_err().message, ENCRYPTED);
    assert_eq!(sqlite.write(1, 99, 3), Err(IOERR_WRITE));
    assert!(sqlite.connection.write_failure.unwrap().message.contains(ENCRYPTED));
}

#[test]
fn an_exclusive_lock_that_is_taken_back_frees_the_cluster() {
    let mut sqlite = Sqlite::open(Order::HeaderFirst);
    sqlite.begin().unwrap();
    sqlite.lock_main(Exclusive, SHARED_BYTE).unwrap();
    sqlite.connection.undo_exclusive_lock();
    assert!(!sqlite.cluster.lock().is_locked);
    assert_eq!(sqlite.read(2), Ok(20));
    sqlite.end();
    assert_eq!(careless_transaction(&mut sqlite), Ok(()));
}

#[test]
fn a_transaction_returns_to_memory_if_the_disk_refuses_a_write() {
    use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
    for (order, overwrites) in ORDERS.into_iter().flat_map(|order| [(order, false), (order, true)]) {
        let mut sqlite = Sqlite::open(order);
        sqlite.records[1] = memfd_create("spill", MemfdFlags::ALLOW_SEALING).unwrap();
        sqlite.erases = true;
        sqlite.hand_over();
        sqlite.begin_write();
        for _ in 0..MEMORY_FRAMES {
            sqlite.write(2, 21, 0).unwrap();
        }
        sqlite.write(3, 31, 0).unwrap();
        let savepoint = sqlite.writer;
        sqlite.write(4, 41, 0).unwrap();
        assert_eq!(sqlite.connection.wal.spilled_frames().len(), 2);

        fcntl_add_seals(&sqlite.records[1], SealFlags::WRITE).unwrap();
        sqlite.crashes = Crashes::BeforeEachAnswer;
        if overwrites {
            sqlite.writer = savepoint;
        }
        sqlite.write(4, 42, 0).unwrap();
        assert!(sqlite.connection.wal.spilled_frames().is_empty());
        assert_eq!(sqlite.read_frame(MEMORY_FRAMES), Ok(31));
        sqlite.write(5, 51, 5).unwrap();
        assert_eq!(sqlite.pages(), [10, 21, 31, 42, 51]);
    }
}

#[test]
fn a_transaction_that_spills_to_disk_outlives_a_crash_at_each_call() {
    for (order, hides_version) in ORDERS.into_iter().zip([false, true]) {
        let mut sqlite = Sqlite::open(order);
        sqlite.cluster.lock().hides_version = hides_version;
        sqlite.begin_write();
        for _ in 0..MEMORY_FRAMES {
            sqlite.write(2, 21, 0).unwrap();
        }
        sqlite.crashes = Crashes::BeforeEachAnswer;
        sqlite.write(3, 31, 0).unwrap();
        assert!(rustix::fs::fstat(&sqlite.records[1]).unwrap().st_size > 0);
        assert_eq!(sqlite.read_frame(MEMORY_FRAMES), Ok(31));
        sqlite.write(4, 41, 4).unwrap();
        sqlite.write(4, 41, 4).expect("a copy of the commit frame is padding");
        sqlite.lock(Unlock, WRITE_BYTE).unwrap();
        let frames = [MEMORY_FRAMES - 1, MEMORY_FRAMES, MEMORY_FRAMES + 2];
        assert_eq!(frames.map(|frame| sqlite.read_frame(frame)), [Ok(21), Ok(31), Ok(41)]);
        assert_eq!(sqlite.connection.wal.has_spilled_commit(), hides_version);
        assert_eq!(sqlite.pages(), [10, 21, 31, 41]);
        assert_eq!(sqlite.cluster.lock().commits, 1);
    }
}
