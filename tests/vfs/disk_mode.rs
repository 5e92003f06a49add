//! Disk mode of the VFS: pages leave memory for a scratch file and nobody notices, except when the disk
//! fails. `model.rs` has random histories in this mode.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};

use dqlite::internals::config::{PAGE_SIZE, SCRATCH_PAGES_FREE};
use dqlite::internals::vfs::{self, Vfs, VfsPage};

use crate::support::{Bench, assert_intact, assert_same_content, int, try_int};

const PAGES_IN_FILE: &str = "CREATE TABLE t(a INTEGER PRIMARY KEY, b);
    INSERT INTO t VALUES(1, zeroblob(400000)), (2, zeroblob(400000))";

fn in_file(bench: &Bench) -> usize {
    bench.database.capture().pages.iter().filter(|page| page.in_memory().is_none()).count()
}

#[test]
fn an_image_keeps_the_pages_of_its_moment_in_the_file() {
    let bench = Bench::on_disk(1);
    let copy = Bench::new();
    let writer = bench.connect();
    bench.commit(&writer, PAGES_IN_FILE);
    bench.vfs.move_all_pages().unwrap();
    assert!(in_file(&bench) > 190, "{} pages", in_file(&bench));
    let image = bench.database.capture();
    for _ in 0..3 {
        bench.commit(&writer, "UPDATE t SET b = randomblob(400000)");
        bench.vfs.move_all_pages().unwrap();
    }
    copy.database.restore(image).unwrap();
    assert_eq!(int(&copy.connect(), "SELECT sum(length(b)) FROM t WHERE b = zeroblob(400000)"), 800_000);
    copy.database.restore(bench.database.capture()).unwrap();
    assert_same_content(&copy.database, &bench.database);
    assert_intact(&writer);
}

#[test]
fn a_slow_reader_reads_its_view_from_the_file() {
    let bench = Bench::on_disk(1);
    let writer = bench.connect();
    let reader = bench.connect();
    bench.commit(&writer, PAGES_IN_FILE);
    bench.commit(&writer, "UPDATE t SET b = a || zeroblob(400000)");
    reader.execute(b"PRAGMA cache_size = 1; BEGIN; SELECT count(*) FROM t").unwrap();
    for _ in 0..3 {
        bench.commit(&writer, "UPDATE t SET b = randomblob(400000)");
        bench.vfs.move_all_pages().unwrap();
    }
    assert!(in_file(&bench) > 190 && bench.database.old_pages_size() > 0, "a checkpoint has passed it");
    assert_eq!(int(&reader, "SELECT count(*) FROM t WHERE b = a || zeroblob(400000)"), 2);
    reader.execute(b"COMMIT").unwrap();
    assert_eq!(int(&reader, "SELECT count(*) FROM t WHERE b = a || zeroblob(400000)"), 0);
    assert!(bench.database.checkpoint());
    assert_intact(&reader);
}

#[test]
fn on_a_full_disk_pages_stay_in_memory_until_there_is_no_room_for_more() {
    let vfs = Vfs::register(1).unwrap();
    vfs.use_file(File::options().read(true).write(true).open("/dev/full").unwrap());
    let leader = Bench::new();
    let follower = Bench::create(vfs);
    let writer = leader.connect();
    leader.commit(&writer, "CREATE TABLE t(a)");
    let mut appended = 0;
    while follower.database.has_room() {
        assert!(appended < 10, "there is no limit");
        leader.write(&writer, "INSERT INTO t VALUES(zeroblob(10000000))").unwrap();
        let taken: Vec<_> =
            leader.taken.borrow().iter().map(|transaction| transaction.pages.clone()).collect();
        taken.iter().for_each(|pages| follower.database.append(pages).unwrap());
        leader.publish_all();
        assert!(follower.vfs.move_all_pages().is_err() && follower.database.has_full_disk());
        appended += 1;
    }
    let page = leader.database.capture().pages[0].load();
    assert_eq!(follower.database.append(&[(1, page)]), Err(vfs::Error::Busy));
    assert_eq!(in_file(&follower), 0);
}

#[test]
fn a_page_that_the_disk_has_changed_is_an_error_and_stops_the_node() {
    let vfs = Vfs::register(1).unwrap();
    let file = tempfile::tempfile().unwrap();
    vfs.use_file(file.try_clone().unwrap());
    let bench = std::mem::ManuallyDrop::new(Bench::create(vfs));
    let writer = bench.connect();
    bench.commit(&writer, PAGES_IN_FILE);
    bench.vfs.move_all_pages().unwrap();
    assert_eq!(bench.vfs.fault(), None);
    let size = file.metadata().unwrap().len();
    (0..size).step_by(PAGE_SIZE).for_each(|offset| file.write_all_at(&[7], offset + 99).unwrap());
    assert!(try_int(&bench.connect(), "SELECT sum(length(b || a)) FROM t").is_err());
    assert!(bench.vfs.fault().unwrap().contains("the disk has lost or changed it"));
}

#[test]
fn the_space_of_many_free_pages_returns_to_the_file_system() {
    let vfs = Vfs::register(1).unwrap();
    let file = tempfile::tempfile().unwrap();
    vfs.use_file(file.try_clone().unwrap());
    let page = vfs.create_database("test.db").unwrap().capture().pages[0].clone();
    let allocated = || file.metadata().unwrap().blocks() * 512 / PAGE_SIZE as u64;
    let mut pages: Vec<VfsPage> = vec![page; SCRATCH_PAGES_FREE + 100];
    vfs.page_store().take(&mut pages).unwrap();
    assert!(allocated() >= pages.len() as u64);
    pages.truncate(100);
    vfs.move_pages().unwrap();
    assert!(allocated() < 200, "{} pages", allocated());
    let mut more = pages[..1].iter().map(|page| VfsPage::new(page.load())).collect::<Vec<_>>();
    vfs.page_store().take(&mut more).unwrap();
    assert_eq!(more[0].load(), pages[0].load());
    assert!(pages.iter().all(|page| page.load() == pages[0].load()));
}
