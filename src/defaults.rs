//! Lists the defaults in which the two kinds of host application differ.
//!
//! A program that calls the functions of C dqlite expects C dqlite's behaviour, even where we consider
//! another behaviour safer or quicker. LXD, for example, manages the roles itself. A program that uses the
//! Rust API or `dqlite serve` has no such expectation. Each difference is a field of [`Defaults`], so the two
//! constants of this file show all of them side by side. No other code asks which API has created the node.

/// The behaviour of a node until its host application changes a setting. Some fields have no setting.
#[derive(Debug, Clone, Copy)]
pub struct Defaults {
    /// Whether followers replace a silent leader before the election timeout.
    pub quick_failover: bool,
    /// Whether large transactions are staged even without a memory budget. C dqlite cannot read them then.
    pub staging: bool,
    /// Whether commits that make a database grow, and clients' requests and results, are refused when they
    /// would exhaust the memory. Otherwise the node only reports that its databases are near the limit.
    pub limits_growth: bool,
    /// The advice to turn on disk mode, in the terms of the program that the user runs. `None` if that
    /// program has no disk mode.
    pub disk_mode_advice: Option<&'static str>,
    /// Whether the leader promotes and demotes servers.
    pub manages_roles: bool,
    /// Number of stand-bys that role management maintains.
    pub standbys: u32,
    /// Whether a sole voter or a roll call continues without entries that are known to be committed.
    /// Otherwise they wait for an operator, and `dqlite repair` or `dqlite recover`.
    pub gives_up_commits: bool,
    /// Time for which a write waits for another client's transaction to finish.
    pub busy_timeout_ms: u32,
    /// Whether a DROP TABLE fails if it would change another table, unless the client has set foreign keys.
    pub refuses_cascading_drops: bool,
    /// Whether NULL and the empty text keep their types in BOOLEAN and date columns. In C dqlite's replies,
    /// NULL looks like false, and an empty date like NULL.
    pub sends_true_types: bool,
    /// Whether a request fails if C dqlite's protocol would cut a text at a NUL.
    pub refuses_cut_texts: bool,
    /// Whether a statement fails if the request has too few parameters for it. They are NULL otherwise.
    pub refuses_missing_parameters: bool,
    /// Whether a directory that was put back from a copy of its files catches up before it votes. A snap
    /// copies its data at each refresh.
    pub detects_copies: bool,
    /// Whether a node stops serving once it finds that a forced recovery has left it out.
    pub stops_if_left_out: bool,
}

impl Defaults {
    /// The defaults of the Rust API and of `dqlite serve`.
    pub const OWN: Defaults = Defaults {
        quick_failover: true,
        staging: true,
        limits_growth: true,
        disk_mode_advice: Some("start the node with NodeBuilder::disk_mode"),
        manages_roles: true,
        // As in go-dqlite, so that Rust and Go programs in one cluster aim for the same roles.
        standbys: 3,
        gives_up_commits: false,
        // As in rusqlite. Without it, applications would have to retry every write that meets another.
        busy_timeout_ms: 5000,
        refuses_cascading_drops: true,
        sends_true_types: true,
        refuses_cut_texts: true,
        refuses_missing_parameters: true,
        detects_copies: true,
        stops_if_left_out: true,
    };

    /// The defaults of the C API.
    pub const C_DQLITE: Defaults = Defaults {
        quick_failover: false,
        staging: false,
        limits_growth: false,
        disk_mode_advice: Some("call dqlite_node_enable_disk_mode before the start"),
        manages_roles: false,
        standbys: 0,
        gives_up_commits: true,
        busy_timeout_ms: 0,
        refuses_cascading_drops: false,
        sends_true_types: false,
        refuses_cut_texts: false,
        refuses_missing_parameters: false,
        detects_copies: false,
        stops_if_left_out: false,
    };
}
