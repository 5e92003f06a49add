use super::*;

const HEARTBEAT_MS: u64 = 100;

/// Creates the record of a server that stores the entries 1 to 5 of 10.
fn pipeline() -> FollowerProgress {
    let mut progress = FollowerProgress::new(Index(10));
    progress.append_sent(Time(1), Index(10), 0);
    progress.rejected(Time(9), HEARTBEAT_MS, Index(10), Index(5));
    assert_eq!((progress.mode, progress.next_index), (ReplicationMode::Probe { waiting: false }, Index(6)));
    progress.append_sent(Time(2), Index(5), 0);
    assert!(progress.succeeded(Index(5)));
    assert_eq!((progress.mode, progress.match_index), (ReplicationMode::Pipeline, Index(5)));
    progress
}

#[test]
fn a_probe_sends_one_message_and_waits() {
    let mut progress = FollowerProgress::new(Index(10));
    assert!(progress.may_send());
    progress.append_sent(Time(1), Index(10), 0);
    assert!(!progress.may_send());
    progress.rejected(Time(9), HEARTBEAT_MS, Index(7), Index(5));
    assert!(!progress.may_send(), "the answer to another message ends no wait");
}

#[test]
fn a_pipeline_sends_on_until_its_window_is_full() {
    let mut progress = pipeline();
    progress.append_sent(Time(3), Index(7), INFLIGHT_BYTES_MAX - 1);
    assert_eq!((progress.may_send(), progress.next_index), (true, Index(8)));
    progress.append_sent(Time(3), Index(8), 1);
    assert!(!progress.may_send());
    assert!(progress.succeeded(Index(7)));
    assert!(progress.may_send());

    let mut progress = pipeline();
    for n in 0..INFLIGHT_MESSAGES_MAX as u64 {
        assert!(progress.may_send());
        progress.append_sent(Time(3), Index(6 + n), 16);
    }
    assert!(!progress.may_send());
}

#[test]
fn a_refused_pipeline_probes_where_the_logs_are_known_to_agree() {
    let mut progress = pipeline();
    progress.append_sent(Time(3), Index(7), 8);
    progress.append_sent(Time(3), Index(8), 8);
    progress.rejected(Time(9), HEARTBEAT_MS, Index(5), Index(5));
    assert_eq!(progress.mode, ReplicationMode::Pipeline, "what is known to agree cannot be refused");
    progress.rejected(Time(9), HEARTBEAT_MS, Index(7), Index(0));
    assert_eq!((progress.mode, progress.next_index), (ReplicationMode::Probe { waiting: false }, Index(6)));
    progress.rejected(Time(9), HEARTBEAT_MS, Index(8), Index(0));
    assert_eq!(progress.next_index, Index(6));
}

#[test]
fn a_lost_connection_sends_again_from_what_was_acknowledged_but_not_at_once() {
    let mut progress = pipeline();
    progress.append_sent(Time(3), Index(8), 8);
    progress.connection_lost(Time(4), HEARTBEAT_MS);
    assert_eq!((progress.mode, progress.next_index), (ReplicationMode::Probe { waiting: true }, Index(6)));
}

#[test]
fn a_server_that_was_down_when_the_leader_was_elected_is_asked_where_its_log_ends() {
    let mut progress = FollowerProgress::new(Index(10));
    (0..2).for_each(|_| progress.connection_lost(Time(1), HEARTBEAT_MS));
    progress.append_sent(Time(9), Index(10), 0);
    progress.rejected(Time(9), HEARTBEAT_MS, Index(10), Index(8));
    assert_eq!((progress.mode, progress.next_index), (ReplicationMode::Probe { waiting: false }, Index(9)));
}

/// Creates the record of a server to which a snapshot at 9 was sent, after a message without an answer.
fn snapshot() -> FollowerProgress {
    let mut progress = pipeline();
    (0..2).for_each(|_| progress.answer_received());
    progress.append_sent(Time(4), Index(10), 0);
    progress.snapshot_started(Time(5), Index(9));
    progress.snapshot_sent();
    progress
}

fn reject(progress: &mut FollowerProgress, now: u64, rejected: u64, hint: u64) {
    progress.answer_received();
    progress.rejected(Time(now), HEARTBEAT_MS, Index(rejected), Index(hint));
}

#[test]
fn a_snapshot_ends_with_its_confirmation() {
    let mut progress = snapshot();
    let mode = progress.mode;
    progress.succeeded(Index(6));
    assert_eq!(progress.mode, mode);
    progress.succeeded(Index(9));
    assert_eq!((progress.mode, progress.next_index), (ReplicationMode::Pipeline, Index(10)));
}

#[test]
fn a_snapshot_ends_with_its_refusal_and_the_next_one_waits() {
    let mut progress = snapshot();
    reject(&mut progress, 6, 9, 5);
    assert!(
        matches!(progress.mode, ReplicationMode::Snapshot { .. }),
        "that may have been a message before it"
    );
    reject(&mut progress, 7, 9, 0);
    assert_eq!((progress.mode, progress.next_index), (ReplicationMode::Probe { waiting: false }, Index(6)));
    assert!(!progress.may_send_snapshot(Time(7 + HEARTBEAT_MS - 1)));
    assert!(progress.may_send_snapshot(Time(7 + HEARTBEAT_MS)));
}

#[test]
fn a_snapshot_was_ignored_when_a_message_after_it_finds_another_log() {
    let mut progress = snapshot();
    progress.append_sent(Time(300), Index(10), 0);
    reject(&mut progress, 310, 10, 5);
    assert!(matches!(progress.mode, ReplicationMode::Snapshot { .. }), "that was a message before it");
    let mut installing = progress.clone();
    reject(&mut installing, 311, 10, 0);
    assert!(
        matches!(installing.mode, ReplicationMode::Snapshot { .. }),
        "a C server that installs has no log"
    );
    reject(&mut progress, 311, 10, 5);
    assert_eq!(progress.mode, ReplicationMode::Probe { waiting: false });
    assert!(!progress.may_send_snapshot(Time(311 + 305)), "as long as this one took");
    assert!(progress.may_send_snapshot(Time(311 + 306)));
}

#[test]
fn after_a_lost_connection_a_snapshot_is_taken_for_installed_until_a_probe_tells() {
    let mut progress = snapshot();
    progress.connection_lost(Time(6), HEARTBEAT_MS);
    assert_eq!((progress.mode, progress.next_index), (ReplicationMode::Probe { waiting: true }, Index(10)));
    reject(&mut progress, 20, 9, 5);
    assert_eq!((progress.mode, progress.next_index), (ReplicationMode::Probe { waiting: false }, Index(6)));
}

#[test]
fn a_server_that_ends_the_connection_for_lack_of_space_gets_the_next_snapshot_later_each_time() {
    let mut progress = snapshot();
    progress.connection_lost(Time(6), HEARTBEAT_MS);
    assert!(!progress.may_send_snapshot(Time(6 + HEARTBEAT_MS - 1)));
    assert!(progress.may_send_snapshot(Time(6 + HEARTBEAT_MS)));
    progress.snapshot_started(Time(200), Index(9));
    progress.connection_lost(Time(201), HEARTBEAT_MS);
    assert!(!progress.may_send_snapshot(Time(201 + 2 * HEARTBEAT_MS - 1)));
    assert!(progress.may_send_snapshot(Time(201 + 2 * HEARTBEAT_MS)));
}

#[test]
fn a_snapshot_that_fails_after_its_timeout_delays_the_next_one_as_well() {
    let mut progress = snapshot();
    progress.messages_lost();
    progress.snapshot_failed(Time(40_000), HEARTBEAT_MS);
    progress.connection_lost(Time(40_000), HEARTBEAT_MS);
    reject(&mut progress, 40_100, 9, 5);
    assert!(!progress.may_send_snapshot(Time(40_000 + INSTALL_SNAPSHOT_TIMEOUT_MS - 1)));
    assert!(progress.may_send_snapshot(Time(40_000 + INSTALL_SNAPSHOT_TIMEOUT_MS)));
}

#[test]
fn the_log_after_a_snapshot_is_needed_until_the_server_has_caught_up_or_is_silent() {
    let mut progress = pipeline();
    assert_eq!(progress.log_needed_after(Time(4)), None);
    progress.snapshot_started(Time(5), Index(9));
    progress.caught_up_with(Index(20));
    assert_eq!(progress.log_needed_after(Time(6)), Some(Index(9)));
    progress.succeeded(Index(12));
    progress.caught_up_with(Index(20));
    assert_eq!(progress.log_needed_after(Time(6)), Some(Index(12)));
    let later = Time(6 + CATCH_UP_SILENCE_MS_MAX);
    assert_eq!(progress.log_needed_after(later), Some(Index(12)), "the snapshot is still being sent");
    progress.is_sending_snapshot = false;
    progress.last_contact = Time(6);
    assert_eq!(progress.log_needed_after(later), None);
    progress.succeeded(Index(20));
    progress.caught_up_with(Index(20));
    assert_eq!(progress.log_needed_after(Time(6)), None);
}

/// A C server with other leaders' entries after 70 answers a probe that ends there.
#[test]
fn what_a_c_server_stores_after_a_message_of_old_entries_does_not_count() {
    let term_start = Index(100);
    let mut progress = FollowerProgress::new(Index(100));
    progress.append_sent(Time(1), Index(100), 0);
    reject(&mut progress, 2, 100, 60);
    progress.append_sent(Time(3), Index(70), 8);
    progress.append_sent(Time(9), Index(70), 8);
    progress.answer_received();
    assert!(progress.succeeded_with_tail(Index(120), term_start));
    assert_eq!((progress.mode, progress.match_index), (ReplicationMode::Probe { waiting: false }, Index(70)));

    progress.append_sent(Time(10), Index(105), 8);
    progress.answer_received();
    assert!(!progress.succeeded_with_tail(Index(120), term_start), "the second answer to the last probe");
    progress.answer_received();
    assert!(progress.succeeded_with_tail(Index(104), term_start));
    assert_eq!((progress.mode, progress.match_index), (ReplicationMode::Pipeline, Index(104)));
}

#[test]
fn a_probe_that_carried_nothing_is_followed_by_one_that_does() {
    let mut progress = FollowerProgress::new(Index(10));
    progress.append_sent(Time(1), Index(10), 0);
    reject(&mut progress, 2, 10, 5);
    progress.append_sent(Time(3), Index(5), 0);
    progress.answer_received();
    assert!(progress.succeeded_with_tail(Index(8), Index(11)), "what agrees up to 5 is news");
    progress.heartbeat_sent(Time(4), Index(5), false);
    progress.answer_received();
    assert!(!progress.succeeded_with_tail(Index(8), Index(11)));
    assert_eq!(progress.mode, ReplicationMode::Probe { waiting: true });
    progress.append_sent(Time(9), Index(12), 8);
    progress.answer_received();
    assert!(progress.succeeded_with_tail(Index(12), Index(11)));
    assert_eq!((progress.mode, progress.match_index), (ReplicationMode::Pipeline, Index(12)));
}

/// Many answers of this C server were lost, and it may have entries of other leaders.
#[test]
fn a_marker_tells_where_counting_answers_begins_again() {
    let mut progress = FollowerProgress::new(Index(10));
    (0..9).for_each(|_| progress.append_sent(Time(1), Index(10), 0));
    reject(&mut progress, 2, 10, 5);
    assert!(progress.needs_marker());
    let marker = progress.marker_sent(Time(3));
    progress.append_sent(Time(4), Index(8), 8);
    progress.answer_received();
    assert!(!progress.succeeded_with_tail(Index(20), Index(7)), "behind the marker, and not yet known to be");
    progress.answer_received();
    assert!(progress.marker_refused(marker));
    assert_eq!((progress.mode, progress.next_index), (ReplicationMode::Probe { waiting: false }, Index(6)));
    progress.append_sent(Time(5), Index(8), 8);
    progress.answer_received();
    assert!(!progress.succeeded_with_tail(Index(20), Index(7)), "the answer to the message before this one");
    progress.answer_received();
    assert!(progress.succeeded_with_tail(Index(20), Index(7)));
    assert!(!progress.marker_refused(Index(8)), "an index that a log may have");
}

#[test]
fn the_log_of_a_c_server_after_a_snapshot_is_not_trusted_either() {
    let mut progress = snapshot();
    assert!(!progress.succeeded_with_tail(Index(7), Index(10)));
    assert!(progress.succeeded_with_tail(Index(12), Index(10)));
    assert_eq!((progress.mode, progress.match_index), (ReplicationMode::Probe { waiting: false }, Index(9)));
}

#[test]
fn success_at_the_beginning_of_the_log_proves_no_agreement() {
    let mut progress = FollowerProgress::new(Index(10));
    progress.append_sent(Time(1), Index(10), 0);
    assert!(!progress.succeeded(Index(0)));
    assert_eq!((progress.mode, progress.next_index), (ReplicationMode::Probe { waiting: true }, Index(11)));
}

#[test]
fn an_acknowledgement_frees_only_the_room_of_its_own_message_in_the_window() {
    let mut progress = pipeline();
    progress.append_sent(Time(3), Index(6), 8);
    progress.append_sent(Time(3), Index(7), INFLIGHT_BYTES_MAX);
    progress.succeeded(Index(6));
    assert!(!progress.may_send());
    progress.succeeded(Index(7));
    assert!(progress.may_send());
}

#[test]
fn the_failure_of_a_snapshot_that_the_server_has_confirmed_delays_nothing() {
    let mut progress = snapshot();
    progress.succeeded(Index(9));
    progress.snapshot_failed(Time(6), HEARTBEAT_MS);
    assert!(progress.may_send_snapshot(Time(6)));
}

#[test]
fn no_answer_is_awaited_for_a_snapshot_that_a_c_server_has_ignored() {
    let mut progress = snapshot();
    progress.append_sent(Time(6), Index(10), 0);
    // Both messages around the snapshot are refused.
    (0..2).for_each(|_| reject(&mut progress, 7, 10, 5));
    progress.append_sent(Time(8), Index(10), 8);
    progress.answer_received();
    assert!(progress.succeeded_with_tail(Index(10), Index(10)));
}

#[test]
fn after_a_loss_only_answers_to_later_messages_count() {
    let mut progress = pipeline();
    progress.log_lost(Stamp(4), Index(0));
    assert!(progress.may_precede_loss(Stamp(4), Index(5), Stamp(6)));
    assert!(!progress.may_precede_loss(Stamp(5), Index(5), Stamp(6)));
}

#[test]
fn after_a_loss_the_confirmation_of_a_snapshot_is_checked_by_a_probe_after_it() {
    let mut progress = pipeline();
    progress.log_lost(Stamp(4), Index(0));
    progress.snapshot_started(Time(5), Index(9));
    let mode = progress.mode;
    assert!(progress.may_precede_loss(Stamp(0), Index(9), Stamp(6)));
    assert_eq!(progress.mode, mode, "the snapshot has not been sent completely");
    progress.snapshot_sent();
    assert!(progress.may_precede_loss(Stamp(0), Index(8), Stamp(6)));
    assert_eq!(progress.mode, mode, "the answer ends before the snapshot does");
    assert!(progress.may_precede_loss(Stamp(0), Index(9), Stamp(6)));
    assert_eq!((progress.mode, progress.next_index), (ReplicationMode::Probe { waiting: false }, Index(10)));
    assert_eq!(progress.match_index, Index(0));
}
