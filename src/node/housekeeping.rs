//! Gives the periodic checks of a node one common timer, which runs seldom while the node is idle.
//!
//! Several tasks check something about once a second, for example whether memory can be returned or a
//! statement is stuck. With a timer each, they would wake an idle process several times a second, although
//! almost all their work follows from a request or a log entry.
//!
//! So these tasks wait for the next *round* of [`Housekeeping`]. There is a round every second until
//! [`ACTIVE_ROUNDS`] rounds have passed without activity, and then one every [`IDLE_PERIODS`] seconds. These
//! rare rounds find what no activity announces, such as a lower memory limit of the container. After any
//! activity, the next round comes within a second. A task that has work left reports that as activity.

use crate::config::HOUSEKEEPING_PERIOD_MS;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

const PERIOD: Duration = Duration::from_millis(HOUSEKEEPING_PERIOD_MS);
/// Number of rounds without activity after which the node counts as idle.
pub const ACTIVE_ROUNDS: u32 = 17;
/// Number of periods between two rounds of an idle node.
const IDLE_PERIODS: u32 = 10;

/// The common timer of a node's periodic checks.
#[derive(Default)]
pub struct Housekeeping {
    /// Whether there was activity since the last round.
    is_active: AtomicBool,
    became_active: Notify,
    /// Announces each round, with the result of [`Housekeeping::next_round`].
    rounds: watch::Sender<u32>,
}

impl Housekeeping {
    /// Reports activity. All calls but the first after a round only read an atomic variable.
    pub fn note_activity(&self) {
        if !self.is_active.load(Ordering::Relaxed) {
            self.is_active.store(true, Ordering::Relaxed);
            self.became_active.notify_waiters();
        }
    }

    /// Waits for the next round. Returns the number of periods that the round stands for: 1, or more if the
    /// node is idle.
    pub async fn next_round(&self) -> u32 {
        let mut rounds = self.rounds.subscribe();
        // `self` owns the sender, so waiting cannot fail.
        let _ = rounds.changed().await;
        *rounds.borrow()
    }

    /// Announces the rounds. Never returns.
    pub async fn run(&self) {
        let mut quiet_rounds = 0;
        loop {
            let activity = self.became_active.notified();
            let is_idle = quiet_rounds >= ACTIVE_ROUNDS
                && !self.is_active.load(Ordering::Relaxed)
                && timeout(IDLE_PERIODS * PERIOD, activity).await.is_err();
            if !is_idle {
                sleep(PERIOD).await;
                quiet_rounds =
                    if self.is_active.swap(false, Ordering::Relaxed) { 0 } else { quiet_rounds + 1 };
            }
            self.rounds.send_replace(if is_idle { IDLE_PERIODS } else { 1 });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn rounds_become_rare_without_activity_and_resume_with_it() {
        let housekeeping = Housekeeping::default();
        let expect_rounds = async |count: u32, periods: u32| {
            for _ in 0..count {
                let begin = Instant::now();
                assert_eq!(housekeeping.next_round().await, periods);
                assert_eq!(begin.elapsed(), periods * PERIOD);
            }
        };
        let observe = async {
            expect_rounds(ACTIVE_ROUNDS, 1).await;
            for pause in [Duration::ZERO, 3 * PERIOD] {
                expect_rounds(2, IDLE_PERIODS).await;
                sleep(pause).await;
                housekeeping.note_activity();
                expect_rounds(1 + ACTIVE_ROUNDS, 1).await;
            }
        };
        tokio::select! {
            () = housekeeping.run() => unreachable!("it has no end"),
            () = observe => {}
        }
    }
}
