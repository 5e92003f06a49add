//! Implements `dqlite mount`, a FUSE file system that shows the databases of a cluster as SQLite files.
//!
//! The [mount] lets an unmodified application use a cluster, even if the application has its own copy of
//! SQLite built in. The application opens `DIR/db/app`, where `DIR` is the mount point and `app` is the name
//! of a database in the cluster. The application's own SQLite executes the SQL. The mount serves the reads
//! with pages from the cluster, and turns each transaction that SQLite writes to its WAL into a commit in the
//! cluster.
//!
//! # One set of files for each connection
//!
//! The mount can tell where a transaction begins and ends only from SQLite's file locks. But if two
//! connections of one process open the same file, SQLite shares the locks between them, and hides most lock
//! calls from the file system.
//!
//! Every SQLite connection therefore gets a private main file, WAL and WAL-index. `DIR/db/app` is a symbolic
//! link whose target is a new name each time the link is read, such as `@5f3a@app`. SQLite resolves the link
//! and opens `@5f3a@app`, `@5f3a@app-wal` and `@5f3a@app-shm`. These files have inodes of their own, so
//! SQLite takes each connection for the only user of a separate database. It shares no locks between
//! connections, and the mount sees every lock.
//!
//! # Two processes
//!
//! A *worker* process answers the kernel. Its parent, the *supervisor*, keeps `/dev/fuse` open and replaces
//! the worker after a crash or for an upgrade. The worker saves the state of each connection in shared
//! memory, so open transactions continue under the next worker.
//!
//! # Modules
//!
//! Several modules support `dqlite run --lock`. That command runs an application on only one machine at a
//! time: the machine that holds a lock in the cluster.
//!
//! Begin with `connection`, which follows SQLite's locks, and with `process`. An indented module serves the
//! module above it.
//!
//! * `settings`: the options of the command.
//! * `process`: start, reload and stop of the supervisor and its worker.
//! * `fuse`: reads requests from the kernel, and sends the replies.
//! * `file_system`: dispatches each request.
//!   * `health`: the files that liveness and readiness probes read.
//!   * `watched_link`: creates symbolic links to databases at fixed paths (`--link`).
//!   * `usage`: tells `dqlite run --lock` whether the application's SQLite connection has failed permanently,
//!     in which case the lock should pass to another machine.
//!   * `standby`: tells `dqlite run --lock-for` the mount's cluster, and whether a database can be written.
//!   * `super_journals`: SQLite's super-journals, the only files that are stored locally.
//!   * `directory`: lookup, open, create and unlink of databases.
//!     * `attributes`: owners and modes.
//!     * `caller`: what `/proc` says about the calling thread.
//!     * `copied_links`: stops `mv` to another file system from deleting a database, since `mv` would copy
//!       only the symbolic link and then remove the original.
//!     * `announcements`: receives fencing tokens from `dqlite run --lock`. The tokens let the cluster refuse
//!       an application's writes once another machine holds the lock.
//!     * `shown_sizes`: keeps `tar` from archiving a truncated database. `tar` reads only as many bytes as
//!       `stat` has reported, so it is given the database as it was at the time of the `stat`.
//!     * `file_name` and `inodes`: file names and inode numbers.
//!     * `shared_file_name`: gives connections private files even if the application resolves the link once
//!       and opens its target several times.
//!     * `databases`: connects to the cluster, and keeps a table of its databases.
//!     * `database`: caches the existence and size of one database.
//!     * `flocks`: locks of `flock(2)`.
//!   * `open_database`: handles the calls on a connection's main file, WAL and WAL-index.
//!     * `connection`: follows SQLite's locks, and commits its transactions.
//!     * `index`: the WAL-index.
//!     * `gate`: holds back new transactions before the worker exits.
//!     * `open_files`: saves which files are open, for the next worker.
//! * `records` and `shared_memory`: the memory in which a worker saves its state.
//! * `log`: explains errors on standard error.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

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
mod open_database;
mod open_files;
mod process;
mod records;
mod settings;
mod shared_file_name;
mod shared_memory;
mod shown_sizes;
mod standby;
mod super_journals;
mod usage;
mod watched_link;

pub use announcements::{FENCED_SETUP, is_hidden_from};
pub use attributes::FileOwnership;
pub use databases::validate;
pub use health::probe;
pub use process::mount_table::{mount_device, mount_points};
pub use process::supervisor::run as run_supervisor;
pub use process::worker::run as run_worker;
pub use settings::{Catalog, FencedDeletion, MountSettings, WORKER_OPTION};
pub use standby::{MountAccess, access_to, cluster_of, database_at};
pub use usage::{Usage, usage_of};
pub use watched_link::WatchedLink;
