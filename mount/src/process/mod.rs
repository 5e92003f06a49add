//! Runs `dqlite mount` as two processes, so that applications keep their open databases through crashes,
//! upgrades and restarts of the mount.
//!
//! `dqlite mount` serves a FUSE file system, the *mount*, that shows a cluster's databases as SQLite files. A
//! FUSE file system dies with the last descriptor of its `/dev/fuse` connection, and all files that are open
//! on it then fail permanently. So two processes hold the descriptors. The *supervisor* is the process that
//! the user starts: it mounts the file system, and starts a child, the *worker*, which answers the kernel's
//! requests. Open connections live as long as either process does.
//!
//! Two terms describe how a worker leaves:
//!
//! * A worker *drains* before it exits: it holds back new writers, and waits briefly for the current writers
//!   to finish.
//! * A worker *lingers* when its supervisor is gone: it holds back new transactions, and waits to pass the
//!   descriptors to the next `dqlite mount` for the same directory.
//!
//! | event | supervisor | worker |
//! |---|---|---|
//! | the worker dies | starts another worker | |
//! | SIGHUP | replaces the worker by one from the installed executable | drains and exits |
//! | SIGTERM, SIGINT, `umount` | exits | unmounts; lingers if files are open |
//! | SIGUSR2, or the supervisor dies | exits | lingers, and stays mounted |
//! | a new `dqlite mount` starts | gets the descriptors, and mounts again if needed | drains and exits |
//! | the kernel aborts the FUSE connection | mounts again | makes all connections fail |
//! | no worker or supervisor returns in time | makes all connections fail | makes all connections fail |
//!
//! On SIGTERM and SIGINT, the file system stays mounted if a process has its working directory there.
//!
//! A worker saves its state continuously in shared memory, and saves nothing extra when it exits. To its
//! successor, an orderly exit is just a crash at a convenient moment.
//!
//! `keeper` is the main loop of the supervisor, and `worker` is the main loop of the worker. `events` feeds
//! signals to both. They exchange messages through `channel`, and `holdings` is the set of descriptors that
//! they pass. A lingering worker listens on a `handover_socket`. `mount_point` prepares the directory, and
//! `mount_table` mounts and unmounts.

mod channel;
mod events;
mod handover_socket;
mod holdings;
pub mod keeper;
mod mount_point;
pub mod mount_table;
pub mod worker;
