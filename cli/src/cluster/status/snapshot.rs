//! Fetches everything that `dqlite status` needs to know about a cluster, as one [`ClusterSnapshot`].
//!
//! The checks and the output read only the snapshot, and send no requests. So they all describe the same
//! state, and a test can give them a snapshot that it has made up. The servers respond at slightly different
//! times, so a snapshot is not atomic.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::Result;
use dqlite::tooling::rights::{read_rights, rights_digest, rights_path};
use dqlite::tooling::size_limits::LIMITS_DATABASE;
use dqlite::{Client, Error};

use crate::cluster::arguments::ClusterArguments;
use crate::cluster::blockers::{BlockingTransaction, blockers_of};
use crate::cluster::loading::ServerLoading;
use crate::cluster::locks::{RunLockStatus, locked_databases};
use crate::cluster::readiness::{Unready, unready_voters};
use crate::cluster::survey::{ClusterSurvey, SurveyedMember};
use crate::cluster::tables::{
    BackupRow, ConnectionRow, DatabaseRow, DigestRow, ServerRow, StatusRow, ask_each, read,
};

/// The status tables of one node. A table that the node has failed to send is empty.
#[derive(Default)]
pub struct NodeTables {
    /// Address at which the node has responded.
    pub address: String,
    pub status: StatusRow,
    pub servers: Vec<ServerRow>,
    /// `None` if the node has failed to send the table, which must not be taken for "nothing to back up".
    pub databases: Option<Vec<DatabaseRow>>,
    pub connections: Vec<ConnectionRow>,
    pub digests: Vec<DigestRow>,
    pub backups: Vec<BackupRow>,
}

impl NodeTables {
    /// Returns `None` if the node runs C dqlite, or has stopped responding.
    async fn fetch(client: Client, address: String) -> Option<NodeTables> {
        let status = StatusRow::read(&client, &address).await.ok()?;
        let (servers, databases, connections, digests, backups) = tokio::join!(
            read(&client, &address),
            read(&client, &address),
            read(&client, &address),
            read(&client, &address),
            read(&client, &address)
        );
        Some(NodeTables {
            address,
            status,
            servers: servers.unwrap_or_default(),
            databases: databases.ok(),
            connections: connections.unwrap_or_default(),
            digests: digests.unwrap_or_default(),
            backups: backups.unwrap_or_default(),
        })
    }

    /// Returns the rows of `dqlite_databases`.
    pub fn databases(&self) -> &[DatabaseRow] {
        self.databases.as_deref().unwrap_or_default()
    }
}

/// The state of a cluster, as far as its servers have reported it.
#[derive(Default)]
pub struct ClusterSnapshot {
    pub survey: ClusterSurvey,
    /// The nodes that have sent their status tables, in the order of the members.
    pub nodes: Vec<NodeTables>,
    /// The voters that were still not ready after a short wait.
    pub unready: Vec<Unready>,
    pub blockers: Vec<BlockingTransaction>,
    /// The command line that ends a blocking transaction, without the transaction's id.
    pub end_transaction_command: String,
    /// The command line that retires a backup, without the backup's location.
    pub retire_command: String,
    /// The locks of `dqlite run`, by the name of the locked database.
    pub locks: BTreeMap<String, Result<RunLockStatus, Error>>,
    /// The databases without tables, among those that `--max-backup-age` would otherwise report.
    pub empty_databases: BTreeSet<String>,
    /// Path and checksum of the rights file next to `--cert`, if that file lists any client.
    pub local_rights: Option<(PathBuf, String)>,
}

impl ClusterSnapshot {
    /// Examines the cluster once. Reads the locks of the databases `locked`, and all other locks that the
    /// leader lists. Fails only if no server reports a cluster.
    pub async fn fetch(
        cluster: &ClusterArguments,
        client: &Client,
        mut locked: BTreeSet<String>,
    ) -> Result<ClusterSnapshot> {
        let survey = cluster.survey(client).await?;
        let client = &cluster.with_short_timeout(client);
        let unready = unready_voters(client, &survey).await;
        let online = addresses_to_ask(&survey, |member| member.view().is_some());
        let nodes: Vec<_> =
            ask_each(client, &online, NodeTables::fetch).await.into_iter().flatten().collect();
        let mut snapshot = ClusterSnapshot {
            survey,
            nodes,
            unready,
            end_transaction_command: cluster.command("end-transaction", ""),
            retire_command: cluster.command("backup", "--retire"),
            local_rights: local_rights(cluster),
            ..ClusterSnapshot::default()
        };
        if let Some(leader) = snapshot.leader_tables() {
            // The database that remembers the backups is named like a lock of the size limits.
            let listed = locked_databases(leader.databases());
            locked.extend(listed.into_iter().filter(|name| name != LIMITS_DATABASE));
            snapshot.blockers = blockers_of(client, &leader.address).await.unwrap_or_default();
        }
        if snapshot.survey.leader.is_some() {
            snapshot.locks = read_locks(client, locked).await;
        }
        Ok(snapshot)
    }

    /// Returns the address of the leader.
    pub fn leader(&self) -> Option<&str> {
        self.survey.leader.as_ref().map(|leader| &*leader.address)
    }

    /// Returns the leader's tables, unless there is no leader or the leader runs C dqlite.
    pub fn leader_tables(&self) -> Option<&NodeTables> {
        self.nodes.iter().find(|node| Some(&*node.address) == self.leader())
    }

    /// Returns what a member says about itself.
    pub fn status_of(&self, member: &SurveyedMember) -> Option<&StatusRow> {
        self.nodes.iter().find(|node| node.address == member.server.address).map(|node| &node.status)
    }

    /// Returns what the leader says about a member, unless that member responds for another cluster.
    fn leader_row_of(&self, member: &SurveyedMember) -> Option<&ServerRow> {
        let row = self.leader_tables()?.servers.iter().find(|row| row.id.0 == member.server.id);
        row.filter(|_| member.foreign.is_none())
    }

    /// Returns the number of log entries that a member lacks.
    pub fn lag_of(&self, member: &SurveyedMember) -> Option<u64> {
        self.leader_row_of(member)?.lag
    }

    /// Returns the progress of a member that responds and is loading its data. A member with a full disk is
    /// not loading, although the leader keeps trying to send it the data.
    pub fn loading_of(&self, member: &SurveyedMember) -> Option<ServerLoading> {
        member.view()?;
        if self.has_full_disk(member) {
            return None;
        }
        ServerLoading::of(self.status_of(member), self.leader_row_of(member))
    }

    /// Returns whether a member says that its disk is full.
    pub fn has_full_disk(&self, member: &SurveyedMember) -> bool {
        self.status_of(member).is_some_and(StatusRow::has_full_disk)
    }

    /// Returns the id of the cluster as a whole. Servers can report different ids until a majority of the
    /// voters has stored one, which is then *settled*. So this is the leader's id, or else the settled id
    /// that most servers report.
    pub fn cluster_id(&self) -> Option<&str> {
        let statuses = self.nodes.iter().map(|node| &node.status);
        let settled = statuses.filter(|status| status.cluster_id_state.as_deref() == Some("settled"));
        let settled: Vec<&str> = settled.filter_map(|status| status.cluster_id.as_deref()).collect();
        let usual = settled.iter().max_by_key(|id| settled.iter().filter(|other| other == id).count());
        self.leader_tables().and_then(|leader| leader.status.cluster_id.as_deref()).or(usual.copied())
    }
}

/// Returns the addresses of the members that satisfy `is_asked`. Without a leader, adds the responding
/// addresses that the configuration does not list. A server whose address has changed may know why there is
/// no leader.
pub fn addresses_to_ask(survey: &ClusterSurvey, is_asked: fn(&&SurveyedMember) -> bool) -> Vec<String> {
    let unlisted = if survey.leader.is_none() { &survey.unlisted[..] } else { &[] };
    let members = survey.members.iter().filter(is_asked).map(|member| &member.server.address);
    members.chain(unlisted.iter().map(|(address, _)| address)).cloned().collect()
}

/// Reads the locks of `databases`. Stops when the cluster does not answer, because each further lock would
/// wait for its own timeout.
async fn read_locks(
    client: &Client,
    databases: BTreeSet<String>,
) -> BTreeMap<String, Result<RunLockStatus, Error>> {
    let mut locks = BTreeMap::new();
    for database in databases {
        let lock = RunLockStatus::read(client, &database).await;
        let is_unavailable = matches!(lock, Err(Error::NotCommitted(_)));
        locks.insert(database, lock);
        if is_unavailable {
            break;
        }
    }
    locks
}

fn local_rights(cluster: &ClusterArguments) -> Option<(PathBuf, String)> {
    let (certificate, _) = cluster.tls_files()?;
    let path = rights_path(certificate);
    let listed = read_rights(&path).ok().filter(|listed| !listed.is_empty())?;
    Some((path, rights_digest(listed.iter())))
}
