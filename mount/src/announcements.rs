//! Lets the [mount] learn the fencing token of an application whose process the mount cannot see.
//!
//! `dqlite mount` serves a FUSE file system, the *mount*, that shows a cluster's databases as SQLite files.
//!
//! `dqlite run --lock DATABASE` runs an application on one machine at a time, under a lock that is stored in
//! the cluster. Each `dqlite run` has a fencing token, which consists of a random number and the name of the
//! database. The mount must send that token with the application's writes, so that the leader can refuse the
//! writes once another machine holds the lock.
//!
//! Normally the mount reads the token from the application's environment in `/proc`. That fails if the mount
//! runs in another PID namespace, for example in a sidecar container. So before `dqlite run` starts the
//! application, it also writes the token to `.health`, a special file in the root of the mount, and keeps
//! that file open. The mount stores this *announcement* until the file is closed. During that time, if a
//! process that is hidden from the mount opens the database for writing, the mount attaches the announced
//! token to that connection.
//!
//! # Example
//!
//! 1. `dqlite run --lock shop` chooses the token `77:shop`, and passes it to [`announce`]. Once it holds the
//!    lock, it starts application A.
//! 2. A opens the database `shop`. The mount cannot find A in `/proc`, so it attaches the announced token
//!    `77:shop` to A's connection.
//! 3. A's container freezes, and another machine takes the lock. When A resumes, its commit carries
//!    `77:shop`, and the leader refuses the commit. Without the token, both machines would write.
//!
//! # Unrelated applications
//!
//! The mount cannot tell hidden processes apart. If an unrelated application B opens `shop` while the
//! announcement exists, B's connection gets the token too, and B's writes would be refused forever once the
//! lock has moved. So when the announcement has ended, the mount removes the token from the connection before
//! its next transaction. Removing the token is safe: the announcement lasts until `dqlite run` exits, and A
//! never outlives `dqlite run`. A connection that starts a transaction afterwards therefore cannot be A's.
//!
//! [mount]: ../../docs/glossary.md#mount

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use dqlite_client::pages::FencingToken;
use parking_lot::Mutex;
use rustix::io::Errno;

use super::caller::CallingThread;
use super::file_name::{ALIVE_NAME, SqliteFileKind};
use super::fuse::FuseRequest;
use super::health::WANTS_PROBLEM;
use super::open_files::OpenFileHandle;
use super::records::{MountRecordKind, MountRecords, RecordCell};

/// Maximum number of announcements at one time.
const ANNOUNCEMENTS_MAX: usize = 1024;

/// The current announcements. Each has the open file that it was written to, the token as text, and the cell
/// in which both are saved for the next worker.
pub struct Announcements {
    all: Mutex<Vec<((OpenFileHandle, String), RecordCell)>>,
    records: Arc<MountRecords>,
}

/// Announces a fencing token to the mount at `directory`. The announcement lasts until the returned file is
/// closed. Fails if the mount can see this process in `/proc`, and so needs no announcement.
pub fn announce(directory: &Path, token: &FencingToken) -> io::Result<File> {
    let mut file =
        File::options().write(true).custom_flags(WANTS_PROBLEM).open(directory.join(ALIVE_NAME))?;
    file.write_all(token.to_string().as_bytes())?;
    Ok(file)
}

impl Announcements {
    /// Restores the announcements that earlier workers have saved.
    pub fn resume(records: &Arc<MountRecords>) -> io::Result<Announcements> {
        Ok(Announcements {
            all: Mutex::new(records.take(MountRecordKind::Announcement)?),
            records: records.clone(),
        })
    }

    /// Handles a write of a token to `.health`. `id` is the handle of the open file, whose earlier
    /// announcement is replaced. Fails with `EPERM` if the text is not a token, or if the mount can see the
    /// caller.
    pub fn add(&self, request: &FuseRequest<'_>, id: u64, text: &[u8]) -> Result<(), Errno> {
        let is_hidden = CallingThread::of(&request.header).process().token().is_err();
        let token = FencingToken::parse(text).filter(|_| is_hidden).ok_or(Errno::PERM)?;
        let handle = OpenFileHandle { device: request.device.id, id, part: SqliteFileKind::Main };
        self.end(|other| *other == handle);
        let mut all = self.all.lock();
        if all.len() >= ANNOUNCEMENTS_MAX {
            return Err(Errno::NFILE);
        }
        let record = (handle, token.to_string());
        let cell = self.records.cell(MountRecordKind::Announcement);
        cell.store(&record);
        all.push((record, cell));
        Ok(())
    }

    /// Removes the announcements whose files `is_closed` selects.
    pub fn end(&self, is_closed: impl Fn(&OpenFileHandle) -> bool) {
        self.all.lock().retain(|((handle, _), _)| !is_closed(handle));
    }

    /// Returns whether `token` is still announced.
    pub fn has(&self, token: &str) -> bool {
        self.all.lock().iter().any(|((_, announced), _)| announced == token)
    }

    /// Returns the most recently announced token for the lock on `database`.
    pub fn newest(&self, database: &str) -> Option<String> {
        let all = self.all.lock();
        let is_for = |text: &str| FencingToken::parse(text).is_some_and(|token| token.database == database);
        let records = all.iter().map(|(record, _)| record).filter(|(_, text)| is_for(text));
        records.max_by_key(|(handle, _)| handle.id).map(|(_, text)| text.clone())
    }
}
