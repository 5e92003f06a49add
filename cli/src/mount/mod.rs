//! `dqlite mount`: a FUSE directory through which a program with SQLite built in uses a cluster.
//!
//! Every SQLite connection gets a private main file, WAL and WAL-index. `DIR/db/app` is a symbolic link whose
//! target is new each time it is read. SQLite resolves links, derives the names of the other two files from
//! the result, and tells files apart by their inodes. So connections share nothing, and the mount sees each
//! of their locks.
//!
//! ```text
//! command, arguments, mount_point    start and stop
//! file_system                        the requests of the kernel; `threads` says where each one runs
//!   directory                        what names lead to, with `attributes` and `opener`
//!     file_name, inodes              spelling of names, and their table; without input and output
//!     databases                      what the cluster has
//!   open_database                    the three files of a connection; error numbers
//!     connection, index              locks, commits and bytes; without input and output
//! log                                reasons, on standard error
//! ```

mod arguments;
mod attributes;
mod command;
mod connection;
mod databases;
mod directory;
mod file_name;
mod file_system;
mod index;
mod inodes;
mod log;
mod mount_point;
mod open_database;
mod opener;
mod threads;

pub use arguments::Arguments;
pub use command::run;
