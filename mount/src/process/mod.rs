//! Runs `dqlite mount` as two processes, so that applications keep their open databases through crashes,
//! upgrades and restarts of the [mount].
//!
//! A FUSE file system dies when the last descriptor of its `/dev/fuse` connection is closed, and all files
//! that are open on it then fail permanently. So two processes hold that descriptor. The *supervisor* is the
//! process that the user starts. It mounts the file system and starts a child, the *worker*, which answers
//! the kernel's requests. Open files stay usable as long as either process lives.
//!
//! The worker saves its state continuously in shared memory, which both processes also hold. A new worker
//! continues from that state in the same way after a crash and after an orderly exit.
//!
//! # Crash or upgrade of the worker
//!
//! If the worker dies, the supervisor starts another worker. On SIGHUP, the supervisor replaces the worker by
//! one from the installed executable, which may be a newer release. The old worker first *drains*: it holds
//! back new write transactions, and waits briefly for the current ones to finish.
//!
//! # Restart of `dqlite mount`
//!
//! When the supervisor exits or dies while files are open, the worker *lingers*: it stays alive with the
//! descriptors, and holds back new transactions. The next `dqlite mount` for the same directory gets the
//! descriptors from the lingering worker, which then drains and exits. Applications notice only a pause.
//!
//! Whether the file system stays mounted during that pause depends on how the supervisor has ended:
//!
//! * If the supervisor has crashed or was stopped with SIGUSR2, the file system stays mounted.
//! * If the supervisor was stopped with SIGTERM, SIGINT or `umount`, the file system is detached from its
//!   directory. Files that are already open stay usable, and the next `dqlite mount` mounts the directory
//!   again.
//!
//! No worker can linger if the supervisor is process 1 of a container. The mount then ends with the
//! supervisor.
//!
//! # Permanent failure
//!
//! If no new worker or supervisor takes over within `--timeout`, the remaining process makes all SQLite
//! connections fail, and exits. The connections also fail if the kernel aborts the `/dev/fuse` connection. In
//! that case the supervisor mounts again, so that applications can reopen their databases.
//!
//! # Submodules
//!
//! * `supervisor` is the main loop of the supervisor, and `worker` is the main loop of the worker.
//! * `events` delivers signals to both loops, and `channel` carries messages between the two processes.
//! * `descriptors` is the set of descriptors that the processes pass on.
//! * `handover_socket` is the socket on which a lingering worker waits for the next supervisor.
//! * `mount_point` prepares the directory, and `mount_table` mounts and unmounts.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

mod channel;
mod descriptors;
mod events;
mod handover_socket;
mod mount_point;
pub mod mount_table;
pub mod supervisor;
pub mod worker;
