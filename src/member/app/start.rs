//! Starts a `Node`, the dqlite server that a Rust application embeds, from the settings in its `NodeBuilder`.
//!
//! The startup procedure itself is in [`crate::member::start`], and is shared with the C API. This file
//! supplies what is specific to the Rust API. It validates the builder's settings, tells the procedure how to
//! store the server's id in `info.yaml`, and words the errors in terms of the builder's methods. Once the
//! server runs, this file creates the client through which the application executes SQL, and waits until the
//! server has joined its cluster.

use std::iter;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;

use super::files::{AppFiles, StoredServerList};
use super::{Node, NodeBuilder, NodeError, RunningAppNode};
use crate::client::server_list::files::FileError;
use crate::client::{Client, Dialer};
use crate::member::bootstrap;
use crate::member::identity::IdentityFormat;
use crate::member::scrub::OwnFiles;
use crate::member::start::{self, MemberDirectory, MemberIdentity, Started};
use crate::net::advertised::{canonical, resolve};
use crate::node::StartObstacle;

/// Adapts the files and settings of the Rust API to the shared startup procedure.
struct AppHome<'a> {
    files: &'a AppFiles,
    bind_address: Option<&'a str>,
    /// Whether the application has given this server's address with port 0.
    has_open_port: bool,
    /// Addresses of the other servers that the application has listed.
    others: &'a [String],
}

impl MemberDirectory for AppHome<'_> {
    const FORM: IdentityFormat = IdentityFormat::Yaml;

    fn directory(&self) -> &Path {
        self.files.directory()
    }

    fn listen_address(&self, address: &str) -> Result<String, String> {
        match self.bind_address {
            Some(bind) => match bind.strip_suffix(":0").zip(address.rsplit_once(':')) {
                // If both addresses have port 0, later starts listen on the port that was chosen at the first
                // start.
                Some((host, (_, port))) if self.has_open_port => resolve(&format!("{host}:{port}")),
                _ => resolve(bind),
            },
            None => resolve(address).map_err(|cause| {
                format!(
                    "{cause}. If a router or a service leads from that name to this machine, give \
                     `listen_on` an address of this machine, or 0.0.0.0:PORT for all of them"
                )
            }),
        }
    }

    fn also_known(&self) -> &[String] {
        &[]
    }

    fn write_place(&self, identity: &mut MemberIdentity) -> Result<(), FileError> {
        identity.is_new = false;
        self.files.write_place(identity)
    }

    fn write_address(&self, identity: &MemberIdentity) -> Result<(), FileError> {
        self.files.write_info(&identity.own)
    }

    fn named(&self) -> Vec<String> {
        self.others.to_vec()
    }

    fn write_identity(&self, identity: &MemberIdentity) -> Result<(), FileError> {
        self.files.write_identity(identity, self.others)
    }
}

impl From<start::MemberStartError> for NodeError {
    fn from(error: start::MemberStartError) -> NodeError {
        match error {
            start::MemberStartError::Address(text) => NodeError::Setting(text),
            start::MemberStartError::Certificate(error) => NodeError::Directory(error.message),
            start::MemberStartError::Node(error)
            | start::MemberStartError::Bootstrap(bootstrap::BootstrapError::Node(error)) => error.into(),
            start::MemberStartError::File(error) => error.into(),
            start::MemberStartError::Bootstrap(bootstrap::BootstrapError::Timeout(text)) => {
                NodeError::Join(text)
            }
            start::MemberStartError::Bootstrap(bootstrap::BootstrapError::System(text)) => {
                NodeError::Node(text)
            }
            start::MemberStartError::Bootstrap(error) => NodeError::Directory(error.to_string()),
            start::MemberStartError::ForeignDirectory(text) => {
                NodeError::Directory(format!("not a new directory: {text}"))
            }
            start::MemberStartError::PossibleClone(text) => NodeError::Directory(text),
            start::MemberStartError::OtherCluster(other) => has_own_cluster(&other, "cluster"),
        }
    }
}

fn has_own_cluster(other: &str, setting: &str) -> NodeError {
    NodeError::Setting(format!(
        "this node has created a cluster of its own at an earlier start, and cannot join that of {other}. \
         Its directory has the only copy of its data. To join, rename the directory and keep it, and start \
         with a new one; to serve its data, start it without `{setting}`"
    ))
}

impl NodeBuilder {
    /// Starts the node, and blocks until it runs. Setting `is_cancelled` ends the wait for the other servers
    /// early. If the start fails for one of a few common causes, stores the cause in `obstacle`.
    pub(super) fn start_unless(
        mut self,
        is_cancelled: &AtomicBool,
        obstacle: &mut Option<StartObstacle>,
    ) -> Result<Node, NodeError> {
        let _signal = crate::node::FileSizeSignalBlock::begin();
        let others = self.others()?;
        let files = AppFiles::create(&self.directory)?;
        let identity = files.identity(&self.address, &others)?;
        if let Some(latency) = self.network_latency {
            let latency_ms = u64::try_from(latency.as_millis()).unwrap_or(u64::MAX);
            self.member.settings.set_network_latency_ms(latency_ms)?;
        }
        let bind_address = self.bind_address.as_deref();
        let has_open_port = self.address.ends_with(":0");
        let home = AppHome { files: &files, bind_address, has_open_port, others: &others };
        let started = self.member.start(&home, identity, is_cancelled).inspect_err(|error| {
            if let start::MemberStartError::Node(error)
            | start::MemberStartError::Bootstrap(bootstrap::BootstrapError::Node(error)) = error
            {
                *obstacle = error.obstacle;
            }
        })?;
        let MemberIdentity { known, is_new, must_join, .. } = &started.identity;
        // Refuse `join` only if this server bootstrapped a cluster that has never had another server. A
        // server that is alone because the others were removed, or after a forced recovery, may keep its old
        // `join` setting.
        let has_bootstrapped_alone = !is_new && started.observer.has_started_alone();
        if has_bootstrapped_alone
            && !self.join.is_empty()
            && let Some(other) = others.first()
        {
            return Err(has_own_cluster(other, "join"));
        }
        let servers = StoredServerList::new(files, known.clone());
        let client = self.client(&started, &others, &servers);
        let list = servers.clone();
        let store = Box::new(move |servers: &[_]| list.replace(servers));
        let files = OwnFiles::new(&started, servers.files().directory(), IdentityFormat::Yaml, store);
        let join_timeout = must_join.then_some(self.member.bootstrap_timeout);
        let voters = self.member.live.manages_roles.then(|| self.member.voters(&self.address));
        let contact = started.contact(files, others, join_timeout, voters).map_err(|error| {
            *obstacle = error.obstacle;
            NodeError::Join(error.message)
        })?;
        if *must_join {
            servers.files().record_joined()?;
        }
        let Started { node, observer, identity: MemberIdentity { own, .. }, metrics, .. } = started;
        let contact = Mutex::new(Some(contact));
        let running = RunningAppNode {
            id: own.id,
            address: own.address,
            metrics,
            servers,
            node,
            observer,
            client,
            contact,
        };
        Ok(Node { running: Some(Arc::new(running)) })
    }

    /// Returns the addresses from `cluster` or `join`, without this server's own. Fails if both settings are
    /// used, or if `cluster` has a malformed address, for which the start would wait in vain.
    fn others(&self) -> Result<Vec<String>, NodeError> {
        let cluster = &self.member.cluster;
        if !self.join.is_empty() && !cluster.is_empty() {
            return Err(NodeError::Setting(
                "`cluster` and `join` exclude each other: `cluster` also joins a cluster that exists".into(),
            ));
        }
        for address in self.member.addresses_to_check() {
            let wrong = |why| NodeError::Setting(format!("{address:?} in `cluster` is no address: {why}"));
            canonical(address).map_err(wrong)?;
        }
        Ok(self.join.iter().chain(cluster).filter(|other| **other != self.address).cloned().collect())
    }

    /// Creates the client for `Node::database`. The client asks the local node first, which usually knows the
    /// leader.
    fn client(&self, started: &Started, others: &[String], servers: &StoredServerList) -> Client {
        let node = &started.node;
        let own = started.node.address();
        let listening = started.listening.map(|address| address.to_string()).or_else(|| node.bind_address());
        let dialer = Dialer::of_node(node.connect(), own.to_owned(), listening, Ok);
        let addresses = iter::once(own).chain(others.iter().map(String::as_str));
        let client =
            Client::builder(addresses).dialer(dialer).store(servers.clone()).cluster(started.cluster);
        match &self.setup {
            Some(sql) => client.setup(sql).build(),
            None => client.build(),
        }
    }
}
