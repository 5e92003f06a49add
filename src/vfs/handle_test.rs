//! Tests of open main files, which get the calls that SQLite would make.

use super::*;
use crate::config::{CHECKPOINT_OVERDUE_FACTOR, PAGE_SIZE};
use crate::vfs::Vfs;
use std::time::{Duration, Instant};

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
fn an_overdue_checkpoint_passes_readers_and_waits_for_the_next_writer() {
    let [reader, writer] = handles(1);
    let database = &reader.database;
    assert_eq!(reader.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
    commit_frames(database, CHECKPOINT_OVERDUE_FACTOR as usize - 1);
    writer.set_view(View::Speculative).unwrap();
    assert_eq!(writer.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
    commit_frames(database, 1);
    assert_eq!(database.checkpoints(), 0);
    writer.close_wal();
    assert_eq!(database.checkpoints(), 1);
    commit_frames(database, 1);
    assert_eq!(database.checkpoints(), 2, "a reader that was passed delays no further one");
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

/// Returns open files of one database.
fn handles<const N: usize>(checkpoint_threshold: u32) -> [MainHandle; N] {
    let vfs = Vfs::register(checkpoint_threshold).unwrap();
    let database = vfs.create_database("test.db").unwrap();
    [(); N].map(|()| MainHandle::new(Arc::clone(&database), Arc::clone(&vfs.registration)))
}

fn commit_frames(database: &VfsDatabase, count: usize) {
    database.append(&vec![(1, database.capture().pages[0].load()); count]).unwrap();
}

/// Commits random pages, and sometimes another size.
fn commit_randomly(database: &VfsDatabase, below: &mut impl FnMut(u32) -> u32) {
    let before = database.head().size;
    let size = if below(4) == 0 { 2 + below(30) } else { before.max(2) };
    let mut first = *database.capture().pages[0].load();
    first[28..32].copy_from_slice(&size.to_be_bytes());
    let mut pages = vec![(1, Arc::new(first))];
    for number in 2..=size {
        if number > before || below(20) == 0 {
            pages.push((number, Arc::new([below(256) as u8; PAGE_SIZE])));
        }
    }
    database.append(&pages).unwrap();
}

#[test]
fn overlapping_readers_of_both_kinds_keep_their_pages_while_the_database_grows_and_shrinks() {
    let vfs = Vfs::register(1).unwrap();
    vfs.memory_budget().set_limit(100 * PAGE_SIZE as u64);
    let database = vfs.create_database("test.db").unwrap();
    let mut seed = 1_u32;
    let mut below = |limit: u32| {
        seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (seed >> 16) % limit
    };
    let mut readers = Vec::new();
    for index in 1..2000 {
        vfs.set_index(index);
        commit_randomly(&database, &mut below);
        if below(10) > 0 {
            continue;
        }
        let handle = MainHandle::new(Arc::clone(&database), Arc::clone(&vfs.registration));
        assert_eq!(handle.lock(READ_1, 1, LOCK_SHARED), ffi::SQLITE_OK);
        let version = (index, database.head().digest);
        readers.push((handle, version, database.keep_versions(vec![version]), database.capture()));
        for (handle, (index, digest), _, image) in &readers {
            let fetched = database.pages_at(*index, *digest, 1, 99).unwrap();
            assert!(fetched.iter().map(|page| page.hash).eq(image.pages.iter().map(|page| page.hash)));
            assert!((1..).zip(image.pages.iter()).all(|(number, page)| {
                let Ok(Some(PageStorage::Memory(found))) = handle.page(number) else { return false };
                Some(&found) == page.in_memory()
            }));
        }
        if readers.len() > 8 {
            let (handle, _, claim, _) = readers.remove(below(8) as usize);
            handle.close_wal();
            claim.release();
            vfs.histories().expire(Instant::now());
        }
        assert!(database.old_pages_size() <= 2 * 8 * 31 * PAGE_SIZE as u64);
    }
    readers.drain(..).for_each(|(handle, ..)| handle.close_wal());
    vfs.histories().expire(Instant::now());
    assert!(database.old_pages_size() > 0, "page clients may connect again");
    vfs.histories().expire(Instant::now() + Duration::from_secs(60));
    assert_eq!(vfs.histories().old_pages().size(), 0);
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
