use super::*;
use proptest::prelude::*;
use std::sync::Arc;

const KEY: DifferenceKey = [7; KEY_LEN];

fn new_vfs() -> Vfs {
    Vfs::register(u32::MAX).unwrap()
}

/// Returns databases whose pages after the first are filled with these bytes.
fn databases<N: ToString>(all: impl IntoIterator<Item = (N, Vec<u8>)>) -> Snapshot {
    let first = new_vfs().create_database("any").unwrap().capture().pages[0].clone();
    let database = |(name, fills): (N, Vec<u8>)| {
        let others = fills.into_iter().map(|fill| VfsPage::new(Arc::new([fill; PAGE_SIZE])));
        (name.to_string().into(), DatabaseImage::new([first.clone()].into_iter().chain(others).collect()))
    };
    Snapshot { databases: all.into_iter().map(database).collect() }
}

fn encoded(snapshot: &Snapshot) -> Vec<u8> {
    let mut bytes = Vec::new();
    snapshot.write_to(&mut bytes).unwrap();
    bytes
}

/// Runs a catch-up, and checks its result if it has one. `exchange` gets the number of each request.
fn catch_up_with(
    base: &Snapshot,
    leader: &Snapshot,
    vfs: &Vfs,
    mut exchange: impl FnMut(usize, &mut DifferenceSource, Vec<u8>) -> Result<Vec<u8>, DifferenceError>,
) -> Result<(Snapshot, DifferenceStats), DifferenceError> {
    let mut source = DifferenceSource::new(leader.clone());
    let mut assembly = Assembly::new(base.clone(), leader.size(), KEY, vfs);
    let mut requests = VecDeque::from([KEY.to_vec()]);
    let mut file = Vec::new();
    for number in 0.. {
        assert_eq!(source.is_complete(), requests.is_empty());
        assert!(requests.len() <= BATCHES_AHEAD);
        let Some(request) = requests.pop_front() else { break };
        requests.extend(assembly.accept(&exchange(number, &mut source, request)?, &mut file)?);
    }
    let (result, figures) = assembly.finish()?;
    assert!(file == encoded(leader) && file == encoded(&result));
    Ok((result, figures))
}

fn catch_up(base: &Snapshot, leader: &Snapshot, vfs: &Vfs) -> (Snapshot, DifferenceStats) {
    catch_up_with(base, leader, vfs, |_, source, request| source.answer(&request)).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn exactly_the_other_pages_are_sent_if_databases_change_grow_shrink_appear_and_vanish(
        [old, new] in prop::array::uniform2(
            prop::collection::btree_map(0..4, prop::collection::vec(0..2_u8, 0..6), 0..4)
        ),
    ) {
        let lacking = |(name, fills): (&i32, &Vec<u8>)| match old.get(name) {
            Some(own) => (0..fills.len()).filter(|at| own.get(*at) != fills.get(*at)).count(),
            None => 1 + fills.len(),
        };
        let expected = new.iter().map(lacking).sum::<usize>() as u64;
        let (_, figures) = catch_up(&databases(old), &databases(new.into_iter().rev()), &new_vfs());
        prop_assert_eq!(figures.received_pages, expected);
    }
}

#[test]
fn scattered_changes_cost_their_own_pages_in_bytes_and_in_memory() {
    let mut fills = vec![1; (BATCHES_AHEAD + 2) * BATCH_LENGTH];
    let base = databases([("a", fills.clone())]);
    fills.iter_mut().step_by(BATCH_LENGTH - 1).for_each(|fill| *fill = 2);
    let (result, figures) = catch_up(&base, &databases([("a", fills)]), &new_vfs());
    let pairs = base.databases[0].1.pages.iter().zip(result.databases[0].1.pages.iter());
    let copies = pairs.filter(|(old, new)| !Arc::ptr_eq(old.in_memory().unwrap(), new.in_memory().unwrap()));
    assert_eq!((figures.received_pages, copies.count()), (11, 11));
    assert!(figures.received_bytes < 2000, "{figures}");
}

#[test]
fn many_small_databases_cost_far_less_than_a_hundredth() {
    let tenants =
        |changed| databases((0..1024).map(|n| (format!("tenant-{n}"), vec![u8::from(n == changed)])));
    let (result, figures) = catch_up(&tenants(5), &tenants(700), &new_vfs());
    assert_eq!(figures.received_pages, 2);
    assert!(figures.received_bytes < result.size() / 500, "{figures}");
}

#[test]
fn in_disk_mode_only_first_pages_stay_in_memory() {
    let vfs = new_vfs();
    vfs.use_file(tempfile::tempfile().unwrap());
    let leader = databases([("a", vec![]), ("b", vec![1; BATCH_LENGTH + 9])]);
    let (base, _) = catch_up(&databases([("c", vec![])]), &leader, &vfs);
    let (result, figures) = catch_up(&base, &databases([("b", vec![1; BATCH_LENGTH + 12])]), &vfs);
    assert_eq!(figures.received_pages, 3);
    for (_, image) in base.databases.iter().chain(&result.databases) {
        assert!(image.pages.iter().enumerate().all(|(at, page)| page.in_memory().is_some() == (at == 0)));
    }
}

#[test]
fn a_page_in_damaged_memory_is_replaced_on_a_follower_and_not_sent_by_a_leader() {
    let vfs = new_vfs();
    let sound = databases([("a", vec![1, 2])]);
    let database = vfs.create_database("a").unwrap();
    database.restore(sound.databases[0].1.clone()).unwrap();
    database.damage(2);
    let damaged = Snapshot { databases: vec![("a".into(), database.capture())] };
    assert_eq!(catch_up(&damaged, &sound, &vfs).1.received_pages, 1);
    let sent = catch_up_with(&sound, &damaged, &vfs, |_, source, request| source.answer(&request));
    assert!(matches!(sent, Err(DifferenceError::Io(_))));
}

#[test]
fn a_changed_page_that_is_skipped_because_fingerprints_collide_fails_the_verification() {
    let collide = |number, source: &mut DifferenceSource, mut request: Vec<u8>| {
        if number == 1 {
            request[FINGERPRINT_SIZE..].copy_from_slice(fingerprint(&keyed_hash(&KEY, &[2; PAGE_SIZE])));
        }
        source.answer(&request)
    };
    let result =
        catch_up_with(&databases([("a", vec![1])]), &databases([("a", vec![2])]), &new_vfs(), collide);
    assert!(matches!(result, Err(DifferenceError::Mismatch)));
}

#[test]
fn a_changed_or_shortened_answer_gives_an_error_or_the_right_result() {
    let vfs = new_vfs();
    let base = databases([("a", vec![1, 2])]);
    let leader = databases([("a", vec![1, 3, 4])]);
    for (target, at) in (0..2).flat_map(|target| (0..100).map(move |at| (target, at))) {
        for is_cut in [false, true] {
            let result = catch_up_with(&base, &leader, &vfs, |number, source, request| {
                let mut answer = source.answer(&request)?;
                let at = at % answer.len();
                match (number == target, is_cut) {
                    (true, true) => answer.truncate(at),
                    (true, false) => answer[at] ^= 1,
                    (false, _) => {}
                }
                Ok(answer)
            });
            // Another offset within equal bytes decompresses to the same page.
            assert!(result.is_err() || (!is_cut && at >= OUT_LEN), "byte {at} of answer {target}");
        }
    }
}

#[test]
fn a_catalog_that_no_leader_sends_is_refused_although_its_hash_is_right() {
    let vfs = new_vfs();
    let long = "n".repeat(DATABASE_NAME_MAX + 1);
    let huge = "n".repeat(BODY_SIZE_MAX);
    for (catalog, words) in [
        (vec![], "another size"),
        (vec![("a", u32::MAX.into())], "another size"),
        (vec![("a", 0)], "impossible size"),
        (vec![("a", u64::MAX)], "impossible size"),
        (vec![("a", 1), ("a", 1)], "twice"),
        (vec![(&long[..], 1)], "too long"),
        (vec![(&huge[..], 1)], "too large"),
    ] {
        let mut body = Vec::new();
        for (name, pages) in catalog {
            body.put_text(name.as_bytes());
            body.put_u64_le(pages);
        }
        let answer = [blake3::hash(&body).as_bytes(), &lz4_flex::block::compress(&body)[..]].concat();
        let mut assembly = Assembly::new(Snapshot { databases: Vec::new() }, 1 << 20, KEY, &vfs);
        let error = assembly.accept(&answer, &mut Vec::new()).unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
        assert!(assembly.finish().is_err());
    }
}

#[test]
fn a_request_of_another_size_is_refused() {
    let leader = databases((0..=BATCH_LENGTH).map(|name| (name, vec![])));
    for target in 0..3 {
        let result = catch_up_with(&leader, &leader, &new_vfs(), |number, source, mut request| {
            request.extend((number == target).then_some(0));
            source.answer(&request)
        });
        assert!(matches!(result, Err(DifferenceError::Malformed(_))), "request {target}");
    }
}

#[test]
fn pages_that_are_no_database_are_refused() {
    let image = DatabaseImage::new(vec![VfsPage::new(Arc::new([1; PAGE_SIZE]))]);
    let leader = Snapshot { databases: vec![("a".into(), image)] };
    let result = catch_up_with(&leader, &leader, &new_vfs(), |_, source, request| source.answer(&request));
    assert!(matches!(result, Err(DifferenceError::Snapshot(SnapshotError::NotADatabase { .. }))));
}

#[test]
fn a_batch_of_new_pages_is_an_ordinary_block_that_contains_a_block_of_the_pages() {
    // Pages of ones make a plain compressor continue the match that encodes the flags.
    let leader = databases([("a", vec![1; 2 * BATCH_LENGTH + 9]), ("b", vec![2; BATCH_LENGTH])]);
    for is_from_0_2_0 in [false, true] {
        let mut reusable = 0;
        let exchange = |_, source: &mut DifferenceSource, request: Vec<u8>| {
            let answer = source.answer(&request)?;
            let (hash, block) = answer.split_at(OUT_LEN);
            let body = lz4_flex::block::decompress(block, BODY_SIZE_MAX).unwrap();
            assert!(body == source.body);
            reusable += usize::from(decompress_body(block, &mut vec![0; BODY_SIZE_MAX])?.1.is_some());
            Ok(if is_from_0_2_0 { [hash, &lz4_flex::block::compress(&body)].concat() } else { answer })
        };
        catch_up_with(&Snapshot { databases: Vec::new() }, &leader, &new_vfs(), exchange).unwrap();
        assert_eq!(reusable, 3);
    }
}
