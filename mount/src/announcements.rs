//! Lets the [mount] learn the fencing token of an application whose process the mount cannot see.
//!
//! `dqlite run --lock DATABASE` runs an application on one machine at a time, under a lock that is stored in
//! the cluster. Each `dqlite run` has a fencing token, which consists of a random number and the name of the
//! database. The mount must send that token with the application's writes, so that the leader can refuse the
//! writes once another machine holds the lock.
//!
//! Normally the mount finds the token in `/proc`. That fails if the mount runs in another PID namespace, for
//! example in a sidecar container. So before `dqlite run` starts the application, it also writes the token to
//! `.health`, a special file in the root of the mount, and keeps that file open. The mount stores this
//! *announcement* until the file is closed. During that time, if a process that is hidden from the mount
//! opens the database for writing, the mount attaches the announced token to that connection.
//!
//! An announcement fences only the locked database. So `dqlite run` refuses a mount from which it [is
//! hidden](is_hidden_from), and only the `dqlite run` of release 0.4.0 announces its token. The application
//! of such a holder thus stays fenced while the mounts of a cluster are upgraded.
//!
//! # Example
//!
//! 1. `dqlite run --lock shop` chooses the token `77:shop`, and announces it. Once it holds the lock, it
//!    starts application A.
//! 2. A opens the database `shop`. The mount cannot find A in `/proc`, so it attaches the announced token
//!    `77:shop` to A's connection.
//! 3. A's container freezes, and another machine takes the lock. When A resumes, its commit carries
//!    `77:shop`, and the leader refuses the commit. Without the token, both machines would write.
//!
//! # Two holders on one mount
//!
//! If the successor `88:shop` uses the same mount while A is frozen, the mount has two *rival* announcements.
//! A new connection may then belong to either application. The successor's `dqlite run` can tell, because it
//! sees the open files of its own application, and each connection has a unique inode number.
//!
//! So while there are rivals, the successor polls `.health` for questions. At the first lock of a new
//! connection, the mount asks "has your application opened this inode?". The connection keeps `88:shop` if
//! the answer is yes, and otherwise gets `77:shop`. If the successor does not answer, the connection keeps
//! `88:shop`, and the mount logs a warning.
//!
//! # Unrelated applications
//!
//! The mount cannot tell hidden processes apart. If an unrelated application B opens `shop` while the
//! announcement exists, B's connection gets the token too, and B's writes would be refused forever once the
//! lock has moved. So when the announcement has ended, the mount removes the token from the connection before
//! its next transaction. The announcement lasts until `dqlite run` exits, and A is killed together with
//! `dqlite run`, so a connection that starts a transaction afterwards is normally not A's. A process of A
//! that escapes the kill, for example through `sudo`, is not fenced.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dqlite_client::pages::FencingToken;
use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::caller::CallingThread;
use super::file_name::{ALIVE_NAME, SqliteFileKind};
use super::fuse::FuseRequest;
use super::health::WANTS_PROBLEM;
use super::log;
use super::open_files::OpenFileHandle;
use super::records::{MountRecordKind, MountRecords, RecordCell};

/// Maximum number of announcements at one time.
const ANNOUNCEMENTS_MAX: usize = 1024;
/// Offset in `.health` at which a read returns an [`AnnouncementStatus`].
pub const STATUS_OFFSET: u64 = 1 << 30;
/// Maximum number of questions in one [`AnnouncementStatus`], which then fits into [`STATUS_BYTES_MAX`].
const QUESTIONS_MAX: usize = 128;
const STATUS_BYTES_MAX: usize = 4096;
/// Time after which the mount gives up on a question, or on a `dqlite run` that has stopped polling.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a wait for an answer checks whether the application has been interrupted.
const INTERRUPT_PERIOD: Duration = Duration::from_millis(100);

/// The end of each message about a mount that cannot see an application.
pub const FENCED_SETUP: &str = "For complete fencing, use a link, or let the mount see the program's \
    processes, as with shareProcessNamespace in Kubernetes or --pid in Docker";

/// The mount's view of one announcement.
#[derive(Serialize, Deserialize)]
pub enum AnnouncementStatus {
    /// The mount finds the application's token in `/proc`.
    Visible,
    /// The mount cannot see the application. No other holder of the lock has an announcement.
    Alone,
    /// Another holder has an announcement too. The mount asks whether the application has opened the files
    /// with these inode numbers.
    Rivalled(Vec<u64>),
}

/// Message that `dqlite run` writes to `.health` after its token.
#[derive(Serialize, Deserialize)]
enum AnnouncerMessage {
    OuterLocks(String),
    Answer { inode: u64, is_own: bool },
}

/// Returns whether the mount at `directory` cannot see this process in `/proc`, and so could not fence all
/// writes of its descendants. Returns false if the mount does not answer. Blocks while the mount is paused.
pub fn is_hidden_from(directory: &Path) -> bool {
    let status = || -> io::Result<AnnouncementStatus> {
        let path = directory.join(ALIVE_NAME);
        let file = File::options().read(true).write(true).custom_flags(WANTS_PROBLEM).open(path)?;
        // No connection gets this token, which names no database. A mount that can read the environment of
        // this process refuses the announcement.
        file.write_all_at(b"0:", 0)?;
        let mut bytes = [0; STATUS_BYTES_MAX];
        let length = file.read_at(&mut bytes, STATUS_OFFSET)?;
        Ok(serde_json::from_slice(&bytes[..length])?)
    };
    status().is_ok_and(|status| !matches!(status, AnnouncementStatus::Visible))
}

/// First half of the record of an announcement; the second half is the innermost token as text.
#[derive(Serialize, Deserialize)]
struct AnnouncedFile {
    #[serde(flatten)]
    handle: OpenFileHandle,
    outer_locks: String,
}

struct Announcement {
    /// The open file that the token was written to.
    handle: OpenFileHandle,
    token: FencingToken,
    /// The cell in which `handle` and `token` are saved for the next worker.
    cell: RecordCell,
    polled_at: Option<Instant>,
    /// The inode numbers for which a request is waiting, each with the answer once that has arrived.
    questions: BTreeMap<u64, Option<bool>>,
}

impl Announcement {
    fn save(&self) {
        let file = AnnouncedFile { handle: self.handle, outer_locks: self.token.outer_text() };
        self.cell.store(&(file, self.token.to_string()));
    }
}

/// The current announcements of a mount.
pub struct Announcements {
    all: Mutex<Vec<Announcement>>,
    answered: Condvar,
    records: Arc<MountRecords>,
}

impl Announcements {
    /// Restores the announcements that earlier workers have saved.
    pub fn resume(records: &Arc<MountRecords>) -> io::Result<Announcements> {
        let mut all = Vec::new();
        for ((file, text), cell) in records.take::<(AnnouncedFile, String)>(MountRecordKind::Announcement)? {
            let Some(token) = FencingToken::parse(text) else { continue };
            all.push(Announcement {
                handle: file.handle,
                token: token.with_outer_text(&file.outer_locks),
                cell,
                // The announcer may have been polling the previous worker.
                polled_at: Some(Instant::now()),
                questions: BTreeMap::new(),
            });
        }
        Ok(Announcements { all: Mutex::new(all), answered: Condvar::new(), records: records.clone() })
    }

    /// Handles a write to `.health`. `id` is the handle of the open file. Fails with `EPERM` unless the text
    /// is a token that the mount needs, or an [`AnnouncerMessage`] after such a token.
    pub fn write(&self, request: &FuseRequest<'_>, id: u64, text: &[u8]) -> Result<(), Errno> {
        let handle = handle_of(request, id);
        if let Some(token) = FencingToken::parse(text) {
            if CallingThread::of(&request.header).shows("environ") {
                return Err(Errno::PERM);
            }
            return self.add(handle, token);
        }
        let mut all = self.all.lock();
        let own = all.iter_mut().find(|own| own.handle == handle).ok_or(Errno::PERM)?;
        match serde_json::from_slice(text).map_err(|_| Errno::PERM)? {
            AnnouncerMessage::OuterLocks(outer) => {
                own.token = own.token.with_outer_text(&outer);
                own.save();
            }
            AnnouncerMessage::Answer { inode, is_own } => {
                own.questions.entry(inode).and_modify(|answer| *answer = Some(is_own));
                self.answered.notify_all();
            }
        }
        Ok(())
    }

    fn add(&self, handle: OpenFileHandle, token: FencingToken) -> Result<(), Errno> {
        self.end(|other| *other == handle);
        let mut all = self.all.lock();
        if all.len() >= ANNOUNCEMENTS_MAX {
            return Err(Errno::NFILE);
        }
        let cell = self.records.cell(MountRecordKind::Announcement);
        let announcement = Announcement { handle, token, cell, polled_at: None, questions: BTreeMap::new() };
        announcement.save();
        all.push(announcement);
        Ok(())
    }

    /// Handles a read of `length` bytes at [`STATUS_OFFSET`]. `id` is the handle of the open file.
    pub fn read(&self, request: &FuseRequest<'_>, id: u64, length: usize) -> Result<Vec<u8>, Errno> {
        let is_visible = CallingThread::of(&request.header).shows("stat");
        let mut all = self.all.lock();
        let index = all.iter().position(|own| own.handle == handle_of(request, id)).ok_or(Errno::NOLINK)?;
        let status = if is_visible {
            AnnouncementStatus::Visible
        } else if newest_rival(&all, &all[index].token).is_none() {
            AnnouncementStatus::Alone
        } else {
            all[index].polled_at = Some(Instant::now());
            let open = all[index].questions.iter().filter(|(_, answer)| answer.is_none());
            AnnouncementStatus::Rivalled(open.map(|(inode, _)| *inode).take(QUESTIONS_MAX).collect())
        };
        let mut text = serde_json::to_vec(&status).expect("a status is plain data");
        text.truncate(length);
        Ok(text)
    }

    /// Removes the announcements whose files `is_closed` selects.
    pub fn end(&self, is_closed: impl Fn(&OpenFileHandle) -> bool) {
        self.all.lock().retain(|announcement| !is_closed(&announcement.handle));
    }

    /// Returns whether `token` is still announced.
    pub fn has(&self, token: &FencingToken) -> bool {
        self.all.lock().iter().any(|announcement| announcement.token.holder == token.holder)
    }

    /// Returns the most recently announced token for the lock on `database`.
    pub fn newest(&self, database: &str) -> Option<FencingToken> {
        newest_where(&self.all.lock(), |token| token.database == database)
    }

    /// Returns the token of another holder of the same lock as `token`, if one is announced.
    pub fn rival_of(&self, token: &FencingToken) -> Option<FencingToken> {
        newest_rival(&self.all.lock(), token)
    }

    /// Asks the announcer of `token` whether its application has opened the file `inode`, and returns the
    /// token for that connection: `token` itself, or that of a rival. Fails if `request` is interrupted.
    pub fn confirm(
        &self,
        request: &FuseRequest<'_>,
        token: FencingToken,
        inode: u64,
    ) -> Result<FencingToken, Errno> {
        let asked_at = Instant::now();
        let mut all = self.all.lock();
        loop {
            let rival = newest_rival(&all, &token);
            let asked = all.iter_mut().filter(|asked| asked.token.holder == token.holder);
            // If either holder has ended, so has its application.
            let Some(asked) = asked.max_by_key(|asked| asked.handle.device == request.device.id) else {
                return Ok(rival.unwrap_or(token));
            };
            let answer = asked.questions.remove(&inode).flatten();
            let Some(rival) = rival else { return Ok(token) };
            if let Some(is_own) = answer {
                return Ok(if is_own { token } else { rival });
            }
            request.check_awaited()?;
            if asked.polled_at.is_none_or(|polled_at| polled_at.min(asked_at).elapsed() > ANSWER_TIMEOUT) {
                break;
            }
            asked.questions.insert(inode, None);
            self.answered.wait_for(&mut all, INTERRUPT_PERIOD);
        }
        drop(all);
        let reason = format!(
            "a new connection may belong to a former holder of the lock, and the new holder's `dqlite run` \
             has not said whether its own program opened the connection. {FENCED_SETUP}"
        );
        log::not_fenced(&String::from_utf8_lossy(&token.database), &reason);
        Ok(token)
    }
}

fn handle_of(request: &FuseRequest<'_>, id: u64) -> OpenFileHandle {
    OpenFileHandle { device: request.device.id, id, part: SqliteFileKind::Main }
}

fn newest_rival(all: &[Announcement], own: &FencingToken) -> Option<FencingToken> {
    newest_where(all, |token| token.database == own.database && !own.names(token))
}

fn newest_where(all: &[Announcement], is_wanted: impl Fn(&FencingToken) -> bool) -> Option<FencingToken> {
    let wanted = all.iter().filter(|announcement| is_wanted(&announcement.token));
    Some(wanted.max_by_key(|announcement| announcement.handle.id)?.token.clone())
}
