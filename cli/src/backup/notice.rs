//! Tells the leader what a backup has stored, for its metric of the age of backups. A failure is ignored: the
//! backup is sound all the same, and only looks older than it is.

use std::time::{Duration, Instant, SystemTime};

use dqlite::{Client, ReadMode};
use tokio::runtime::Handle;

/// Time between two notices of a continuous backup.
const NOTICE_PERIOD: Duration = Duration::from_secs(30);
/// Time limit for a notice.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(3);

/// Tells of a copy that was begun at `begun` and is stored. One of any age proves nothing.
pub async fn tell_copy(client: &Client, database: &str, mode: ReadMode, begun: Instant) {
    let staleness = match mode {
        ReadMode::Leader => Duration::ZERO,
        ReadMode::MaxAge(staleness) => staleness,
        _ => return,
    };
    let age = begun.elapsed().saturating_add(staleness);
    let _ = client.with_timeout(NOTICE_TIMEOUT).note_backup(database, age).await;
}

/// Notices of a continuous backup.
#[derive(Default)]
pub struct Notices {
    sent_at: Option<Instant>,
}

impl Notices {
    /// Tells that everything is stored which was committed until `time_ms`, if a notice is due. Never waits.
    pub fn send_if_due(&mut self, client: &Client, runtime: &Handle, database: &str, time_ms: u64) {
        if self.sent_at.is_some_and(|at| at.elapsed() < NOTICE_PERIOD) {
            return;
        }
        self.sent_at = Some(Instant::now());
        let age = (SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms)).elapsed().unwrap_or_default();
        let client = client.with_timeout(NOTICE_TIMEOUT);
        let database = database.to_owned();
        runtime.spawn(async move { client.note_backup(&database, age).await });
    }
}
