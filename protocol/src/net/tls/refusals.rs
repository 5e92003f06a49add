//! Warnings about certificates that a node has refused. Clients and servers retry many times a second, and
//! strangers can show any number of certificates, so each cause is told once in a while.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::LOG_TARGET;

/// Time after which a cause is told again.
const REPEAT_PERIOD: Duration = Duration::from_secs(60);
/// Number of causes that are told in that time.
const CAUSES_MAX: usize = 8;

/// Causes that were told lately, with the time.
#[derive(Debug, Default)]
pub struct Refusals(Mutex<Vec<(String, Instant)>>);

impl Refusals {
    /// Logs a warning about the other side `who`, unless its cause was told lately.
    pub fn warn(&self, who: &str, cause: &str) {
        if self.is_news(cause, Instant::now()) {
            tracing::warn!(target: LOG_TARGET, "no connection with {who}: {cause}");
        }
    }

    fn is_news(&self, cause: &str, now: Instant) -> bool {
        let mut told = self.0.lock();
        told.retain(|(_, at)| now.duration_since(*at) < REPEAT_PERIOD);
        let is_news = told.len() < CAUSES_MAX && told.iter().all(|(other, _)| other != cause);
        if is_news {
            told.push((cause.into(), now));
        }
        is_news
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_told_once_in_a_period_and_only_a_few_are() {
        let refusals = Refusals::default();
        let now = Instant::now();
        let told = (0..100).filter(|n| refusals.is_news(&(n / 2).to_string(), now));
        assert_eq!(told.count(), CAUSES_MAX);
        assert!(refusals.is_news("0", now + REPEAT_PERIOD));
    }
}
