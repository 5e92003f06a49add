//! Implements `dqlite run`, which starts an unmodified SQLite application so that it can use a dqlite
//! cluster.
//!
//! The command has two jobs. First, it adds a library to `LD_PRELOAD` that lets the application's SQLite open
//! databases in a cluster. Second, with `--lock` it ensures that the application runs on only one machine at
//! a time, and that another machine takes over after a failure. Without `--lock`, the `dqlite` process simply
//! replaces itself with the application.
//!
//! * `command` defines the arguments, and chooses between running with and without a lock.
//! * `preload` finds the libraries, and computes the environment variables that load them.
//! * `inherited` starts the application with the signal settings and file descriptors that `dqlite run`
//!   itself was given.
//! * `launch` checks that the application can be started, and reports why it could not.
//! * `lock` implements `--lock`.

pub mod command;
pub mod inherited;
mod launch;
pub mod lock;
mod preload;
