//! Tests of the WAL-index and its two views.

use super::*;

fn index() -> SharedIndex {
    index_with(rustix::param::page_size())
}

/// Creates an index for another size of OS pages. Any multiple of the real size works, so machines with
/// larger pages can be tested.
fn index_with(os_page_size: usize) -> SharedIndex {
    SharedIndex::new(Arc::new(Arena::new(os_page_size, REGION_SIZE)).take().unwrap())
}

fn header(last_frame: u32) -> Header {
    Header { change_counter: 7, last_frame, size: 9, frame_checksum: [1, 2], salts: [3, 0xdead_beef] }
}

/// Searches like SQLite: returns the newest frame of a page at or before `last`.
fn find(index: &SharedIndex, view: View, page: PageNumber, last: u32) -> Option<u32> {
    let (newest_region, _) = locate(last.max(1));
    (0..=newest_region).rev().find_map(|region| {
        let first = if region == 0 { 0 } else { FIRST_REGION_ENTRIES + ENTRIES * (region - 1) };
        let mut slot = first_slot(page);
        let mut found = None;
        loop {
            let entry = usize::from(index.hash_slot(view, region, slot).load(Ordering::Relaxed));
            if entry == 0 {
                return found;
            }
            let frame = (first + entry) as u32;
            let number = index.word(view, region, entry_offset(region, entry - 1)).load(Ordering::Relaxed);
            if frame <= last && number == page {
                found = Some(frame);
            }
            slot = (slot + 1) % HASH_SLOTS;
        }
    })
}

#[test]
fn frames_fall_into_regions_as_sqlite_counts_them() {
    assert_eq!([1, 4062, 4063, 8158, 8159].map(locate), [(0, 0), (0, 4061), (1, 0), (1, 4095), (2, 0)]);
    assert_eq!(entry_offset(0, 0), 136);
    assert_eq!(entry_offset(0, 4061) + 4, HASH_OFFSET);
    assert_eq!(entry_offset(1, 4095) + 4, HASH_OFFSET);
}

#[test]
fn a_header_reads_back_and_stays_in_its_view() {
    let index = index();
    index.reset(&[header(0), header(5)]);
    assert_eq!(index.header(View::Committed), header(0));
    assert_eq!(index.header(View::Speculative), header(5));
    let copies =
        [0, HEADER_SIZE].map(|start| index.word(View::Committed, 0, start + 16).load(Ordering::Relaxed));
    assert_eq!(copies, [0, 0]);
}

#[test]
#[should_panic(expected = "damaged")]
fn a_damaged_header_is_noticed() {
    let index = index();
    index.reset(&[header(0), header(0)]);
    index.word(View::Committed, 0, 20).store(10, Ordering::Relaxed);
    index.header(View::Committed);
}

const OS_PAGE_SIZES: [usize; 3] = [4096, 16_384, 65_536];

#[test]
fn every_frame_is_found_in_every_region() {
    OS_PAGE_SIZES.into_iter().for_each(expect_every_frame_to_be_found);
}

fn expect_every_frame_to_be_found(os_page_size: usize) {
    let mut index = index_with(os_page_size);
    let page_of = |frame: u32| frame * 7919 % 3000 + 1;
    let mut newest = std::collections::HashMap::new();
    for frame in 1..=13_000 {
        index.extend(frame, page_of(frame));
        index.publish_entries(frame, frame);
        newest.insert(page_of(frame), frame);
        if frame % 1000 == 0 || (4060..4066).contains(&frame) || (8156..8162).contains(&frame) {
            for (page, expected) in &newest {
                for view in [View::Committed, View::Speculative] {
                    assert_eq!(find(&index, view, *page, frame), Some(*expected));
                }
            }
        }
    }
    assert_eq!(index.regions.iter().flatten().count(), 3);
    assert_eq!(find(&index, View::Committed, 4000, 13_000), None);
}

#[test]
fn leftovers_above_the_last_frame_are_cleared_by_the_next_one() {
    for (keep, reached) in [(0, 500), (10, 3000), (4061, 4062), (4062, 6000), (5000, 8158), (8158, 9000)] {
        let mut index = index();
        (1..=reached).for_each(|frame| index.extend(frame, frame));
        index.extend(keep + 1, 77_777);
        assert_eq!(find(&index, View::Speculative, 77_777, keep + 1), Some(keep + 1));
        // Even a reader that accepted all entries of this region would find no later frame.
        let (region, entry) = locate(keep + 1);
        let slots = (0..HASH_SLOTS).map(|slot| index.hash_slot(View::Speculative, region, slot));
        let used = slots.filter(|slot| slot.load(Ordering::Relaxed) != 0).count();
        assert_eq!(used, entry + 1, "kept {keep} of {reached}");
        for frame in 1..=keep {
            assert_eq!(find(&index, View::Speculative, frame, keep + 1), Some(frame));
        }
    }
}

#[test]
fn publishing_completes_the_committed_view_whatever_the_size_of_memory_pages() {
    // Only whole pages of this system can be mapped.
    let own_size = rustix::param::page_size();
    for os_page_size in OS_PAGE_SIZES.into_iter().filter(|size| *size >= own_size) {
        let mut index = index_with(os_page_size);
        let [writer, reader] = [View::Speculative, View::Committed]
            .map(|view| ViewMapping::new(Arc::clone(&index.slot), view).unwrap());
        let entry = |mapping: &ViewMapping, frame: usize| {
            let address = mapping.address().cast::<u32>().wrapping_add(FIRST_ENTRY_OFFSET / 4 + frame - 1);
            // SAFETY: the address is inside the mapping and aligned, and all accesses are atomic.
            unsafe { AtomicU32::from_ptr(address) }.load(Ordering::Relaxed)
        };
        (1..=5000).for_each(|frame| index.extend(frame, frame + 50));
        let unshared = (os_page_size.min(HASH_OFFSET) - FIRST_ENTRY_OFFSET) / 4;
        assert_eq!((entry(&writer, unshared), entry(&reader, unshared)), (unshared as u32 + 50, 0));
        index.publish_entries(1, 700);
        assert_eq!(find(&index, View::Speculative, 751, 5000), Some(701), "the writer keeps its frames");
        index.publish_entries(701, 5000);
        for frame in 1..=FIRST_REGION_ENTRIES {
            assert_eq!(entry(&reader, frame), frame as u32 + 50);
            assert_eq!(entry(&writer, frame), frame as u32 + 50);
        }
        // After a checkpoint the frames begin again.
        (1..=900).for_each(|frame| index.extend(frame, frame + 5000));
        index.publish_entries(1, 800);
        index.publish_entries(801, 900);
        assert_eq!(find(&index, View::Committed, 5900, 900), Some(900));
        assert_eq!(find(&index, View::Committed, 60, 900), None);
    }
}

#[test]
fn a_handle_sees_the_other_view_at_the_same_address() {
    let index = index();
    index.reset(&[header(1), header(2)]);
    let mut mapping = ViewMapping::new(Arc::clone(&index.slot), View::Committed).unwrap();
    let address = mapping.address();
    let last_frame = || {
        // SAFETY: the address is inside the mapping and aligned, and no thread writes to it.
        unsafe { address.cast::<u32>().add(4).read_volatile() }
    };
    assert_eq!(last_frame(), 1);
    mapping.show(View::Speculative).unwrap();
    assert_eq!((mapping.address(), last_frame()), (address, 2));
    mapping.show(View::Committed).unwrap();
    assert_eq!(last_frame(), 1);
}

#[test]
fn regions_may_be_asked_for_in_any_order() {
    let mut index = index();
    assert!(index.region_address(3, false).is_null());
    let third = index.region_address(3, true);
    assert!(!third.is_null());
    assert!(index.region_address(1, false).is_null());
    (1..=5000).for_each(|frame| index.extend(frame, frame));
    assert_eq!(index.region_address(3, true), third);
    assert_eq!(find(&index, View::Committed, 4999, 5000), Some(4999));
}

#[test]
fn an_index_that_nobody_has_mapped_takes_no_memory_and_comes_back_as_it_was() {
    let arena = Arc::new(Arena::new(rustix::param::page_size(), REGION_SIZE));
    let mut index = WalIndex::new(header(0));
    let pages = |count: u32| (1..=count).map(|frame| frame * 7919 % 3000 + 1);
    let first = index.attach(&arena, pages(0)).unwrap();
    let second = index.attach(&arena, pages(0)).unwrap();
    assert!(Arc::ptr_eq(&first, &second), "all handles share one index");
    (1..).zip(pages(5000)).for_each(|(frame, page)| index.extend(frame, page));
    index.set_header(View::Speculative, &header(5000));
    index.publish_entries(1, 4000);
    index.set_header(View::Committed, &header(4000));
    let newest = find(index.shared.as_ref().unwrap(), View::Committed, 77, 4000);
    assert!(index.detach().is_none());
    drop(index.detach().expect("the last handle leaves the memory behind"));
    assert_eq!((Arc::strong_count(&first), index.region_count()), (2, 0));
    // Concurrent changes affect only the headers.
    index.publish_entries(4001, 4500);
    index.set_header(View::Committed, &header(4500));
    index.extend(5001, 8);
    drop(index.attach(&arena, pages(5000).chain([8])).unwrap());
    assert_eq!(index.header(View::Speculative), header(5000));
    assert_eq!(index.header(View::Committed), header(4500));
    let shared = index.shared.as_ref().unwrap();
    assert_eq!(find(shared, View::Committed, 77, 4000), newest);
    assert_eq!(find(shared, View::Speculative, 8, 5001), Some(5001));
}

#[test]
fn the_search_for_a_page_begins_in_the_hash_slot_where_sqlite_begins_it() {
    assert_eq!([1, 2, 22, 8192, u32::MAX].map(first_slot), [383, 766, 234, 0, 7809]);
}

#[test]
fn a_new_generation_has_the_backfill_counters_and_read_marks_of_a_wal_that_sqlite_has_restarted() {
    let index = index();
    let words = [View::Committed, View::Speculative]
        .map(|view| [96, 100, 104, 108, 112, 116, 128].map(|offset| index.word(view, 0, offset)));
    words.as_flattened().iter().for_each(|word| word.store(77, Ordering::Relaxed));
    index.reset(&[header(0), header(0)]);
    let found = words.map(|view| view.map(|word| word.load(Ordering::Relaxed)));
    assert_eq!(found, [[0, 0, 0, u32::MAX, u32::MAX, u32::MAX, 0]; 2]);
}

#[test]
fn frames_of_later_regions_leave_no_trace_in_the_committed_first_region() {
    for os_page_size in OS_PAGE_SIZES {
        let mut index = index_with(os_page_size);
        (1..=9000).for_each(|frame| index.extend(frame, frame));
        index.publish_entries(1, 9000);
        let slots = (0..HASH_SLOTS).map(|slot| index.hash_slot(View::Committed, 0, slot));
        assert_eq!(slots.filter(|slot| slot.load(Ordering::Relaxed) != 0).count(), FIRST_REGION_ENTRIES);
    }
}
