//! Implements `dqlite mount`, a FUSE file system that shows the databases of a cluster as SQLite files.
//!
//! The mount lets an unmodified application use a cluster, even if the application has its own copy of SQLite
//! built in. The application opens `DIR/db/app`, where `DIR` is the mount point and `app` is the name of a
//! database in the cluster. The application's own SQLite executes the SQL. The mount serves the reads with
//! pages from the cluster, and turns each transaction that SQLite writes to its WAL into a commit in the
//! cluster.
//!
//! # One set of files for each connection
//!
//! The mount can tell where a transaction begins and ends only from SQLite's file locks. But if two
//! connections of one process open the same file, SQLite shares the locks between them, and hides most lock
//! calls from the file system.
//!
//! Every SQLite connection therefore gets a private main file, WAL and WAL-index. `DIR/db/app` is a symbolic
//! link whose target is a new name each time the link is read, such as `@5f3a@app`. SQLite resolves the link,
//! derives the names of the WAL and the WAL-index from the target, and tells files apart by their inodes. So
//! connections share nothing, and the mount sees each of their locks.
//!
//! # Two processes
//!
//! A *worker* process answers the kernel. Its parent, the *supervisor*, keeps `/dev/fuse` open and replaces
//! the worker after a crash or for an upgrade. The worker saves the state of each connection in shared
//! memory, so open transactions continue under the next worker.
//!
//! # Modules
//!
//! Begin with `connection`, which follows SQLite's locks, and with `process`. An indented module serves the
//! module above it.
//!
//! * `settings`: the options of the command.
//! * `process`: start, reload and stop of the supervisor and its worker.
//! * `fuse`: reads requests from the kernel, and sends the replies.
//! * `file_system`: dispatches each request.
//!   * `health`: the files that liveness and readiness probes read.
//!   * `watched_link`: the symbolic links of the option `--link`.
//!   * `usage`: tells `dqlite run --lock` whether its application can still use the mount.
//!   * `super_journals`: SQLite's super-journals, the only files that are stored locally.
//!   * `directory`: lookup, open, create and unlink of databases.
//!     * `attributes`: owners and modes.
//!     * `caller`: what `/proc` says about the calling thread.
//!     * `copied_links`: keeps `mv` from deleting a database.
//!     * `announcements`: fencing tokens of applications that `/proc` hides from the mount.
//!     * `shown_sizes`: gives an archiver the state of the database whose size it has seen.
//!     * `file_name` and `inodes`: file names and inode numbers.
//!     * `main_name`: connections that have opened the same file name.
//!     * `databases`: the cluster, and the table of its databases.
//!     * `database`: the cached status and the creation of one database.
//!     * `flocks`: locks of `flock(2)`.
//!   * `open_database`: the three files of a connection, waiting for the cluster, and error numbers.
//!     * `connection`: follows SQLite's locks, and commits its transactions.
//!     * `index`: the WAL-index.
//!     * `gate`: holds back new transactions before the worker exits.
//!     * `open_files`: saves which files are open, for the next worker.
//!     * `migration`: takes over the connections of a worker of release 0.1.2.
//! * `records` and `shared_memory`: the memory in which a worker saves its state.
//! * `log`: explains errors on standard error.

mod announcements;
mod attributes;
mod caller;
mod connection;
mod copied_links;
mod database;
mod databases;
mod directory;
mod file_name;
mod file_system;
mod flocks;
mod fuse;
mod gate;
mod health;
mod index;
mod inodes;
mod log;
mod main_name;
mod migration;
mod open_database;
mod open_files;
mod process;
mod records;
mod settings;
mod shared_memory;
mod shown_sizes;
mod super_journals;
mod usage;
mod watched_link;

pub use announcements::announce;
pub use attributes::Rights;
pub use databases::validate;
pub use health::probe;
pub use process::keeper::run as run_keeper;
pub use process::mount_table::mount_points;
pub use process::worker::run as run_worker;
pub use settings::{Catalog, Settings, WORKER_OPTION};
pub use usage::{Usage, usage_of};
pub use watched_link::WatchedLink;
