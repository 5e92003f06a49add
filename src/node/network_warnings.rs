//! Warns the operator about problems with a node's address and its TLS setup.
//!
//! Some mistakes let a node start normally, but leave it unreachable, and would otherwise go unnoticed. This
//! module logs a warning if:
//!
//! * the node advertises a wildcard address such as `0.0.0.0`, at which other machines cannot reach it;
//! * the node's certificate is about to expire;
//! * the file that assigns access rights to client certificates contains a mistake.
//!
//! The first check runs once, at startup. Background tasks repeat the other two. The task that checks the
//! access rights also applies changed rights and certificates to the connections that are already open.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::runtime::Runtime;

use super::report::NodeRecords;
use super::threads::SpawnTask;
use crate::config::TLS_FILES_CHECK_MS;
use crate::net::advertised::is_wildcard;
use crate::net::tls::Tls;
use crate::store::LockedDirectory;

/// Interval between two checks of the certificate's expiry. The text of the warning changes only once a day.
const CERTIFICATE_PERIOD: Duration = Duration::from_secs(3600);

/// Runs the startup checks for the node that advertises `address`. If the node uses TLS, also spawns the
/// periodic checks on the runtime `clients`.
pub fn watch(
    address: &str,
    tls: Option<Arc<Tls>>,
    directory: &LockedDirectory,
    clients: &Runtime,
    records: Arc<NodeRecords>,
) {
    if is_wildcard(address) {
        records.journal.warn(format!(
            "the address of this node, {address}, means all interfaces: nodes and clients on other \
             machines cannot reach it there"
        ));
    }
    let Some(tls) = tls else { return };
    if let Err(error) = directory.set_encryption_mark() {
        tracing::warn!(%error, "cannot record in the data directory that this node uses TLS, so a later \
                                start without TLS will not be refused");
    }
    records.tls.get_or_init(|| tls.clone());
    clients.spawn_task(follow_rights(tls.clone(), records.clone()));
    let mut told = None;
    let mut look = move || {
        let warning = tls.warning(SystemTime::now());
        if warning != told
            && let Some(text) = &warning
        {
            records.journal.alert(text.clone());
        }
        told = warning;
    };
    look();
    clients.spawn_task(async move {
        loop {
            tokio::time::sleep(CERTIFICATE_PERIOD).await;
            look();
        }
    });
}

/// Periodically applies changed rights and certificates to open connections, and warns once about each
/// mistake in the rights file.
async fn follow_rights(tls: Arc<Tls>, records: Arc<NodeRecords>) {
    let mut told = Vec::new();
    loop {
        let mistake = tls.apply_to_open_connections();
        let mistake = mistake.map(|mistake| format!("the rights of clients stay as they were: {mistake}"));
        let findings = tls.rights_findings();
        let texts: Vec<_> = mistake.into_iter().chain(findings.problems).chain(findings.warnings).collect();
        for text in texts.iter().filter(|text| !told.contains(*text)) {
            records.journal.alert(text.clone());
        }
        told = texts;
        tokio::time::sleep(Duration::from_millis(TLS_FILES_CHECK_MS)).await;
    }
}
