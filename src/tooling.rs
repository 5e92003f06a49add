//! Parts of the library that the program `dqlite` needs. Not a public API: they change without notice.

/// Hash of the sources, which tells the builds of one version apart.
pub const BUILD_ID: &str = env!("DQLITE_BUILD_ID");

/// Data directories.
pub mod data_directory {
    pub use crate::client::server_list::files::FileError;
    pub use crate::client::server_list::yaml::read_configuration;
    pub use crate::cluster_id::record::IdRecord;
    pub use crate::config::{BOOTSTRAP_IDS, COMPATIBLE_VERSION};
    pub use crate::net::advertised::{canonical, is_wildcard};
    pub use crate::raft::{Configuration, Index, Role, Server, ServerId, Term};
    pub use crate::store::{
        AutoRecovery, Contents, Directory, Error, FileKind, FoundFile, ID_FILE, IdFile, Inspection,
        Recovered, RepairPlan, RepairStep, give_to_owner,
    };

    /// Inspects a directory as a start would read it.
    pub fn inspect(path: &std::path::Path) -> Result<Inspection, Error> {
        Inspection::with(path, crate::node::verify_snapshot)
    }

    /// Plans the repair of a directory.
    pub fn plan_repair(path: &std::path::Path) -> Result<RepairPlan, Error> {
        RepairPlan::with(path, crate::node::verify_snapshot)
    }

    /// Files that say which server a directory belongs to.
    pub mod identity {
        pub use crate::member::identity::*;
    }
}

/// Sorting of servers into clusters.
pub mod census {
    pub use crate::client::census::{Cluster, Electorate, ServerClaim, clusters, entries, server_in, weight};
    pub use crate::client::certificate;
    pub use crate::cluster_id::{ClusterId, guess};
    pub use crate::member::WAITS;
}

/// Certificates and keys in files.
#[cfg(feature = "tls")]
pub mod certificates {
    pub use crate::net::tls::credentials::read;
    pub use crate::net::tls::x509::{Certificate, Element, elements};
}

/// Digests of databases.
pub mod digests {
    pub use crate::digest::digest_part;
    pub use crate::node::comparison::{Comparison, Period, Periods, compare_all};
}

/// Loadable extensions of SQLite.
pub mod extensions {
    pub use crate::sqlite::load_extension;
}

/// Link files, and the page client that checks their cluster.
pub mod link_files {
    pub use crate::client::link_file::*;
    pub use crate::client::pages::{LINGER, Options, Program, Session};
}

/// Log lines on standard error.
pub mod log_lines {
    pub use crate::trace::install_for_program;
}

/// Defaults and ranges of the settings of a node.
pub mod node_settings {
    pub use crate::config::{
        CLIENT_THREADS_MAX, NETWORK_LATENCY_MAX_MS, SNAPSHOT_THRESHOLD, SNAPSHOT_TRAILING,
    };
}

/// Copies of files, page by page.
pub mod page_copy {
    pub use crate::client::page_copy::{CommitError, PageCopy};
    pub use crate::config::{PAGE_SIZE, STATEMENT_STACK_SIZE, TRANSACTION_PAGES_MAX};
    pub use crate::node::is_schema_loadable;
    pub use crate::sqlite::check_definitions;
    pub use crate::wire::pages::{Current, LOCK_BYTE_PAGE, Version};
}

/// Readiness of a node.
pub mod readiness {
    /// Returns why the node is not ready, if there is a reason.
    pub fn why_not_ready(node: &crate::member::app::Node) -> Option<String> {
        node.why_not_ready()
    }
}

/// Result codes of SQLite.
pub mod result_codes {
    pub use crate::client::main_file::codes::*;
}

/// Databases that hold the locks of `dqlite run`.
pub use dqlite_protocol::lock_database;
/// Fencing tokens of their holders.
pub use dqlite_protocol::wire::token;

/// Rights of clients, and their file.
pub mod rights {
    pub use crate::net::grants::{read_rights, rights_digest, rights_path};
    pub use crate::node::{Pattern, Right, parse_named};
}

/// Rules of role management.
pub mod role_management {
    pub use crate::node::roles::rules::{Member, Metadata, RoleChange, Targets, next_change, successors};
}

/// Size limits of databases.
pub mod size_limits {
    pub use crate::config::LIMITS_DATABASE;
}

/// Statements in typed text.
pub mod sql_text {
    pub use crate::client::sql::{Outline, first_words, outline};
    pub use crate::sql_tokens::{Token, next_token};
    pub use crate::sqlite::is_complete;
}

/// Text for terminals.
pub mod terminal {
    pub use crate::terminal::{is_active, printable};
}

/// Durations and sizes as people type them.
pub use dqlite_protocol::units;

/// Start of `dqlite serve`.
pub mod starting {
    use crate::member::app::{Node, NodeBuilder, NodeError};
    pub use crate::node::Obstacle;
    pub use crate::store::CLAIM_MARK;

    /// Starts a node. A failure comes with its reason, if that is a common one.
    pub async fn start(builder: NodeBuilder) -> Result<Node, (NodeError, Option<Obstacle>)> {
        builder.start_explained().await
    }
}
