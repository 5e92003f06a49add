//! Tests of the WAL.

use super::*;

#[path = "wal_writer_test.rs"]
mod writer;

use writer::{ORDERS, Order, Write, Writer, frame_offset, page_of_frame, words};

impl Writer {
    fn overwrite(&mut self, frame: usize, content: u8) -> Vec<Write> {
        self.has_overwritten = true;
        vec![(page_of_frame(frame), vec![content; PAGE_SIZE])]
    }
}

/// Makes writes of which only the last may commit. Returns the numbers and contents of the committed pages.
fn play(wal: &mut ConnectionWal, mut writes: Vec<Write>) -> Result<Option<Vec<(u32, u8)>>, Error> {
    let (last_offset, last_bytes) = writes.pop().unwrap();
    for (offset, bytes) in writes {
        assert_eq!(wal.write(offset, &bytes)?, None, "the write at {offset} has committed");
    }
    let Some(commit) = wal.write(last_offset, &last_bytes)? else { return Ok(None) };
    wal.verify(&commit)?;
    let pages = wal.pages(&commit);
    let pages =
        (0..pages.count()).map(|at| (pages.number(at), pages.page(at, &mut None).unwrap()[0])).collect();
    wal.mark_sent(&commit);
    Ok(Some(pages))
}

#[test]
fn the_last_write_of_the_commit_frame_commits_in_both_orders_and_byte_orders() {
    for order in ORDERS {
        for is_big_endian in [false, true] {
            let wal = &mut ConnectionWal::default();
            let mut writer = Writer { is_big_endian, ..Writer::new(order) };
            let first = [writer.frame(2, 20, 0), writer.frame(3, 30, 3)].concat();
            assert_eq!(play(wal, first), Ok(Some(vec![(2, 20), (3, 30)])));
            wal.end_write();
            wal.free_last_commit();
            // The checksum of a page of zeros holds before the page is written.
            assert_eq!(play(wal, writer.frame(2, 0, 3)), Ok(Some(vec![(2, 0)])));
        }
    }
}

#[test]
fn the_checksum_is_that_of_sqlite() {
    let directory = tempfile::tempdir().unwrap();
    let database = rusqlite::Connection::open(directory.path().join("db")).unwrap();
    let sql =
        "PRAGMA page_size = 4096; PRAGMA journal_mode = WAL; CREATE TABLE t(x); INSERT INTO t VALUES (1)";
    database.execute_batch(sql).unwrap();
    let file = std::fs::read(directory.path().join("db-wal")).unwrap();
    let wal = &mut ConnectionWal::default();
    wal.write(0, &file[..HEADER_BYTES]).unwrap();
    let mut commits = 0;
    for (position, frame) in file[HEADER_BYTES..].chunks(FRAME_BYTES).enumerate() {
        commits += play(wal, vec![(frame_offset(position), frame.into())]).unwrap().iter().count();
        if wal.has_committed() {
            wal.end_write();
        }
    }
    assert_eq!(commits, 2);
}

#[test]
fn a_commit_with_any_wrong_byte_is_refused() {
    for order in ORDERS {
        let mut writer = Writer::new(order);
        let writes = [writer.frame(2, 20, 0), writer.frame(3, 30, 3)].concat();
        for (position, (_, bytes)) in writes.iter().enumerate().skip(1) {
            for byte in [0, 8, 16, bytes.len() - 1] {
                let mut damaged = writes.clone();
                damaged[position].1[byte] ^= 1;
                assert!(
                    play(&mut ConnectionWal::default(), damaged).is_err(),
                    "{order:?}, {position}, {byte}"
                );
            }
        }
    }
}

#[test]
fn a_commit_over_frames_that_were_rolled_back_has_only_the_new_pages() {
    for order in ORDERS {
        for same_content in [false, true] {
            let wal = &mut ConnectionWal::default();
            let mut writer = Writer::new(order);
            let mut writes = writer.frame(2, 20, 0);
            let mut savepoint = writer;
            writes.extend([writer.frame(3, 30, 0), writer.frame(4, 40, 0)].concat());
            let content = if same_content { 30 } else { 50 };
            writes.extend(savepoint.frame(5, content, 5));
            assert_eq!(play(wal, writes), Ok(Some(vec![(2, 20), (5, content)])));
        }
    }
}

#[test]
fn a_commit_after_an_overwritten_page_does_not_wait_for_its_checksums() {
    for order in ORDERS {
        let wal = &mut ConnectionWal::default();
        let mut writer = Writer::new(order);
        let writes = [writer.frame(2, 20, 0), writer.overwrite(0, 21), writer.frame(3, 30, 3)].concat();
        assert_eq!(play(wal, writes), Ok(Some(vec![(2, 21), (3, 30)])));

        let mut corrector = Writer::new(order);
        let corrected = [corrector.frame(2, 21, 0), corrector.frame(3, 30, 3)].concat();
        let headers = corrected.into_iter().filter(|(_, bytes)| bytes.len() == FRAME_HEADER_BYTES);
        assert_eq!(play(wal, headers.collect()), Ok(None), "a corrected checksum is no second commit");
        assert!(play(wal, writer.overwrite(1, 31)).is_err());
        wal.end_write();
        assert_eq!(play(wal, corrector.frame(2, 22, 3)), Ok(Some(vec![(2, 22)])));
    }
}

#[test]
fn an_old_sqlite_that_forgets_the_checksums_after_a_savepoint_still_commits() {
    let wal = &mut ConnectionWal::default();
    let mut writer = Writer::new(Order::HeaderFirst);
    let mut writes = writer.frame(2, 20, 0);
    writes.extend([writer.frame(3, 30, 0), writer.frame(4, 40, 0), writer.frame(5, 50, 0)].concat());
    writes.extend(writer.overwrite(3, 51));
    writer.frames = 1;
    writes.extend(writer.frame(3, 31, 3));
    assert_eq!(play(wal, writes), Ok(Some(vec![(2, 20), (3, 31)])));

    // It takes the checksum of a frame that was rolled back, and continues from that.
    let mut sum = [0; 8];
    assert_eq!(wal.read(frame_offset(2) + 16, &mut sum), Ok(None));
    wal.end_write();
    let mut writer = Writer { sum: [word(&sum, 0), word(&sum, 4)], has_overwritten: false, ..writer };
    assert_eq!(play(wal, writer.frame(2, 22, 3)), Ok(Some(vec![(2, 22)])));
}

#[test]
fn copies_of_the_commit_frame_are_no_second_commit() {
    for order in ORDERS {
        let wal = &mut ConnectionWal::default();
        let mut writer = Writer::new(order);
        play(wal, writer.frame(2, 20, 2)).unwrap();
        let halves =
            |(offset, bytes): Write| [(offset, bytes[..12].into()), (offset + 12, bytes[12..].into())];
        assert_eq!(play(wal, writer.frame(2, 20, 2).into_iter().flat_map(halves).collect()), Ok(None));
        assert_eq!(wal.committed_frames(), 2);
        assert!(play(wal, { writer }.frame(2, 21, 2)).is_err());
        wal.end_write();
        assert_eq!(play(wal, writer.frame(2, 22, 2)), Ok(Some(vec![(2, 22)])));
    }
}

#[test]
fn of_ended_transactions_only_the_page_numbers_stay() {
    let wal = &mut ConnectionWal::default();
    play(wal, Writer::new(Order::HeaderFirst).frame(7, 70, 7)).unwrap();
    wal.end_write();
    let mut page = [0; PAGE_SIZE];
    assert_eq!((wal.read(page_of_frame(0), &mut page), page[0]), (Ok(None), 70));
    wal.free_last_commit();
    assert_eq!(wal.read(page_of_frame(0), &mut page), Ok(Some(7)));
    assert!(wal.last.is_empty() && wal.read(page_of_frame(1), &mut page).is_err());
}

#[test]
fn writes_of_an_unknown_shape_are_refused() {
    let wal = &mut ConnectionWal::default();
    assert!(wal.write(0, &[0; HEADER_BYTES]).is_err(), "no magic number");
    assert!(wal.write(0, &words(&[MAGIC, 0, 8192, 0, 0, 0, 0, 0])).is_err(), "another page size");
    assert!(wal.write(frame_offset(1), &[0; FRAME_HEADER_BYTES]).is_err(), "a gap");
    assert!(wal.write(frame_offset(0), &[0; FRAME_BYTES + 1]).is_err(), "two frames");
    assert!(wal.write(u64::MAX, &[0]).is_err());
}

#[test]
fn frames_that_spill_to_disk_are_verified_rolled_back_and_freed() {
    let mut writer = Writer::new(Order::PageFirst);
    let first: Vec<_> = (0..MEMORY_FRAMES - 1).flat_map(|_| writer.frame(2, 20, 0)).collect();
    let mut early_savepoint = writer;
    let middle: Vec<_> = (3..=200).flat_map(|number| writer.frame(number, number as u8, 0)).collect();
    let mut late_savepoint = writer;
    let last = [writer.frame(3, 0, 0), writer.frame(4, 0, 0)].concat();
    let spilled_wal = || {
        let mut wal = ConnectionWal::default();
        assert_eq!(play(&mut wal, [&first[..], &middle, &last].concat()), Ok(None));
        assert_eq!(wal.spilled_frames(), MEMORY_FRAMES..writer.frames);
        wal
    };

    let wal = &mut spilled_wal();
    assert_eq!(play(wal, early_savepoint.frame(3, 31, 200)), Ok(Some(vec![(2, 20), (3, 31)])));
    assert!(wal.spilled_frames().is_empty());

    let commit = late_savepoint.frame(2, 2, 199);
    let damage = vec![(page_of_frame(MEMORY_FRAMES + 180), vec![0; PAGE_SIZE])];
    let wal = &mut spilled_wal();
    assert!(play(wal, [damage, commit.clone()].concat()).is_err() && wal.has_unsent_commit());

    let wal = &mut spilled_wal();
    assert_eq!(play(wal, commit), Ok(Some((2..=199).map(|number| (number, number as u8)).collect())));
    wal.end_write();
    let mut page = [0; PAGE_SIZE];
    assert_eq!((wal.read(page_of_frame(MEMORY_FRAMES), &mut page), page[0]), (Ok(None), 4));
    wal.free_last_commit();
    assert_eq!(wal.read(page_of_frame(MEMORY_FRAMES), &mut page), Ok(Some(4)));
}
