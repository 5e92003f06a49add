//! Implements `dqlite run --lock`, which runs an application on only one machine at a time, with automatic
//! failover.
//!
//! Most SQLite applications must not run twice on the same database. To make such an application highly
//! available, the operator starts `dqlite run --lock-for PATH -- APPLICATION` on several machines. PATH leads
//! to the database whose lock is meant, which `--lock DATABASE` names directly. These
//! processes, the *contenders*, compete for a lock that is stored as a row in the dqlite cluster. The
//! contender that holds the lock starts the application and keeps renewing the lock. Each renewal lets the
//! application run until a later *deadline*. If the renewals fail, for example because the machine is cut off
//! from the cluster, the application is killed at that deadline. Another contender can take the lock over
//! only after the deadline has passed, so the two instances do not overlap.
//!
//! # Processes
//!
//! ```text
//! dqlite run             competes for the lock, and computes the deadline
//! └─ lock-guard          starts the application, and kills it at the deadline,
//!    │                   even if `dqlite run` hangs or is stopped
//!    ├─ the application
//!    └─ lock-witness     forwards signals to the application
//! ```
//!
//! A signal such as the SIGINT of Ctrl-C reaches the whole process group, including the application, and must
//! not be delivered a second time. `lock-witness` is in the application's process group, so it receives such
//! signals too. `dqlite run` reports its own signals to `lock-witness`, which forwards only those that it has
//! not received itself.
//!
//! # Modules
//!
//! Start with `rules`, which has the protocol and its safety argument.
//!
//! * `rules` decides when to renew the lock or take it over. `statements` has the SQL for these decisions,
//!   and `requests` sends that SQL to the cluster.
//! * `supervisor` is the main function of the `dqlite run` process, and `guard` is that of `lock-guard`.
//! * `database_path` follows the path of `--lock-for` to its database, and `standby` keeps checking that path
//!   while the process waits.
//! * `application` has the options that describe the application. `health` checks the application, and
//!   records its state and its failures for `dqlite status`.
//! * `job` implements `--if-holder`.
//! * `fencing` passes on the token with which the leader refuses the writes of a former holder.
//! * `descendants` finds and kills all processes of the application, and lists their open files.
//! * `clock` measures deadlines, including time during which the machine is suspended.
//! * `signals` receives the signals of `dqlite run`, and `signal_forwarder` is the main loop of
//!   `lock-witness`.
//! * `systemd` forwards the application's notifications to systemd.
//! * `mount_watch` detects that the application has lost the FUSE file system (`dqlite mount`) through which
//!   it uses its database.
//! * `link_watch` detects that a local file has replaced the link to the application's database.
//! * `local_writes` detects writes to other local files, and `sockets` recognises a SQL client.
//! * `handover` gives the lock away if the application cannot open its link.
//! * `datagram` receives the application's messages for `systemd` and `link_watch`.
//! * `exit_notes` handles an application that ends while the cluster is unreachable. It leaves a local file
//!   that lets the next `dqlite run` on that machine release the lock.

pub mod application;
mod clock;
pub mod database_path;
mod datagram;
mod descendants;
mod exit_notes;
pub mod fencing;
pub mod guard;
mod handover;
mod health;
pub mod job;
mod link_watch;
mod local_writes;
pub mod mount_watch;
mod requests;
mod rules;
mod signal_forwarder;
mod signals;
#[cfg(test)]
mod simulator_test;
mod sockets;
mod standby;
mod statements;
pub mod supervisor;
mod systemd;
