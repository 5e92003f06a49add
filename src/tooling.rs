//! Exposes the internals of this library that the `dqlite` command-line tool needs.
//!
//! The tool is a separate crate, but must read data directories, assign roles and parse SQL with exactly the
//! same code as a running node. Making those modules public would turn them into a stable API. This hidden
//! module instead re-exports only the needed items, grouped by subject. Other programs must not use these
//! items, because they change without notice.

/// Hash of the source files, which distinguishes two builds with the same version number. 0 in debug builds.
pub const BUILD_ID: &str = env!("DQLITE_BUILD_ID");

/// Inspection, repair and recovery of a node's data directory.
pub mod data_directory {
    pub use crate::client::server_list::files::FileError;
    pub use crate::client::server_list::yaml::read_configuration;
    pub use crate::cluster_id::record::IdRecord;
    pub use crate::config::COMPATIBLE_VERSION;
    pub use crate::net::advertised::{canonical, is_wildcard};
    pub use crate::raft::{Configuration, ConfiguredServer, Index, RaftRole, ServerId, Term};
    pub use crate::store::{
        AutoRecovery, DataDirectory, DirectoryContents, DirectoryInspection, Error, FileKind, ForcedEntry,
        FoundFile, IdFile, RepairPlan, RepairStep, give_to_owner,
    };

    /// Reads a data directory in the same way as a starting node would, and reports what it finds.
    pub fn inspect(path: &std::path::Path) -> Result<DirectoryInspection, Error> {
        DirectoryInspection::with(path, crate::node::verify_snapshot)
    }

    /// Works out the steps that would repair a damaged data directory, without carrying them out.
    pub fn plan_repair(path: &std::path::Path) -> Result<RepairPlan, Error> {
        RepairPlan::with(path, crate::node::verify_snapshot)
    }

    /// Files that record which server a data directory belongs to.
    pub mod identity {
        pub use crate::member::identity::*;
    }
}

/// Decompression of large files.
pub mod compression {
    use std::io::{BufRead, Read};

    /// Returns a decoder for the LZ4 frame in `file`.
    ///
    /// The decoder is generic, so it gets the optimisation of the crate that instantiates it. The `dqlite`
    /// command is optimised for size, and a decoder of its own would take 1.7 times as long.
    #[inline(never)]
    pub fn lz4_decoder(file: Box<dyn Read + Send>) -> Box<dyn BufRead + Send> {
        Box::new(lz4_flex::frame::FrameDecoder::new(file))
    }
}

/// Grouping of servers by the cluster that they belong to.
pub mod clusters {
    pub use crate::client::certificate;
    pub use crate::client::cluster_choice::{
        ClusterGroup, Electorate, ServerClaim, clusters, entries, server_in, weight,
    };
    pub use crate::cluster_id::{ClusterId, ClusterMatch, compare, guess};
}

/// Reading and parsing of TLS certificates and keys.
#[cfg(feature = "tls")]
pub mod certificates {
    pub use crate::net::tls::credentials::read;
    pub use crate::net::tls::x509::{Certificate, Element, elements};
}

/// Digests, which are checksums of a database's content, and their comparison between servers.
pub mod digests {
    pub use crate::digest::digest_part;
    pub use crate::node::comparison::{Comparison, ReportedDigest, ReportedDigests, compare_all};
}

/// Detection of a failure domain whose loss would cost the quorum.
pub mod failure_domains {
    pub use crate::node::failure_domains::{PlacedServer, quorum_domain};
}

/// Loading of SQLite extensions.
pub mod extensions {
    pub use crate::sqlite::load_extension;
}

/// Link files, which stand in place of an SQLite file and name a database in a cluster, and the page client
/// with which the command checks that cluster.
pub mod link_files {
    pub use crate::client::link_file::*;
    pub use crate::client::link_marker::{LinkMarker, directory_creation_s, directory_inode};
    pub use crate::client::link_report::LinkReport;
    pub use crate::client::link_target::{HiddenLinkFile, Link};
    pub use crate::client::local_files::{LOCAL_RULES_VARIABLE, LocalFileRules, local_file_remedies};
    pub use crate::client::pages::{LINGER, PageSession, Program, UriOptions};
}

/// Setup of log output on standard error.
pub mod log_lines {
    pub use crate::trace::install_for_program;
}

/// Defaults and allowed ranges of a node's settings.
pub mod node_settings {
    pub use crate::config::{
        CLIENT_THREADS_MAX, NETWORK_LATENCY_MAX_MS, SNAPSHOT_THRESHOLD, SNAPSHOT_TRAILING,
    };
}

/// Copying of an SQLite file into a cluster, page by page.
pub mod page_copy {
    pub use crate::client::page_copy::{CommitError, PageCopy};
    pub use crate::config::{PAGE_SIZE, STATEMENT_STACK_SIZE, TRANSACTION_PAGES_MAX};
    pub use crate::node::is_schema_loadable;
    pub use crate::sqlite::check_definitions;
    pub use crate::wire::pages::{LOCK_BYTE_PAGE, Version, VersionResponse};
}

/// Readiness check, which shows whether a node can serve clients.
pub mod readiness {
    pub use crate::node::progress::{LoadAmount, LoadPhase, NotReady};

    /// Returns why the node is not ready, or `None` if the node is ready.
    pub fn why_not_ready(node: &crate::member::app::Node) -> Option<NotReady> {
        node.why_not_ready()
    }
}

/// SQLite's result codes as constants.
pub mod result_codes {
    pub use crate::client::main_file::codes::*;
}

/// The errors that a node returns to clients, each with its code and text.
pub use crate::wire::failure;

/// Layout of the databases in which `dqlite run` stores its locks.
pub use dqlite_protocol::lock_database;
/// Fencing tokens, which let the cluster refuse writes from a former holder of such a lock.
pub use dqlite_protocol::wire::token;

/// The search for the fencing token of a process.
pub use dqlite_protocol::token_search;

/// Access rights of clients, and the file that lists these rights.
pub mod rights {
    pub use crate::net::grants::{read_rights, rights_digest, rights_path};
    pub use crate::node::{Pattern, Right, parse_named};
    pub use crate::wire::permission::with_needed_right;
}

/// Rules by which the leader assigns the roles of voter, stand-by and spare.
pub mod role_management {
    pub use crate::node::roles::exchange::SelfReport;
    pub use crate::node::roles::handover_steps::{
        CandidateCondition, HandoverPurpose, HandoverState, HandoverStep, Succession, candidates,
    };
    pub use crate::node::roles::rules::{
        CheckedServer, Fitness, RoleChange, RoleMetadata, Targets, next_change, next_leaders,
    };
}

/// Name of the database in which the leader remembers the continuous backups.
pub mod backups {
    pub use crate::config::BACKUPS_DATABASE;
}

/// Name of the database that stores the size limits of other databases.
pub mod size_limits {
    pub use crate::config::LIMITS_DATABASE;
}

/// Splitting and classification of SQL text that a user types.
pub mod sql_text {
    pub use crate::client::sql::{SqlOutline, first_words, has_parameters, outline};
    pub use crate::sql_tokens::{SqlToken, next_token};
    pub use crate::sqlite::is_complete;
}

/// Escaping of untrusted text before it is printed on a terminal.
pub mod terminal {
    pub use crate::terminal::{is_active, printable};
}

/// Memory of the machine and of the process's cgroups.
pub use dqlite_protocol::system_memory;

/// Limits that `ulimit` sets.
pub use dqlite_protocol::resource_limits;

/// Parsing of durations and sizes with units, as users type them.
pub use dqlite_protocol::units;

/// Startup of the node that `dqlite serve` runs, and the creation of its cluster.
pub mod starting {
    use crate::member::app::{Node, NodeBuilder, NodeError};
    pub use crate::member::bootstrap::ClusterWait;
    pub use crate::member::bootstrap::init::{InitError, InitOutcome, create_cluster};
    use crate::node::PlainText;
    pub use crate::node::StartObstacle;
    pub use crate::store::{CLONE_MARK, OTHER_CLUSTER_MARK, read_mark};

    /// Makes a node without a certificate start only on a loopback address, or anywhere if it `is_insecure`.
    pub fn demand_tls(builder: NodeBuilder, is_insecure: bool) -> NodeBuilder {
        builder.plain_text(if is_insecure { PlainText::Always } else { PlainText::OnLoopback })
    }

    /// Starts a node. If the start fails for a common reason, the error comes with a [`StartObstacle`] that
    /// identifies the reason. `progress` receives a line every few seconds while a server is loading data.
    /// `wait` receives the reason after each poll while an empty node waits for its cluster.
    pub async fn start(
        builder: NodeBuilder,
        progress: tokio::sync::mpsc::Sender<String>,
        wait: tokio::sync::watch::Sender<ClusterWait>,
    ) -> Result<Node, (NodeError, Option<StartObstacle>)> {
        let builder = builder.disk_mode_advice("restart the node with --disk-mode");
        builder.report_progress(progress).report_wait(wait).start_explained().await
    }
}
