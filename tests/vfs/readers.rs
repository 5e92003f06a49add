//! Readers that stay while much is written: they keep their view up to a limit, and never see a mixture of
//! two.

use std::cell::OnceCell;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use dqlite::internals::sqlite::{Error, SqliteStep, SqliteValue};
use dqlite::internals::vfs::{Vfs, VfsConnection, VfsDatabase, View};
use rusqlite::ffi::SQLITE_BUSY_SNAPSHOT;

use crate::support::{Bench, Random, assert_intact, int, try_int};

/// Old pages that readers may keep in these tests: enough for two states.
const LIMIT: u32 = 150;
/// Frames at which a checkpoint passes the readers.
const OVERDUE: u32 = 250;
/// Pages of the table that is read and written; each row fills one.
const ROWS: u32 = 60;

/// A database with a table `t` of `ROWS` pages, whose column `v` is the same in all rows.
fn bench() -> (Bench, VfsConnection) {
    let vfs = Vfs::register(1).unwrap();
    vfs.set_pinned_pages_max(LIMIT);
    let database = vfs.create_database("test.db").unwrap();
    let bench = Bench { vfs, database, taken: Default::default() };
    let writer = bench.connect();
    let sql = format!(
        "CREATE TABLE t(v INTEGER, pad); \
         INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS}) \
         SELECT 0, zeroblob(3500) FROM n"
    );
    bench.commit(&writer, &sql);
    (bench, writer)
}

/// A connection that reads almost everything anew.
fn reader(bench: &Bench) -> VfsConnection {
    let connection = bench.connect();
    connection.execute(b"PRAGMA cache_size = 1").unwrap();
    connection
}

fn write_pages(bench: &Bench, writer: &VfsConnection, pages: u32) {
    for _ in 0..pages.div_ceil(ROWS) {
        bench.commit(writer, "UPDATE t SET v = v + 1");
    }
}

const SUM: &str = "SELECT sum(v) FROM t";

fn open_transaction(bench: &Bench) -> VfsConnection {
    let connection = reader(bench);
    connection.execute(b"BEGIN").unwrap();
    int(&connection, SUM);
    connection
}

/// Returns readers of two further states, which leave no room for older ones.
fn crowd_out(bench: &Bench, writer: &VfsConnection) -> [VfsConnection; 2] {
    let readers = [(); 2].map(|()| {
        write_pages(bench, writer, ROWS);
        open_transaction(bench)
    });
    write_pages(bench, writer, OVERDUE);
    readers
}

#[test]
fn a_silent_read_transaction_keeps_one_image_of_each_page_however_much_is_written() {
    let (bench, writer) = bench();
    let reader = open_transaction(&bench);
    for _ in 0..100 {
        write_pages(&bench, &writer, ROWS);
        assert!(bench.database.frame_count() < OVERDUE);
    }
    assert_eq!(bench.database.old_pages_size(), u64::from(ROWS) * 4096);
    bench.commit(&writer, "DROP TABLE t");
    bench.commit(&writer, "VACUUM");
    assert_eq!(int(&reader, SUM), 0);
    assert_intact(&reader);
    reader.execute(b"COMMIT").unwrap();
    assert_eq!(bench.database.old_pages_size(), 0);
}

#[test]
fn a_reader_of_the_newest_state_can_write_after_a_checkpoint_has_passed_it() {
    let (bench, writer) = bench();
    let next_writer = bench.connect();
    next_writer.set_view(View::Speculative).unwrap();
    next_writer.execute(b"BEGIN").unwrap();
    int(&next_writer, SUM);
    write_pages(&bench, &writer, OVERDUE);
    let reader = open_transaction(&bench);
    next_writer.execute(b"COMMIT").unwrap();
    assert_eq!(bench.database.frame_count(), 0);
    reader.grant_permit();
    reader.execute(b"UPDATE t SET v = 7").unwrap();
    reader.execute(b"COMMIT").unwrap();
    bench.database.publish_next(bench.database.take_transaction().unwrap().id).unwrap();
    assert_eq!(int(&bench.connect(), SUM), i64::from(7 * ROWS));
}

#[test]
fn beyond_the_limit_only_the_oldest_transaction_loses_its_view() {
    let (bench, writer) = bench();
    let reader = open_transaction(&bench);
    let younger = crowd_out(&bench, &writer);
    assert_eq!(younger.each_ref().map(|younger| int(younger, SUM)), [1, 2].map(|v| i64::from(v * ROWS)));
    for _ in 0..3 {
        assert_eq!(try_int(&reader, SUM).unwrap_err().code, SQLITE_BUSY_SNAPSHOT);
        assert!(reader.take_lost_view());
        assert!(!reader.autocommit(), "the client ends its transaction itself");
    }
    reader.execute(b"COMMIT").unwrap();
    assert_eq!(int(&reader, SUM), int(&bench.connect(), SUM));
    assert!(!reader.take_lost_view());
}

thread_local! {
    /// Database of the test on this thread that checks its log. The subscriber is global, because other
    /// threads could disable the events of a subscriber for one thread.
    static LOGGED: OnceCell<Arc<VfsDatabase>> = const { OnceCell::new() };
}

#[test]
fn the_loss_of_a_view_is_logged_without_the_lock_of_the_database() {
    let (bench, writer) = bench();
    let reader = reader(&bench);
    reader.execute(b"BEGIN").unwrap();
    int(&reader, SUM);
    let (logged, events) = mpsc::channel();
    let log = move || {
        if let Some(database) = LOGGED.with(|database| database.get().cloned()) {
            let (done, is_done) = mpsc::channel();
            std::thread::spawn(move || done.send(database.frame_count()));
            logged.send(is_done.recv_timeout(Duration::from_secs(10)).is_ok()).unwrap();
        }
        std::io::sink()
    };
    tracing::subscriber::set_global_default(tracing_subscriber::fmt().with_writer(log).finish()).unwrap();
    LOGGED.with(|database| assert!(database.set(bench.database.clone()).is_ok()));
    crowd_out(&bench, &writer);
    let was_free: Vec<bool> = events.try_iter().collect();
    assert!(!was_free.is_empty() && was_free.iter().all(|free| *free), "{was_free:?}");
}

#[test]
fn a_query_that_lost_its_view_fails_when_it_goes_on() {
    let (bench, writer) = bench();
    let reader = reader(&bench);
    let mut query = reader.prepare(b"SELECT v FROM t").unwrap().statement.unwrap();
    assert_eq!(query.step().unwrap(), SqliteStep::Row);
    crowd_out(&bench, &writer);
    let lost = loop {
        match query.step() {
            Ok(SqliteStep::Row) => {
                assert_eq!(query.value(0).unwrap(), SqliteValue::Integer(0), "a row of the new state")
            }
            Ok(SqliteStep::Done) => panic!("all pages were in the cache"),
            Err(error) => break error,
        }
    };
    assert_eq!(lost.code, SQLITE_BUSY_SNAPSHOT);
    query.reset();
    assert_eq!(query.step().unwrap(), SqliteStep::Row);
    assert_ne!(query.value(0).unwrap(), SqliteValue::Integer(0));
}

#[test]
fn a_transaction_that_lost_its_view_cannot_write() {
    let (bench, writer) = bench();
    let reader = reader(&bench);
    reader.execute(b"BEGIN").unwrap();
    int(&reader, SUM);
    crowd_out(&bench, &writer);
    reader.grant_permit();
    assert_eq!(reader.execute(b"DELETE FROM t").unwrap_err().code, SQLITE_BUSY_SNAPSHOT);
    reader.execute(b"ROLLBACK").unwrap();
    bench.commit(&reader, "UPDATE t SET v = 7");
    assert_eq!(int(&writer, SUM), i64::from(7 * ROWS));
}

#[test]
fn readers_that_follow_each_other_without_a_gap_do_not_let_the_wal_grow_for_ever() {
    let (bench, writer) = bench();
    let readers = [reader(&bench), reader(&bench)];
    readers[0].execute(b"BEGIN").unwrap();
    int(&readers[0], SUM);
    let mut refused = 0;
    for turn in 0..100 {
        write_pages(&bench, &writer, ROWS);
        let [old, new] = [&readers[turn % 2], &readers[(turn + 1) % 2]];
        new.execute(b"BEGIN").unwrap();
        int(new, SUM);
        refused += usize::from(try_int(old, SUM).is_err());
        old.execute(b"COMMIT").unwrap();
        assert!(bench.database.frame_count() < OVERDUE, "{}", bench.database.frame_count());
    }
    assert_eq!(refused, 0);
}

#[test]
fn a_follower_keeps_the_view_of_its_readers_too() {
    let (bench, writer) = bench();
    let follower = {
        let vfs = Vfs::register(1).unwrap();
        vfs.set_pinned_pages_max(LIMIT);
        let database = vfs.create_database("test.db").unwrap();
        Bench { vfs, database, taken: Default::default() }
    };
    follower.database.restore(bench.database.capture()).unwrap();
    let reader = reader(&follower);
    reader.execute(b"BEGIN").unwrap();
    int(&reader, SUM);
    for _ in 0..20 {
        bench.write(&writer, "UPDATE t SET v = v + 1").unwrap();
        follower.database.append(&bench.last_taken().pages).unwrap();
        bench.publish_all();
    }
    assert!(follower.database.frame_count() < OVERDUE);
    assert_eq!(int(&reader, SUM), 0);
    reader.execute(b"ROLLBACK").unwrap();
    assert_eq!(int(&reader, SUM), i64::from(20 * ROWS));
}

/// All rows have the same value, in whatever state: a mixture of two states shows.
fn read_slowly(connection: &VfsConnection, random: &mut Random) -> Result<(), Error> {
    let sql: &[u8] =
        if random.below(100) < 50 { b"SELECT v FROM t" } else { b"SELECT v FROM t ORDER BY rowid DESC" };
    let mut query = connection.prepare(sql)?.statement.unwrap();
    let mut rows = 0;
    let mut first = None;
    while query.step()? == SqliteStep::Row {
        let SqliteValue::Integer(value) = query.value(0)? else { panic!("not a number") };
        assert_eq!(*first.get_or_insert(value), value, "two states in one view");
        rows += 1;
        if random.below(100) < 2 {
            std::thread::sleep(std::time::Duration::from_micros(random.below(3000)));
        }
    }
    assert_eq!(rows, ROWS);
    Ok(())
}

fn read_until(stop: &AtomicBool, connection: &VfsConnection, seed: u64, counts: &[AtomicUsize; 2]) {
    let mut random = Random::new(seed);
    while !stop.load(Ordering::Relaxed) {
        let in_transaction = random.below(100) < 50;
        if in_transaction {
            connection.execute(b"BEGIN").unwrap();
        }
        for _ in 0..if in_transaction { 1 + random.below(4) } else { 1 } {
            match read_slowly(connection, &mut random) {
                Ok(()) => counts[0].fetch_add(1, Ordering::Relaxed),
                Err(error) if error.code == SQLITE_BUSY_SNAPSHOT => counts[1].fetch_add(1, Ordering::Relaxed),
                Err(error) => panic!("{error}"),
            };
        }
        if in_transaction {
            connection.execute(b"COMMIT").unwrap();
        }
    }
}

#[test]
fn readers_under_full_load_see_one_state_or_are_told_that_theirs_is_gone() {
    let (bench, writer) = bench();
    let readers: Vec<_> = (0..8).map(|_| reader(&bench)).collect();
    let stop = AtomicBool::new(false);
    let counts = [const { AtomicUsize::new(0) }; 2];
    std::thread::scope(|scope| {
        for (seed, connection) in readers.iter().enumerate() {
            let stop = &stop;
            let counts = &counts;
            scope.spawn(move || read_until(stop, connection, seed as u64, counts));
        }
        let mut random = Random::new(42);
        let enough = |counts: &[AtomicUsize; 2]| counts.iter().all(|c| c.load(Ordering::Relaxed) >= 20);
        let begin = std::time::Instant::now();
        while !enough(&counts) && begin.elapsed().as_secs() < 60 {
            bench.commit(&writer, "UPDATE t SET v = v + 1");
            assert!(bench.database.frame_count() < OVERDUE);
            if random.below(100) < 10 {
                std::thread::sleep(std::time::Duration::from_micros(random.below(2000)));
            }
        }
        stop.store(true, Ordering::Relaxed);
    });
    let [read, lost] = counts.map(AtomicUsize::into_inner);
    assert!(read >= 20 && lost >= 20, "{read} read, {lost} lost");
    assert_intact(&readers[0]);
}
