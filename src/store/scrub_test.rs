use super::*;
use crate::store::fs::Disk;
use crate::store::snapshot_writer::tests::{Running, directory, listing, load, start};
use crate::store::testing::test_fs::TestFs;
use rustix::io::Errno;
use std::fs;
use std::path::Path;
use std::sync::Arc;

/// Returns a store with the snapshots 6 and 12, the closed segments up to 12, and entry 13 in an open one.
fn filled(dir: &Path) -> Running {
    let mut running = start(Arc::new(Disk), dir);
    for index in [6, 12] {
        running.append_to(index);
        running.snapshot(index, 100);
    }
    running.append_to(13);
    running
}

/// Returns the damage that the next pass reports.
fn scrub(running: &Running) -> Vec<StoreEvent> {
    running.store.scrub_soon();
    let events = std::iter::repeat_with(|| running.wait()).take_while(|event| *event != StoreEvent::Scrubbed);
    events.filter(|event| matches!(event, StoreEvent::Damaged { .. })).collect()
}

/// Takes the snapshot that the store asks for. Returns the last entry that has left the log.
fn replace(running: &Running) -> Index {
    while !matches!(running.wait(), StoreEvent::SnapshotNeeded { .. }) {}
    running.snapshot(13, 100);
    let StoreEvent::Replaced { through } = running.wait() else { panic!("nothing was replaced") };
    through
}

fn flip(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let place = bytes.len().min(128) / 2;
    bytes[place] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

const DAMAGES: [fn(&Path); 4] = [
    flip,
    |path| fs::write(path, &fs::read(path).unwrap()[..20]).unwrap(),
    |path| fs::write(path, "").unwrap(),
    |path| fs::remove_file(path).unwrap(),
];

#[test]
fn a_sound_directory_is_left_alone() {
    let dir = directory();
    let running = filled(dir.path());
    let snapshots = listing(dir.path()).snapshots;
    assert_eq!(scrub(&running), []);
    assert_eq!((listing(dir.path()).snapshots, running.store.first_index()), (snapshots, Index(1)));
}

#[test]
fn a_lack_of_descriptors_or_memory_is_no_damage() {
    // A snapshot is opened, its `.meta` file is read whole, and its content is read in parts.
    for (error, operation) in
        [(Errno::MFILE, "open"), (Errno::NFILE, "read snapshot"), (Errno::NOMEM, "read_at snapshot")]
    {
        let dir = directory();
        let fs = TestFs::new();
        let mut running = start(Arc::new(fs.clone()), dir.path());
        running.append_to(6);
        running.snapshot(6, 100);
        fs.short(error, &[operation]);
        assert_eq!(scrub(&running), [], "{operation}");
    }
}

#[test]
fn each_damage_of_each_file_is_found_and_replaced() {
    type Choice = fn(&DataDirectoryListing) -> (String, u64);
    let files: [Choice; 6] = [
        |found| (found.snapshots[0].to_string(), 0),
        |found| (found.snapshots[1].to_string(), 0),
        |found| (found.snapshots[1].meta(), 0),
        |found| (found.closed[0].to_string(), 3),
        |found| (found.closed[2].to_string(), 9),
        |found| (found.open[0].to_string(), 13),
    ];
    let try_all_files = |damage: fn(&Path)| {
        for choose in files {
            let dir = directory();
            let running = filled(dir.path());
            let (name, last) = choose(&listing(dir.path()));
            damage(&dir.path().join(&name));
            assert!(
                matches!(scrub(&running)[..], [StoreEvent::Damaged { is_replaced: false, .. }]),
                "{name}"
            );
            assert_eq!(replace(&running), Index(last), "{name}");
            running.store.stop().unwrap();
            let found = listing(dir.path());
            assert_eq!((found.snapshots.len(), found.orphans.len()), (2, 0), "{name}");
            let loaded = load(dir.path());
            assert_eq!((loaded.first_index, loaded.next_index()), (Index(last + 1), Index(14)), "{name}");
            assert_eq!(loaded.notes, [] as [&str; 0]);
        }
    };
    std::thread::scope(|scope| drop(DAMAGES.map(|damage| scope.spawn(move || try_all_files(damage)))));
}

#[test]
fn a_damaged_frame_header_is_not_taken_for_content_without_a_checksum() {
    // The last start is what C dqlite writes without compression.
    for (start, damages) in [(&[0; 16][..], 1), (&[0x05], 1), (&CONTENT_START, 0)] {
        let dir = directory();
        let running = filled(dir.path());
        let path = dir.path().join(listing(dir.path()).snapshots[1].to_string());
        let mut bytes = fs::read(&path).unwrap();
        assert!(bytes.starts_with(&snapshot::LZ4_MAGIC));
        bytes[..start.len()].copy_from_slice(start);
        fs::write(path, bytes).unwrap();
        assert_eq!(scrub(&running).len(), damages, "{start:?}");
    }
}

#[test]
fn damaged_metadata_is_written_again_at_once() {
    for (name, damage) in ["metadata1", "metadata2"].into_iter().flat_map(|name| DAMAGES.map(|it| (name, it)))
    {
        let dir = directory();
        let running = filled(dir.path());
        damage(&dir.path().join(name));
        assert!(matches!(scrub(&running)[..], [StoreEvent::Damaged { is_replaced: true, .. }]), "{name}");
        running.store.stop().unwrap();
        assert!(!load(dir.path()).has_losses);
    }
}

#[test]
fn a_snapshot_without_the_damaged_entries_removes_none_of_them() {
    let dir = directory();
    let running = filled(dir.path());
    flip(&dir.path().join(listing(dir.path()).open[0].to_string()));
    assert_eq!(scrub(&running).len(), 1);
    while !matches!(running.wait(), StoreEvent::SnapshotNeeded { through: Index(13) }) {}
    running.snapshot(12, 100);
    assert_eq!(running.store.first_index(), Index(1));
    assert_eq!(replace(&running), Index(13));
}

#[test]
fn a_failed_read_causes_a_pass() {
    let dir = directory();
    let running = filled(dir.path());
    flip(&dir.path().join(listing(dir.path()).closed[1].to_string()));
    running.store.read_entries(Index(4), Index(6), Box::new(|read| assert!(read.is_err())));
    assert!(matches!(running.wait(), StoreEvent::Damaged { .. }));
}

#[test]
fn the_directory_of_another_node_is_not_touched() {
    let dir = directory();
    let running = filled(dir.path());
    fs::remove_file(dir.path().join("dqlite-lock")).unwrap();
    fs::write(dir.path().join("dqlite-lock"), "").unwrap();
    fs::remove_file(dir.path().join("metadata1")).unwrap();
    running.store.scrub_every(Duration::from_millis(4));
    std::thread::sleep(Duration::from_millis(300));
    assert!(!dir.path().join("metadata1").exists());
}
