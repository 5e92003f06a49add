//! Implements `dqlite backup`, and the part of `dqlite restore` that reads backups.
//!
//! Replication does not protect against a mistake such as a `DELETE` without `WHERE`, because the mistake is
//! replicated too. There are two kinds of backup. A *single copy* is a plain SQLite file with the state of a
//! database at one moment. A *continuous backup* stores a full copy from time to time, and also the pages of
//! every transaction after that copy, so that an earlier state can be restored by its time or by its Raft log
//! index. `docs/guide/backup.md` describes both for users.
//!
//! | module | job |
//! |---|---|
//! | `command` | parses the arguments of `dqlite backup`, and selects what to run |
//! | `copy` | downloads a database from the cluster into a file |
//! | `continuous` | runs a continuous backup: receives transactions from the leader and stores them |
//! | `archive` | defines the files of a continuous backup, and writes, reads and prunes them |
//! | `storage` | keeps those files in a directory or an S3 bucket |
//! | `inspect` | implements `dqlite backup list` and `dqlite backup verify` |
//! | `restore_to_file` | restores a state of a continuous backup into an SQLite file |
//! | `partial` | writes an SQLite file under a temporary name, checks it and renames it |
//! | `background_sync` | syncs a large file while it is being written |
//! | `encryption` | encrypts and decrypts backups |
//! | `unlinked_file` | holds a decrypted backup in an unlinked file, which a crash cannot leave on disk |
//! | `age_report` | reports to the leader how recent a backup is, for monitoring |
//! | `retire` | makes the cluster forget a continuous backup that has ended for good |
//! | `signals` | turns SIGTERM and SIGINT into a graceful stop of a continuous backup |
//! | `time` | parses and formats times |

mod age_report;
pub mod archive;
mod background_sync;
pub mod command;
mod continuous;
pub mod copy;
pub mod encryption;
mod inspect;
pub mod partial;
pub mod restore_to_file;
mod retire;
pub mod signals;
mod storage;
pub mod time;
pub mod unlinked_file;

pub use storage::temporary;
