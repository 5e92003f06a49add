//! Tests of open main files, which get the calls that SQLite would make.

use super::*;
use crate::config::CHECKPOINT_OVERDUE_FACTOR;
use crate::vfs::Vfs;

const LOCK_EXCLUSIVE: c_int = ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_EXCLUSIVE;
const UNLOCK_EXCLUSIVE: c_int = ffi::SQLITE_SHM_UNLOCK | ffi::SQLITE_SHM_EXCLUSIVE;
const LOCK_SHARED: c_int = ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_SHARED;
const UNLOCK_SHARED: c_int = ffi::SQLITE_SHM_UNLOCK | ffi::SQLITE_SHM_SHARED;
const READ_1: c_int = READ_FIRST + 1;

fn handle() -> (Vfs, MainHandle) {
    let vfs = Vfs::register(1000).unwrap();
    let database = vfs.create_database("test.db").unwrap();
    let registration = Arc::clone(&vfs.registration);
    (vfs, MainHandle::new(database, registration))
}

#[test]
fn only_a_reader_with_a_permit_and_the_newest_revision_may_write() {
    let (_vfs, handle) = handle();
    handle.set_permit(true);
    assert_eq!(handle.lock(WRITE, 1, LOCK_EXCLUSIVE), ffi::SQLITE_BUSY);
    assert_eq!(handle.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
    commit_frames(&handle.database, 1);
    assert_eq!(handle.lock(WRITE, 1, LOCK_EXCLUSIVE), ffi::SQLITE_BUSY_SNAPSHOT);
    assert!(!handle.take_lost_view());
    handle.set_permit(false);
    assert_eq!(handle.lock(WRITE, 1, LOCK_EXCLUSIVE), ffi::SQLITE_BUSY);
    assert_eq!(handle.view(), View::Committed);
}

#[test]
fn readers_that_would_overlap_forever_leave_a_gap_for_an_overdue_checkpoint() {
    let vfs = Vfs::register(1).unwrap();
    let database = vfs.create_database("test.db").unwrap();
    let open = || MainHandle::new(Arc::clone(&database), Arc::clone(&vfs.registration));
    let [old, early, late, writer] = [(); 4].map(|()| open());
    assert_eq!(old.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
    commit_frames(&database, CHECKPOINT_OVERDUE_FACTOR as usize - 1);
    assert_eq!(early.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
    commit_frames(&database, 1);
    writer.set_view(View::Speculative).unwrap();
    assert_eq!(writer.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
    assert_eq!(late.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_BUSY);
    [old, early, writer].iter().for_each(MainHandle::close_wal);
    assert_eq!(database.checkpoints(), 1);
    assert_eq!(late.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
}

#[test]
fn a_transaction_reads_a_limited_number_of_pages_in_place() {
    let (_vfs, handle) = handle();
    assert!(handle.fetch(1).is_none(), "no lock keeps the revision");
    for _ in 0..2 {
        assert_eq!(handle.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
        assert_eq!((0..2 * FETCHES_MAX).filter_map(|_| handle.fetch(1)).count(), FETCHES_MAX as usize);
        assert_eq!(handle.lock(READ_1, 1, UNLOCK_SHARED), ffi::SQLITE_OK);
    }
}

#[test]
fn checkpoints_and_lock_requests_that_make_no_sense_are_refused() {
    let (_vfs, handle) = handle();
    assert_eq!(handle.lock(1, 1, LOCK_EXCLUSIVE), ffi::SQLITE_BUSY);
    assert_eq!(handle.lock(-1, 1, LOCK_SHARED), ffi::SQLITE_IOERR_SHMLOCK);
    assert_eq!(handle.lock(0, 1, 0), ffi::SQLITE_IOERR_SHMLOCK);
}

#[test]
fn a_statement_that_starts_while_its_history_is_abandoned_fails() {
    let (_vfs, handle) = handle();
    handle.database.abort().unwrap();
    assert_eq!(handle.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_IOERR_SHMLOCK);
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
    handle.page(1).is_ok()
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
    other.close_wal();
    assert!(keeps_view(&reader));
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
