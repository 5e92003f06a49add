//! Tests of open main files, which get the calls that SQLite would make.

use rustix::io::Errno;

use super::*;
use crate::sqlite::{self, Value};
use crate::vfs::Vfs;
use crate::vfs::arena::REFUSAL;

const LOCK_EXCLUSIVE: c_int = ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_EXCLUSIVE;
const UNLOCK_EXCLUSIVE: c_int = ffi::SQLITE_SHM_UNLOCK | ffi::SQLITE_SHM_EXCLUSIVE;
const LOCK_SHARED: c_int = ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_SHARED;
const UNLOCK_SHARED: c_int = ffi::SQLITE_SHM_UNLOCK | ffi::SQLITE_SHM_SHARED;
const READ_1: c_int = 4;

fn handle() -> (Vfs, MainHandle) {
    let vfs = Vfs::register(1000).unwrap();
    let database = vfs.create_database("test.db").unwrap();
    let registration = Arc::clone(&vfs.registration);
    (vfs, MainHandle::new(database, registration))
}

#[test]
fn a_reader_that_met_a_torn_header_is_not_shown_the_other_view() {
    let (_vfs, handle) = handle();
    // SQLite requests WRITE without a read lock after it has read an invalid header.
    assert_eq!(handle.lock(0, 1, LOCK_EXCLUSIVE), ffi::SQLITE_BUSY);
    handle.set_permit(true);
    assert_eq!(handle.lock(0, 1, LOCK_EXCLUSIVE), ffi::SQLITE_BUSY);
    assert_eq!(handle.view(), View::Committed);
    handle.set_view(View::Speculative).unwrap();
    assert_eq!(handle.lock(0, 1, LOCK_EXCLUSIVE), ffi::SQLITE_OK);
    assert_eq!(handle.lock(0, 1, UNLOCK_EXCLUSIVE), ffi::SQLITE_OK);
    assert!(handle.database.drained());
}

#[test]
fn a_lock_held_shared_can_be_asked_for_again() {
    let (_vfs, handle) = handle();
    assert_eq!(handle.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
    assert_eq!(handle.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
    assert_eq!(handle.lock(READ_1, 1, UNLOCK_SHARED), ffi::SQLITE_OK);
    assert_eq!(handle.lock(READ_1, 1, LOCK_EXCLUSIVE), ffi::SQLITE_OK);
    assert_eq!(handle.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_BUSY);
    handle.release_all();
    assert!(handle.database.checkpoint());
}

#[test]
fn readers_that_would_overlap_forever_leave_a_gap_for_an_overdue_checkpoint() {
    let vfs = Vfs::register(10).unwrap();
    let database = vfs.create_database("test.db").unwrap();
    let [old, new] = [(); 2].map(|()| MainHandle::new(Arc::clone(&database), Arc::clone(&vfs.registration)));
    assert_eq!(old.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
    let page = database.capture().pages[0].load();
    database.append(&vec![(1, Arc::clone(&page)); 39]).unwrap();
    assert_eq!(new.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
    assert_eq!(new.lock(READ_1, 1, UNLOCK_SHARED), ffi::SQLITE_OK);
    database.append(&[(1, page)]).unwrap();
    assert_eq!(new.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_BUSY);
    assert_eq!(old.lock(READ_1, 1, UNLOCK_SHARED), ffi::SQLITE_OK);
    assert_eq!(database.checkpoints(), 1);
    assert_eq!(new.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
}

#[test]
fn lock_requests_that_make_no_sense_fail() {
    let (_vfs, handle) = handle();
    assert_eq!(handle.lock(7, 2, LOCK_SHARED), ffi::SQLITE_IOERR_SHMLOCK);
    assert_eq!(handle.lock(-1, 1, LOCK_SHARED), ffi::SQLITE_IOERR_SHMLOCK);
    assert_eq!(handle.lock(0, 1, 0), ffi::SQLITE_IOERR_SHMLOCK);
}

#[test]
fn a_statement_that_starts_while_its_history_is_abandoned_fails() {
    let (_vfs, handle) = handle();
    handle.database.abort().unwrap();
    assert_eq!(handle.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_IOERR_SHMLOCK);
}

#[test]
fn without_memory_to_switch_views_nothing_speculative_is_read_and_nothing_breaks() {
    let (vfs, handle) = handle();
    let database = Arc::clone(&handle.database);
    let connection = vfs.connect("test.db").unwrap();
    let count = || {
        let mut query = connection.prepare(b"SELECT count(*) FROM t")?.statement.unwrap();
        query.step()?;
        assert_eq!(query.value(0)?, Value::Integer(0));
        Ok::<_, sqlite::Error>(())
    };
    let execute = |sql: &str| connection.execute(sql.as_bytes());
    connection.set_view(View::Speculative).unwrap();
    execute("CREATE TABLE t (a)").unwrap();
    connection.set_view(View::Committed).unwrap();
    database.publish_next(database.take_transaction().unwrap().id).unwrap();

    REFUSAL.set(Some(Errno::NOMEM));
    assert_eq!(connection.set_view(View::Speculative), Err(Error::System(Errno::NOMEM)));
    assert_eq!(connection.view(), View::Committed);
    count().unwrap();
    execute("BEGIN").unwrap();
    count().unwrap();
    connection.grant_permit();
    let refused = execute("INSERT INTO t VALUES (1)").unwrap_err();
    assert_eq!(refused.primary_code(), ffi::SQLITE_NOMEM);
    REFUSAL.set(None);
    if connection.autocommit() {
        execute("BEGIN").unwrap();
        count().unwrap();
        connection.grant_permit();
    }
    execute("INSERT INTO t VALUES (1)").unwrap();
    REFUSAL.set(Some(Errno::NOMEM));
    execute("COMMIT").unwrap();
    assert_eq!(connection.view(), View::Committed);
    assert_eq!(count().unwrap_err().primary_code(), ffi::SQLITE_NOMEM);
    REFUSAL.set(None);
    assert_eq!(database.pipeline().count, 1);
    count().unwrap();
    assert_eq!(vfs.fault(), None);
}

/// Returns open files of one database, in which 20 pages may be written while a reader stays.
fn handles<const N: usize>(checkpoint_threshold: u32) -> [MainHandle; N] {
    let vfs = Vfs::register(checkpoint_threshold).unwrap();
    vfs.set_pinned_pages_max(20);
    let database = vfs.create_database("test.db").unwrap();
    [(); N].map(|()| MainHandle::new(Arc::clone(&database), Arc::clone(&vfs.registration)))
}

fn commit_frames(database: &VfsDatabase, count: usize) {
    database.append(&vec![(1, database.capture().pages[0].load()); count]).unwrap();
}

fn keeps_view(handle: &MainHandle) -> bool {
    handle.has_view(&handle.database.state.read())
}

#[test]
fn a_reader_of_the_committed_view_loses_it_when_the_limit_is_written_and_the_next_writer_does_not() {
    let [reader, writer] = handles(u32::MAX);
    writer.set_view(View::Speculative).unwrap();
    assert_eq!([&reader, &writer].map(|each| each.lock(READ_1, 1, LOCK_SHARED)), [ffi::SQLITE_OK; 2]);
    for written in 1..=50 {
        commit_frames(&reader.database, 1);
        assert_eq!((keeps_view(&reader), keeps_view(&writer)), (written < 20, true), "{written} pages");
    }
}

#[test]
fn a_reader_keeps_its_view_of_a_far_too_long_wal_while_nothing_is_written() {
    let [reader, other] = handles(u32::MAX);
    commit_frames(&reader.database, 50);
    assert_eq!([&reader, &other].map(|each| each.lock(READ_1, 1, LOCK_SHARED)), [ffi::SQLITE_OK; 2]);
    other.release_all();
    assert!(keeps_view(&reader));
}

#[test]
fn an_overdue_checkpoint_delays_only_the_begin_of_a_read_in_the_committed_view() {
    const RECOVER: c_int = 2;
    let [old, writer, recovering, new] = handles(1);
    assert_eq!(old.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
    commit_frames(&old.database, crate::config::CHECKPOINT_OVERDUE_FACTOR as usize);
    assert_eq!(old.lock(READ_1 + 1, 1, LOCK_SHARED), ffi::SQLITE_OK);
    writer.set_view(View::Speculative).unwrap();
    assert_eq!(writer.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
    assert_eq!(recovering.lock(RECOVER, 1, LOCK_SHARED), ffi::SQLITE_OK);
    assert_eq!(new.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_BUSY);
}

#[test]
fn an_unlock_releases_only_what_it_names_and_the_file_holds() {
    for (lock, unlock) in [(LOCK_SHARED, UNLOCK_SHARED), (LOCK_EXCLUSIVE, UNLOCK_EXCLUSIVE)] {
        let [holder, other] = handles(u32::MAX);
        assert_eq!([READ_1, READ_1 + 1].map(|slot| holder.lock(slot, 1, lock)), [ffi::SQLITE_OK; 2]);
        assert!(holder.database.state.read().writer.is_none(), "only the WRITE lock begins a write");
        assert_eq!(holder.lock(READ_1, 1, unlock), ffi::SQLITE_OK);
        assert_eq!(other.lock(READ_1 + 1, 1, unlock), ffi::SQLITE_OK);
        assert!(!holder.database.checkpoint());
        assert_eq!(holder.lock(READ_1 + 1, 1, unlock), ffi::SQLITE_OK);
        assert!(holder.database.checkpoint());
    }
}

#[test]
fn a_reader_that_has_written_stays_in_the_speculative_view_until_its_last_lock_is_released() {
    let [handle] = handles(u32::MAX);
    assert_eq!(handle.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
    handle.set_permit(true);
    assert_eq!(handle.lock(0, 1, LOCK_EXCLUSIVE), ffi::SQLITE_OK);
    assert_eq!(handle.continue_committed(), Err(Error::InTransaction));
    assert_eq!(handle.lock(0, 1, UNLOCK_EXCLUSIVE), ffi::SQLITE_OK);
    assert_eq!(handle.view(), View::Speculative);
    assert_eq!(handle.lock(READ_1, 1, UNLOCK_SHARED), ffi::SQLITE_OK);
    assert_eq!(handle.view(), View::Committed);
}
