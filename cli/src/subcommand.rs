//! Lets each subcommand declare what must happen before it runs.
//!
//! Subcommands have much in common, but with exceptions. For example, most may take their cluster from
//! `client.env`, but `dqlite link` must not. So the arguments of each subcommand implement [`Subcommand`],
//! and the module `command_line` acts on the [`Properties`] that they return.
//!
//! A new subcommand needs a struct of arguments, whose documentation comments are its help text, an
//! implementation of the trait, and a line in `main.rs`. `bench.rs` is a short example.

use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args};

/// The parsed arguments of a subcommand, or of the SQL shell.
pub trait Subcommand: Args + Sync {
    /// Lets a subcommand note where the value of an option has come from. This is called first.
    fn note_sources(&mut self, _given: &ArgMatches) {}

    /// Returns the properties of the subcommand when it is called with these arguments.
    fn properties(&mut self) -> Properties<'_>;
}

/// What a subcommand needs. The default describes a short command that works without a cluster.
#[derive(Default)]
pub struct Properties<'a> {
    /// The options of the cluster that the subcommand connects to, and how it uses that cluster.
    pub cluster: Option<(&'a mut dyn ClusterOptions, ClusterUse)>,
    /// Groups of long options that have no effect with the other arguments, each with the reason.
    pub unused: Vec<(&'static [&'static str], &'static str)>,
    pub process: ProcessProperties,
}

/// How the process runs a subcommand.
#[derive(Default, Clone, Copy)]
pub struct ProcessProperties {
    pub kind: ProcessKind,
    /// Text of the progress line while no step has a more precise one. A subcommand has none if it is short
    /// at any size of the data, or if it runs until it is stopped.
    pub activity: Option<&'static str>,
    /// Whether the subcommand opens SQLite files. SQLite resolves a schema recursively, and the stack of the
    /// main thread may be too small for a schema that a node has accepted.
    pub opens_sqlite_files: bool,
    /// Whether the exit code stays as it is after a write to standard output has failed. By default, success
    /// then becomes failure.
    pub ignores_lost_output: bool,
}

/// Whom the environment of the process is meant for.
#[derive(Default, Clone, Copy, PartialEq)]
pub enum ProcessKind {
    /// The subcommand shares its environment with the other programs of a user or a script.
    #[default]
    Tool,
    /// The subcommand usually has its own unit or container, so every `DQLITE_` variable is meant for it.
    Service,
    /// The subcommand starts an application, which inherits the variables and the signal settings.
    Launcher,
}

/// How a subcommand uses its cluster. This decides which files may name the cluster if no option does.
#[derive(Clone, Copy, PartialEq)]
pub enum ClusterUse {
    /// Connects an application. No file is read, because an application must not get the operator's key.
    Application,
    /// Only shows the state of the cluster. `client.env` may name it, or else the settings of a local node.
    Inspects,
    /// Reads or changes the cluster, which `client.env` may name.
    General,
    /// Can destroy data. If `client.env` names the cluster, the subcommand first prints which one it is.
    Destroys,
}

/// The options `--servers`, `--cert` and `--key`, and `--cluster-name`, which stands for all three.
pub trait ClusterOptions {
    /// Returns the value of `--cluster-name`.
    fn name(&self) -> Option<&str>;

    /// Sets the addresses, and the paths of the certificate and the key.
    fn select(&mut self, servers: Vec<String>, tls: Option<(PathBuf, PathBuf)>);
}

impl<'a> Properties<'a> {
    /// Returns the properties of a subcommand that connects to a cluster.
    pub fn connecting(options: &'a mut dyn ClusterOptions, usage: ClusterUse) -> Properties<'a> {
        Properties { cluster: Some((options, usage)), ..Properties::default() }
    }

    /// Declares that the long `options` have no effect if `condition` holds. It is then an error to type one.
    pub fn unused_if(mut self, condition: bool, options: &'static [&str], reason: &'static str) -> Self {
        if condition {
            self.unused.push((options, reason));
        }
        self
    }

    pub fn kind(mut self, kind: ProcessKind) -> Self {
        self.process.kind = kind;
        self
    }

    pub fn activity(mut self, text: &'static str) -> Self {
        self.process.activity = Some(text);
        self
    }

    /// Declares that the subcommand opens SQLite files, which can take long.
    pub fn opening_sqlite_files(mut self) -> Self {
        self.process.opens_sqlite_files = true;
        self.activity("working")
    }

    pub fn ignoring_lost_output(mut self) -> Self {
        self.process.ignores_lost_output = true;
        self
    }
}

/// Returns whether the option with this id is on the command line, as opposed to a variable or a default.
pub fn is_typed(given: &ArgMatches, id: &str) -> bool {
    given.value_source(id) == Some(ValueSource::CommandLine)
}
