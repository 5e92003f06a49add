//! Tests of the limits of disk mode and of the slots of its file. `tests/vfs/disk_mode.rs` has those with
//! SQL.

use std::ops::RangeInclusive;
use std::pin::pin;
use std::task::{Context, Waker};

use super::*;
use crate::vfs::pages::empty_database;
use crate::vfs::wal::ReadError;
use crate::vfs::{DatabaseImage, Error};

/// Returns a VFS in disk mode with its file and a database.
fn on_disk(checkpoint_threshold: u32) -> (Vfs, Arc<ScratchFile>, Arc<VfsDatabase>) {
    let vfs = Vfs::register(checkpoint_threshold).unwrap();
    vfs.use_file(tempfile::tempfile().unwrap());
    let file = vfs.page_store().0.unwrap();
    let database = vfs.create_database("test.db").unwrap();
    (vfs, file, database)
}

fn filled(byte: u8) -> PageRef {
    Arc::new([byte; PAGE_SIZE])
}

/// Commits a transaction that fills the last pages of the database with a byte.
fn write(database: &VfsDatabase, numbers: RangeInclusive<usize>, byte: u8) {
    let mut first = empty_database(0);
    let page = filled(byte);
    PageRef::make_mut(&mut first)[28..32].copy_from_slice(&(*numbers.end() as u32).to_be_bytes());
    let pages = numbers.map(|number| (number as u32, PageRef::clone(&page)));
    database.append(&pages.chain([(1, first)]).collect::<Vec<_>>()).unwrap();
}

/// Commits frames of page 2.
fn write_frames(database: &VfsDatabase, count: usize) {
    database.append(&vec![(2, filled(2)); count]).unwrap();
}

fn pages_in_memory(database: &VfsDatabase) -> usize {
    database.capture().pages.iter().filter_map(VfsPage::in_memory).count()
}

/// Whether the task that moves pages was woken since the last call.
fn is_woken(vfs: &Vfs) -> bool {
    pin!(vfs.wait_for_pages()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
}

#[test]
fn pages_leave_memory_only_when_more_than_the_kept_ones_are_there() {
    let (vfs, _, database) = on_disk(1);
    let last = 1 + SCRATCH_PAGES_KEPT;
    write(&database, 2..=last, 1);
    // A page that is written again counts once.
    write(&database, last..=last, 2);
    assert!(!is_woken(&vfs));
    vfs.move_pages().unwrap();
    assert_eq!(pages_in_memory(&database), last);
    write(&database, last + 1..=last + 1, 1);
    assert!(is_woken(&vfs));
    vfs.move_pages().unwrap();
    assert_eq!(pages_in_memory(&database), last + 1 - MOVED_PAGES_MAX);
    assert!(!database.has_full_disk());
}

#[test]
fn frames_leave_memory_only_when_their_checkpoint_is_overdue() {
    let (vfs, _, database) = on_disk(10);
    database.state.write().locks.acquire_firm();
    let read_frame = |offset: u64| database.state.read().wal.read(&mut [0; PAGE_SIZE], 32 + offset);
    write_frames(&database, 10 * CHECKPOINT_OVERDUE_FACTOR as usize);
    assert!(!is_woken(&vfs));
    vfs.move_pages().unwrap();
    assert!(read_frame(24).is_ok());
    write_frames(&database, 1);
    assert!(is_woken(&vfs));
    vfs.move_pages().unwrap();
    assert!(matches!(read_frame(24), Err(ReadError::InFile(_, 0))));
    assert!(matches!(read_frame(0), Err(ReadError::InFile(_, 24))));
}

#[test]
fn all_databases_wait_while_too_many_pages_are_in_memory_and_a_dropped_one_makes_room() {
    let (vfs, _, database) = on_disk(1);
    let other = vfs.create_database("other.db").unwrap();
    write(&database, 2..=SCRATCH_PAGES_WAITING_MAX, 1);
    assert!(database.has_room());
    write(&other, 2..=2, 1);
    assert!(!database.has_room() && !other.has_room());
    assert_eq!(other.append(&[(2, filled(2))]), Err(Error::Busy));
    drop((database, vfs.remove_database("test.db")));
    assert!(other.has_room());
}

#[test]
fn a_database_waits_while_too_many_of_its_frames_are_in_memory() {
    let (vfs, _, database) = on_disk(u32::MAX);
    write_frames(&database, 3);
    vfs.move_all_pages().unwrap();
    write_frames(&database, SCRATCH_PAGES_WAITING_MAX - 1);
    assert!(database.has_room());
    write_frames(&database, 1);
    assert!(!database.has_room());
}

#[test]
fn on_a_full_disk_only_what_a_start_has_loaded_overflows_and_only_up_to_a_limit() {
    let vfs = Vfs::register(1).unwrap();
    vfs.use_file(File::options().read(true).write(true).open("/dev/full").unwrap());
    let store = vfs.page_store();
    let take = |count| store.take(&mut vec![VfsPage::new(filled(1)); count]);
    assert!(take(1).is_err());
    store.begin_loading();
    store.0.as_ref().unwrap().overflow.pages_max.store(10, Ordering::Relaxed);
    assert!(take(5).is_ok() && is_woken(&vfs));
    store.end_loading(8);
    assert!(take(1).is_err(), "a snapshot from the leader does not overflow");

    let database = vfs.create_database("test.db").unwrap();
    let apply = |index| {
        vfs.set_index(index);
        database.append(&[(2, filled(2))])
    };
    write(&database, 2..=SCRATCH_PAGES_WAITING_MAX + 1, 1);
    assert_eq!(apply(7), Err(Error::Busy), "a disk that is merely slow is waited for");
    assert!(vfs.move_pages().is_err());
    assert_eq!((apply(8), apply(7)), (Err(Error::Busy), Ok(())));
    assert!(!database.has_room());
    write(&database, 2..=SCRATCH_PAGES_WAITING_MAX + 11, 1);
    assert_eq!(apply(7), Err(Error::Busy));

    store.begin_loading();
    store.0.as_ref().unwrap().overflow.pages_max.store(10, Ordering::Relaxed);
    assert!(take(5).is_ok() && take(1).is_err());
}

#[test]
fn all_pages_of_a_restored_image_but_the_first_can_leave_memory() {
    let (vfs, _, database) = on_disk(1);
    vfs.create_database("empty.db").unwrap();
    database
        .restore(DatabaseImage::new([empty_database(0), filled(2), filled(3)].map(VfsPage::new).into()))
        .unwrap();
    vfs.move_all_pages().unwrap();
    let is_in_memory: Vec<_> =
        database.capture().pages.iter().map(|page| page.in_memory().is_some()).collect();
    assert_eq!(is_in_memory, [true, false, false]);
}

#[test]
fn a_move_ends_although_a_removed_database_still_has_pages_in_memory() {
    let (vfs, _, database) = on_disk(1);
    vfs.create_database("empty.db").unwrap();
    write(&database, 2..=3, 1);
    vfs.remove_database("test.db");
    vfs.move_all_pages().unwrap();
    assert_eq!(pages_in_memory(&database), 3);
}

#[test]
fn a_page_that_is_written_while_it_is_moved_keeps_its_new_content() {
    let (vfs, file, database) = on_disk(1);
    write(&database, 2..=2, 1);
    std::thread::scope(|scope| {
        // The move stops at this lock, after it has chosen its pages.
        let slots = file.slots.lock();
        let moving = scope.spawn(|| vfs.move_all_pages().unwrap());
        while database.movable_pages() > 0 && !moving.is_finished() {
            std::thread::yield_now();
        }
        write(&database, 2..=2, 2);
        drop(slots);
    });
    assert_eq!((database.capture().pages[1].load(), pages_in_memory(&database)), (filled(2), 1));
}

#[test]
fn a_part_of_a_page_in_the_file_can_be_read() {
    let (_vfs, file, _) = on_disk(1);
    let mut pages = [VfsPage::new(Arc::new(std::array::from_fn(|i| i as u8)))];
    file.take(&mut pages).unwrap();
    let PageStorage::File(page) = &pages[0].content else { panic!("the page is in memory") };
    let mut part = [0; 3];
    page.read_part(&mut part, 100).unwrap();
    assert_eq!(part, [100, 101, 102]);
    assert!(page.read_part(&mut part, PAGE_SIZE - 2).is_err());
}

#[test]
fn pages_that_do_not_fit_on_the_disk_are_refused_unless_the_file_system_reports_no_size() {
    let (_vfs, file, _) = on_disk(1);
    let disk = rustix::fs::fstatvfs(&file.file).unwrap();
    let pages = (disk.f_blocks * disk.f_frsize / PAGE_SIZE as u64) as usize;
    assert_eq!(file.check_space(pages).unwrap_err().kind(), io::ErrorKind::StorageFull);
    let without_size = rustix::fs::memfd_create("dqlite-test", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
    ScratchFile::new(without_size.into(), Arc::default()).check_space(1).unwrap();
}

#[test]
fn space_returns_when_many_slots_are_free_and_the_pages_between_them_stay() {
    let (vfs, file, _) = on_disk(1);
    let mut pages: Vec<_> = (1..=8).map(|byte| VfsPage::new(filled(byte))).collect();
    file.take(&mut pages).unwrap();
    let first_bytes = || {
        std::array::from_fn::<u8, 8, _>(|slot| {
            let mut byte = [0];
            file.file.read_exact_at(&mut byte, offset(slot as u32)).unwrap();
            byte[0]
        })
    };
    // Slots beyond the end of the file stand for many that were written and freed.
    file.slots.lock().free.extend((100..).take(SCRATCH_PAGES_FREE - 4));
    pages.retain(|page| ![1, 2, 5].contains(&page.load()[0]));
    assert!(!is_woken(&vfs));
    vfs.move_pages().unwrap();
    assert_eq!(first_bytes(), [1, 2, 3, 4, 5, 6, 7, 8]);
    pages.pop();
    assert!(is_woken(&vfs));
    vfs.move_pages().unwrap();
    assert_eq!(first_bytes(), [0, 0, 3, 4, 0, 6, 7, 0]);
}

#[test]
fn free_slots_count_as_space_where_it_cannot_be_returned() {
    let file = ScratchFile::new(File::open("/dev/null").unwrap(), Arc::default());
    file.slots.lock().free.extend(0..SCRATCH_PAGES_FREE as u32);
    file.return_space();
    assert_eq!(file.slots.lock().free.len(), SCRATCH_PAGES_FREE);
}
