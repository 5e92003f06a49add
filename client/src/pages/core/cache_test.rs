use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::config::PAGE_SIZE;

/// Database whose pages each repeat one byte.
type State = Vec<u8>;

fn version(index: usize, state: &State) -> Version {
    let digest = state.iter().fold(1, |digest, byte| digest * 7 + u64::from(*byte) + 1);
    Version { index: index as u64 + 1, digest }
}

/// Returns the answer of a leader with these states, which remembers them if `has_history`.
fn answer(states: &[State], held: Version, has_history: bool) -> VersionResponse {
    let newest = states.last().unwrap();
    let index = states.len() - 1;
    let changed = if held.digest == version(index, newest).digest {
        Changed::Pages(Vec::new())
    } else if held == Version::NONE || !has_history {
        Changed::All
    } else {
        let steps = states[held.index as usize - 1..].windows(2);
        let differs = |at: &usize| steps.clone().any(|step| step[0].get(*at) != step[1].get(*at));
        Changed::Pages((0..newest.len()).filter(differs).map(|at| at as u32 + 1).collect())
    };
    let size = newest.len() as u32;
    VersionResponse {
        version: version(index, newest),
        size,
        changed,
        exists: true,
        ..VersionResponse::default()
    }
}

fn refreshed(cache: &mut Cache, states: &[State]) -> CacheSnapshot {
    let held = cache.snapshot();
    cache.apply(&held, &answer(states, held.version, true)).unwrap()
}

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(500) })]

    /// Two values for each page make contents return, and answers arrive in any order.
    #[test]
    fn every_snapshot_is_fresh_and_gets_only_its_own_pages(
        capacity in 0..5_usize,
        steps in prop::collection::vec((0..8_u8, 0..60_usize, 0..2_u8), 0..150),
    ) {
        let mut cache = Cache::new(capacity);
        let mut states = vec![vec![0_u8, 0]];
        let mut asked = Vec::new();
        let mut snapshots = Vec::<CacheSnapshot>::new();
        for (kind, choice, byte) in steps {
            let mut next = states.last().unwrap().clone();
            next.resize(if choice < 12 { 2 + choice % 2 } else { next.len() }, 0);
            let at = choice % next.len();
            next[at] = byte;
            let base = snapshots.last().copied().filter(|base| base.version.index == states.len() as u64);
            match (kind, base) {
                (0, _) => states.push(next),
                (1, Some(base)) => {
                    let old = states.last().unwrap();
                    let written = (0..next.len()).filter(|at| old.get(*at) != next.get(*at));
                    let pages: Vec<_> = written.map(|at| (at as u32 + 1, [next[at]; PAGE_SIZE])).collect();
                    let version = version(states.len(), &next);
                    let size = next.len() as u32;
                    snapshots.push(cache.committed(&base, version, size, pages.iter().map(|(n, p)| (*n, p))));
                    states.push(next);
                }
                (2 | 3, _) => {
                    asked.push((cache.snapshot(), answer(&states, cache.snapshot().version, choice > 5)));
                }
                (4 | 5, _) if !asked.is_empty() => {
                    let (held, answer) = asked.swap_remove(choice % asked.len());
                    if let Some(snapshot) = cache.apply(&held, &answer) {
                        prop_assert!(snapshot.version.index >= answer.version.index);
                        snapshots.push(snapshot);
                    }
                }
                _ => {}
            }
            for snapshot in snapshots.iter().rev().take(4) {
                let state = &states[snapshot.version.index as usize - 1];
                prop_assert_eq!(snapshot.size as usize, state.len());
                for (number, byte) in (1..).zip(state) {
                    match cache.get(snapshot, number) {
                        Some(page) => prop_assert_eq!(page[0], *byte),
                        None if kind > 4 => cache.insert(snapshot, number, &[*byte; PAGE_SIZE]),
                        None => {}
                    }
                }
            }
            prop_assert!(cache.pages() <= capacity);
        }
    }
}

#[test]
fn a_page_that_has_changed_back_is_not_kept() {
    let mut cache = Cache::new(9);
    let mut states = vec![vec![0]];
    let held = refreshed(&mut cache, &states);
    states.push(vec![1]);
    let between = refreshed(&mut cache, &states);
    cache.insert(&between, 1, &[1; PAGE_SIZE]);
    states.push(vec![0]);
    let newest = cache.apply(&held, &answer(&states, held.version, true)).unwrap();
    assert_eq!(cache.get(&newest, 1), None);
}

#[test]
fn unchanged_pages_serve_old_and_new_snapshots() {
    let mut cache = Cache::new(9);
    let mut states = vec![vec![0, 0]];
    let old = refreshed(&mut cache, &states);
    (1..=2).for_each(|number| cache.insert(&old, number, &[0; PAGE_SIZE]));
    states.push(vec![0, 1]);
    let new = refreshed(&mut cache, &states);
    assert_eq!([old, new].map(|at| [1, 2].map(|page| cache.get(&at, page).is_some())), [[true, false]; 2]);
    assert_eq!(old.generation, new.generation);
}

#[test]
fn all_empties_the_cache_and_ends_the_lease_even_with_a_lower_index() {
    let mut cache = Cache::new(9);
    let states = vec![vec![0]; 5];
    let old = refreshed(&mut cache, &states);
    cache.insert(&old, 1, &[0; PAGE_SIZE]);
    cache.take_lease(old.version, ms(80), ms(0), ms(0));
    let new = cache.apply(&old, &answer(&[vec![1]], old.version, false)).unwrap();
    assert_eq!((new.version.index, new.generation), (1, old.generation + 1));
    assert_eq!((cache.pages(), cache.leased(ms(1))), (0, None));
    // This answer was on its way from the former history.
    assert_eq!(cache.apply(&old, &answer(&states, old.version, true)), None);
}

#[test]
fn a_lease_counts_from_the_request_less_an_eighth_and_only_for_its_version() {
    let mut cache = Cache::new(9);
    let mut states = vec![vec![0]];
    let old = refreshed(&mut cache, &states);
    cache.take_lease(old.version, ms(80), ms(100), ms(150));
    assert_eq!([169, 170].map(|now| cache.leased(ms(now))), [Some(old), None]);
    states.push(vec![1]);
    refreshed(&mut cache, &states);
    cache.take_lease(old.version, ms(80), ms(100), ms(150));
    assert_eq!(cache.leased(ms(151)), None);
}

#[test]
fn a_scan_does_not_evict_a_page_that_is_in_use() {
    let mut cache = Cache::new(4);
    let snapshot = refreshed(&mut cache, &[vec![0]]);
    for number in 1..100 {
        cache.insert(&snapshot, number, &[number as u8; PAGE_SIZE]);
        assert_eq!(cache.get(&snapshot, 1).map(|page| page[0]), Some(1));
    }
    assert_eq!(cache.pages(), 4);
}
