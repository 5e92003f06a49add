//! Tests of the default rules for snapshots: the sizes alone over long loads, and a core that obeys them.

use super::*;
use crate::raft::tests::{answer, change, force_leader, options, start_of, step, voters};
use crate::raft::{Input, Output, Raft, RaftOptions, Token, TrailingStrategy};
use bytes::Bytes;

const MB: u64 = 1 << 20;
const PAGE: u64 = 4200;

/// Disk of a server whose snapshots are compressed by a factor.
#[derive(Default)]
struct Disk {
    sizes: SnapshotSizes,
    compression: u64,
    data: u64,
    file: u64,
    entries: u64,
    log: u64,
    snapshots_written: u64,
}

impl Disk {
    fn filled(data: u64, commit_bytes: u64, compression: u64) -> Disk {
        let mut disk = Disk { compression, ..Disk::default() };
        while disk.data < data {
            disk.data += commit_bytes;
            disk.commit(1, commit_bytes + PAGE);
        }
        assert!(disk.snapshots_written <= 2 * data / compression);
        disk.commit(1024, PAGE);
        Disk { snapshots_written: 0, ..disk }
    }

    fn commit(&mut self, entries: u64, size_bytes: u64) {
        self.entries += entries;
        self.log += entries * size_bytes;
        self.sizes.log_grew(entries, entries * size_bytes);
        if self.sizes.is_outdated(Time(0)) {
            self.sizes.measured(Time(0), self.data);
        }
        if self.sizes.is_snapshot_due(self.file, self.entries < 1024) {
            self.sizes.snapshot_began();
            self.file = self.data / self.compression;
            self.snapshots_written += self.file;
            self.entries = 0;
            self.log = 0;
        }
    }
}

#[test]
fn small_commits_beside_idle_data_never_cost_twice_their_size() {
    for data in [40 * MB, 400 * MB, 2000 * MB, 20_000 * MB] {
        for (commit_bytes, compression) in [(MB / 4, 1), (MB / 4, 5), (8 * MB, 1)] {
            let mut disk = Disk::filled(data, commit_bytes, compression);
            let mut written = 0;
            while written < 7 * data {
                disk.commit(512, PAGE);
                written += 512 * PAGE;
                assert!(disk.snapshots_written <= written * 3 / 4, "{data} bytes, after {written}");
                assert!(disk.log <= 3 * data + 8 * MB, "{data} bytes have a log of {}", disk.log);
            }
        }
    }
}

#[test]
fn large_commits_do_not_wait_for_the_threshold() {
    for data in [MB, 100 * MB] {
        let mut disk = Disk::filled(data, MB, 1);
        for _ in 0..1200 {
            disk.commit(1, data);
            assert!(disk.log <= (5 * data).max(72 * MB));
        }
        assert!(disk.snapshots_written <= 1201 * data / 4);
    }
}

#[test]
fn a_small_entry_that_removes_most_data_is_worth_a_snapshot() {
    let mut disk = Disk::filled(1024 * MB, MB / 4, 1);
    disk.sizes.snapshot_began();
    disk.sizes.log_grew(1, 8);
    assert!(disk.sizes.is_outdated(Time(MEASURE_PERIOD_MS)));
    disk.sizes.measured(Time(MEASURE_PERIOD_MS), MB);
    assert!(disk.sizes.is_snapshot_due(1024 * MB, true));
}

/// Lets the leader of three commit 1,500 entries of 1 MB to little data, and calls `reader` with the index of
/// each. Server 3 is silent. Returns the number of entries that the last snapshot has kept.
fn trailing_with(trailing_strategy: TrailingStrategy, reader: impl Fn(u64) -> Option<Input>) -> u64 {
    let options =
        RaftOptions { snapshot_threshold: 1024, snapshot_trailing: 8192, trailing_strategy, ..options() };
    let mut raft = Raft::new(options, 1);
    step(&mut raft, Input::Start(start_of(1, vec![change(1, &voters(&[1, 2, 3]))])));
    assert_eq!(raft.trailing_on_disk(), 8192, "the snapshot of a stop may be the first");
    force_leader(&mut raft);
    let command = Bytes::from(vec![0; MB as usize]);
    for last in 2..1500 {
        raft.now = Time(last * 50);
        for output in step(&mut raft, Input::Propose { token: Token(last), commands: vec![command.clone()] })
        {
            match output {
                Output::Append { seq, .. } => step(&mut raft, Input::Persisted { seq }),
                Output::SendSnapshot { to, .. } => step(&mut raft, Input::SnapshotSent { to, ok: true }),
                _ => continue,
            };
        }
        step(&mut raft, answer(2, 0, last));
        if let Some(input) = reader(last) {
            step(&mut raft, input);
        }
        let index = Index(last);
        step(&mut raft, Input::Applied { index });
        if raft.wants_data_size() {
            step(&mut raft, Input::DataMeasured { size_bytes: MB });
        }
        if raft.snapshots.is_in_progress() {
            step(&mut raft, Input::SnapshotTaken { index, size_bytes: MB, log_bytes_due: MB });
            assert_eq!(raft.log.first_index().0 - 1, last.saturating_sub(raft.trailing_on_disk()));
        }
    }
    raft.trailing_on_disk()
}

#[test]
fn the_trailing_log_is_bounded_in_bytes_unless_the_host_has_set_it() {
    assert_eq!(trailing_with(TrailingStrategy::Proportional, |_| None), 256);
    assert_eq!(trailing_with(TrailingStrategy::Static, |_| None), 8192);
}

#[test]
fn readers_keep_their_part_of_the_log_within_a_limit_and_while_they_are_at_work() {
    let readers: [fn(u64) -> Input; 2] =
        [|after| Input::LogFollowed { after: Index(after) }, |stored| answer(3, 0, stored)];
    for (reader, usual) in readers.into_iter().zip([288, 256]) {
        let kept = |lag: u64, until: u64| {
            let read = |last: u64| (last < until).then(|| reader(last.saturating_sub(lag).max(2)));
            trailing_with(TrailingStrategy::Proportional, read)
        };
        assert_eq!(kept(1, 1500), usual);
        assert!((500..=628).contains(&kept(500, 1500)));
        assert!(kept(1500, 1500) <= 1024);
        assert_eq!(kept(500, 700), 256);
    }
}

#[test]
fn a_client_that_keeps_up_with_a_slow_log_holds_only_its_last_two_windows() {
    let mut clients = ClientPositions::default();
    let window_s = LOG_FOLLOWED_MS / 1000;
    for second in 0..3600 {
        clients.log_grew(PAGE);
        clients.note(Time(second * 1000), Index(second));
        let held_s = second - clients.oldest().unwrap().0;
        assert!((window_s.min(second)..2 * window_s).contains(&held_s), "{held_s} s after {second} s");
    }
}
