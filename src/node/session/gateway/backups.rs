//! Handles the requests BACKUP_STORED and RETIRE_BACKUP, with which the nodes learn how recent each backup
//! is. `src/node/report/backups.rs` explains what they remember.

use super::GatewaySession;
use crate::config::BACKUPS_DATABASE;
use crate::db::{DatabaseConnection, RequestFailure};
use crate::wire::response;
use crate::wire::tuple::WireParams;

impl GatewaySession {
    /// Executes BACKUP_STORED: records that the backup of `database` at `location` has everything up to
    /// `age_ms` ago. At the end of a report, the leader saves the reports if that is due.
    pub(super) async fn note_backup(&mut self, database: &[u8], location: &[u8], age_ms: u64, is_last: bool) {
        let registry = &self.gateway.resources.registry;
        self.gateway.records.backups.note(registry, database, location, age_ms);
        // A failure, such as a full disk, must not keep the client from reporting to the other nodes. The
        // next report tries again.
        if is_last
            && self.require_leadership().is_ok()
            && let Err(failure) = self.save_backups().await
        {
            tracing::warn!(?failure, "cannot save the ages of the backups");
        }
        response::empty(&mut self.out);
    }

    async fn save_backups(&mut self) -> Result<(), RequestFailure> {
        let resources = &self.gateway.resources;
        let Some(sql) = self.gateway.records.backups.transaction(&resources.registry) else { return Ok(()) };
        let mut connection =
            DatabaseConnection::open(resources, &BACKUPS_DATABASE.into(), self.client.clone())?;
        connection.exec_sql(sql.into(), WireParams::none()).await.map(drop)
    }

    /// Executes RETIRE_BACKUP.
    pub(super) fn retire_backup(&mut self, location: &[u8]) {
        self.gateway.records.backups.retire(location);
        response::empty(&mut self.out);
    }
}
