//! Limits the rate of a node's warnings about TLS handshakes that fail because of a certificate.
//!
//! An operator needs these warnings to find a wrong or expired certificate. But clients and servers retry
//! many times a second, and anybody who can reach the node can present any number of certificates, which
//! would flood the log. So each distinct cause is logged at most once a minute, and at most eight causes are
//! logged in a minute.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::LOG_TARGET;

/// Time after which the same cause is logged again.
const REPEAT_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of distinct causes that are logged within `REPEAT_PERIOD`.
const CAUSES_MAX: usize = 8;

/// The causes that were logged recently, each with the time of its warning.
#[derive(Debug, Default)]
pub struct CertificateWarnings(Mutex<Vec<(String, Instant)>>);

impl CertificateWarnings {
    /// Logs a warning about the peer `who`, unless the same cause or too many other causes were logged
    /// recently.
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
        let refusals = CertificateWarnings::default();
        let now = Instant::now();
        let told = (0..100).filter(|n| refusals.is_news(&(n / 2).to_string(), now));
        assert_eq!(told.count(), CAUSES_MAX);
        assert!(refusals.is_news("0", now + REPEAT_PERIOD));
    }
}
