//! Defines the files of a continuous backup, and writes, reads and prunes them.
//!
//! A continuous backup must be able to restore any recent state of a database, and its writer may be killed
//! at any time. The backup therefore consists of immutable files of two kinds. A *base backup* is a
//! compressed copy of the whole database. A *change file* has the pages that later transactions wrote. To
//! restore a state, we take the newest base backup before that state, and apply the change files that follow
//! it. `docs/guide/backup.md` has the user's view.
//!
//! # Files
//!
//! The files are in one directory or under one S3 prefix, the *destination*. The name of a file says which
//! part of the history the file covers. `INDEX` and `TERM` identify an entry of the cluster's Raft log, and
//! `TIME` is a timestamp in milliseconds since 1970. The three numbers together are called a *point*, and
//! mean that this entry was still the newest one at that time. Only one process at a time, the *writer*, may
//! change a destination.
//!
//! ```text
//! copy-INDEX-TERM-TIME.db.lz4         base backup: the database as the servers had it at this point
//! changes-AFTER-INDEX-TERM-TIME.lz4   change file: the transactions after index AFTER, up to this point
//! deleted-INDEX-TERM-TIME             the database had been deleted by this point
//! untimed-INDEX-TERM-TIME-INDEX-TERM-TIME
//!                                     the commit times between these two points are unknown, so a state
//!                                     between them can be selected only by index, not by time
//! ran-TIME                            the writer ran at this time, which counts towards the age of states
//! format                              format version: "2", or "3" if encrypted; missing in version 1
//! database                            name of the database
//! cluster                             the random id of the cluster that the data comes from
//! .retention                          the time for which states are kept
//! writer                              the writer's lock file; in S3, a lease that the writer keeps renewing
//! diverged                            exists while the cluster's data does not continue the backed-up data,
//!                                     for example because the cluster was replaced by a new one
//! closed                              in format 1, the reason why the backup must not be continued
//! *.partial                           a file that is still being written; useless after a crash
//! ```
//!
//! The first change file starts at a base backup, and each further change file starts where the previous one
//! ends. For example, `copy-100-…`, `changes-100-150-…` and `changes-150-190-…` can restore every state from
//! index 100 to index 190. The writer later merges the two change files into `changes-100-190-…`, and all
//! three exist side by side for a while.
//!
//! Base backups and change files are LZ4 frames with checksums. Each file gets its name only after it has
//! been synced and read back, so a crash cannot leave an incomplete file under a final name.
//!
//! In an encrypted backup, all files except `format` and `writer` are [encrypted](super::encryption).
//!
//! # Idle databases
//!
//! If the files end at 10:00, a restore cannot know the state at 10:05: the database may have been idle, or
//! the backup may have stopped. So the writer also records that nothing was committed, by storing an empty
//! change file that ends at 10:05. Later it stores an empty change file with the same start that ends at
//! 10:10, and then removes the first one. A crash between these two steps leaves both files, so change files
//! may overlap.
//!
//! S3 charges for each request. So in S3, a running writer does not upload empty change files, but puts the
//! same information into the object `writer`, which it must rewrite regularly anyway to renew its lease.
//!
//! # Backups of all databases
//!
//! `dqlite backup --all` backs up every database of a cluster into one destination, which is called a *backup
//! set*. An empty change file for each of thousands of idle databases would be too expensive, so a backup set
//! has one shared record for all of them.
//!
//! ```text
//! format, writer      as above
//! .retention          as above, for all databases
//! databases           names of the databases
//! .progress, .idle    two parts of the shared record, which says up to which point each database was idle
//! NAME/               a subdirectory for each database, with the files of a backup of one database
//! NAME/.created       a point up to which the database had no tables; a restore of the whole set to an
//!                     earlier point skips this database
//! ```
//!
//! # Submodules
//!
//! | module | job |
//! |---|---|
//! | `files` | [`Archive`], the backup of one database: opens it, and adds files |
//! | `set` | opens a backup set, and keeps its list of databases |
//! | `destination` | opens and locks a destination, and stores files in it safely |
//! | `errors` | tells a damaged file and a full disk from other failures |
//! | `naming` | the names of the metadata files, and of encrypted files (which end in `.age`) |
//! | `data_files` | the byte format of base backups and change files |
//! | `listing`, `fetch` | list only the files that a command needs; download change files in parallel |
//! | `contents` | computes from the file names which states can be restored |
//! | `timeline` | copes with times that come from a wrong clock |
//! | `replay`, `sequence` | decode files into commits; choose the files, and go on after damage |
//! | `restore`, `verify` | restore a state; check all files |
//! | `digest` | computes a checksum of the database that can be compared with the servers' checksum |
//! | `retention` | removes old files |
//! | `retention_record` | the file `.retention` |
//! | `merge_plan`, `merge` | choose small change files, and merge them into larger ones |
//! | `renewal` | uploads old files again before a lifecycle rule of the bucket expires them |
//! | `large_turn` | limits the temporary space that all databases use together |
//! | `idle_progress` | the files `.progress` and `.idle` |
//! | `backup_id` | detects encrypted files that belong to a different backup |

mod backup_id;
mod contents;
mod data_files;
mod destination;
mod digest;
mod errors;
mod fetch;
mod files;
mod idle_progress;
mod large_turn;
mod listing;
mod merge;
mod merge_plan;
mod naming;
mod renewal;
mod replay;
mod restore;
mod retention;
mod retention_record;
mod sequence;
mod set;
mod timeline;
mod verify;

pub use contents::{
    BackupContents, BackupGap, ChangeFileRange, IdleProgress, Point, RestorableRange, RestoreTarget, Untimed,
};
pub use data_files::{ChangeFileWriter, ChangeHeader};
pub use destination::WriteOptions;
pub use digest::{DatabasePage, DigestChange, PAGE_SIZE, RunningDigest};
pub use errors::{EmptyLocation, Unreadable, is_full_disk};
pub use files::{Archive, BaseBackupSource, PreparedBaseBackup};
pub use large_turn::{LARGE_SIZE, LARGE_TURN};
pub use merge::{MergeMemory, MergeOutcome, MergePass};
pub use merge_plan::MergeTimes;
pub use renewal::RenewalTimes;
pub use replay::{CommitReader, StoredState};
pub use restore::RestoredState;
pub use retention::run_period_ms;
pub use retention_record::{Retention, RetentionOrigin, RetentionRecord, retention_at};
pub use sequence::{CommitSequence, SequenceReader};
pub use set::{DatabaseSet, DatabaseSubdirectory, Opener, archives, open_one};
pub use timeline::DatedIndex;
