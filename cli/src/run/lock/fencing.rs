//! Passes the fencing token of `dqlite run --lock` to the application, and to the mounts that the application
//! may use.
//!
//! The leader refuses the writes of a former lock holder only if they carry that holder's token. The
//! application gets the token in its environment ([`export_token`]). A [mount] normally finds the token in
//! `/proc`. A mount in another container cannot see the application, so [`MountAnnouncements`] sends the
//! token to each mount, and warns that such a mount fences only the locked database.
//! `mount/src/announcements.rs` explains the mount's side.
//!
//! [mount]: ../../../../docs/internals/glossary.md#mount

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{io, thread};

use dqlite::tooling::token::{FencingToken, NESTED_LOCKS_MAX};
use dqlite::tooling::token_search::{self, OUTER_LOCKS_VARIABLE, TOKEN_VARIABLE};
use dqlite_mount::{AnnouncementStatus, Announcer, FENCED_SETUP, mount_device, mount_points};
use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};
use tokio::sync::oneshot;

use super::descendants::{Descendants, OpenDescriptors};
use crate::database::list::shown;
use crate::output::{print_warning, printable};
use crate::run::inherited;

/// Time between two polls of a mount on which a former holder is still announced. Each new connection of the
/// application waits for one poll.
const POLL_PERIOD: Duration = Duration::from_millis(10);

/// Returns the token for the application of `holder`, which also names the locks that this process itself
/// runs under. Puts that token into the environment, from where the guard process and then the application
/// inherit it. The process must have no other thread.
pub fn export_token(holder: i64, database: &str) -> io::Result<FencingToken> {
    // Only ancestors count as outer locks. A token in the environment may have been saved under a holder that
    // has long ended, and would lock the application out for ever.
    let outer = token_search::of_own_guards().unwrap_or_default();
    let token = FencingToken { holder, database: database.to_owned().into(), outer: outer.map(Into::into) };
    if token.locks().count() > NESTED_LOCKS_MAX {
        return Err(io::Error::other(format!("at most {NESTED_LOCKS_MAX} locks can be nested")));
    }
    for saved in token_search::in_own_environment().iter().flat_map(FencingToken::locks) {
        if token.locks().all(|lock| lock.database != saved.database) {
            print_warning(&format!(
                "the program may not be fenced by the lock of {}, which the environment names: /proc shows \
                 no such `dqlite run` above this one. Run nested locks as one user in one container",
                name_of(saved)
            ));
        }
    }
    inherited::set_variables(&[(TOKEN_VARIABLE, token.to_string())]);
    match token.outer {
        Some(_) => inherited::set_variables(&[(OUTER_LOCKS_VARIABLE, token.outer_text())]),
        None => inherited::remove_variable(OUTER_LOCKS_VARIABLE),
    }
    Ok(token)
}

fn name_of(lock: &FencingToken) -> String {
    shown(&String::from_utf8_lossy(&lock.database))
}

/// The announcements of this process's token to the mounts of the machine. Each mount has a thread, because a
/// paused mount does not respond.
pub struct MountAnnouncements {
    application: FencedApplication,
    /// A sender for each path and device number of a mount. Dropping the sender ends the announcement.
    mounts: HashMap<(PathBuf, Option<String>), mpsc::Sender<()>>,
    is_started: bool,
}

impl MountAnnouncements {
    pub fn new(token: FencingToken, processes: Descendants) -> MountAnnouncements {
        let application = FencedApplication { token, processes };
        MountAnnouncements { application, mounts: HashMap::new(), is_started: false }
    }

    pub fn is_started(&self) -> bool {
        self.is_started
    }

    /// Announces the token to all mounts, before the application starts. Waits for at most `limit`. A mount
    /// that responds later still gets the token then.
    pub async fn start(&mut self, limit: Duration) {
        let end = tokio::time::Instant::now() + limit;
        let replies = self.add_new_mounts();
        self.is_started = true;
        for reply in replies {
            let _ = tokio::time::timeout_at(end, reply).await;
        }
    }

    /// Announces the token to the mounts that have appeared since the last call. Returns a channel for each,
    /// which closes when the mount has responded.
    pub fn add_new_mounts(&mut self) -> Vec<oneshot::Receiver<()>> {
        let mut replies = Vec::new();
        for path in mount_points() {
            let key = (path.clone(), mount_device(&path));
            if self.mounts.contains_key(&key) {
                continue;
            }
            let (sender, ended) = mpsc::channel();
            let (replied, reply) = oneshot::channel();
            let application = self.application.clone();
            let is_late = self.is_started;
            let announce = move || application.announce(&path, is_late, replied, &ended);
            if thread::Builder::new().spawn(announce).is_ok() {
                self.mounts.insert(key, sender);
                replies.push(reply);
            }
        }
        replies
    }

    /// Ends all announcements.
    pub fn withdraw(&mut self) {
        self.mounts.clear();
        self.is_started = false;
    }
}

#[derive(Clone)]
struct FencedApplication {
    token: FencingToken,
    processes: Descendants,
}

impl FencedApplication {
    /// Announces the token to the mount at `path`, drops `replied`, and keeps the announcement until `ended`
    /// is closed. `is_late` is whether the application is running already.
    fn announce(&self, path: &Path, is_late: bool, replied: oneshot::Sender<()>, ended: &mpsc::Receiver<()>) {
        let Ok(announcer) = Announcer::new(path, &self.token) else { return };
        if matches!(announcer.status(), Ok(AnnouncementStatus::Visible)) {
            return;
        }
        let late = if is_late { ", and only on connections that are opened from here on" } else { "" };
        print_warning(&format!(
            "the mount {} cannot see the program, so only writes to {} are fenced there{late}. \
             {FENCED_SETUP}",
            printable(&path.to_string_lossy()),
            name_of(&self.token)
        ));
        drop(replied);
        // After an error, the mount has ended, or logs that it gets no answers.
        let _ = self.answer_questions(&announcer, ended);
        let _ = ended.recv();
    }

    /// Tells the mount which new connections belong to the application, for as long as a former holder is
    /// announced on the same mount.
    fn answer_questions(&self, announcer: &Announcer, ended: &mpsc::Receiver<()>) -> io::Result<()> {
        let mut has_warned = false;
        while let AnnouncementStatus::Rivalled(questions) = announcer.status()? {
            if questions.is_empty() {
                if ended.recv_timeout(POLL_PERIOD) == Err(RecvTimeoutError::Disconnected) {
                    break;
                }
                continue;
            }
            let (own, is_complete) = self.open_inodes(announcer.device()?);
            for inode in questions {
                // In doubt, claim the connection. Otherwise the rightful holder could not write.
                let is_in_doubt = !is_complete && !own.contains(&inode);
                if is_in_doubt && !std::mem::replace(&mut has_warned, true) {
                    print_warning(&format!(
                        "new connections of the former holder are not fenced: it shares a mount with the \
                         program, and /proc hides the program's open files. {FENCED_SETUP}"
                    ));
                }
                announcer.answer(inode, is_in_doubt || own.contains(&inode))?;
            }
        }
        Ok(())
    }

    /// Returns the inode numbers of the files that the application has open on `device`, and whether `/proc`
    /// has shown the files of all its processes.
    fn open_inodes(&self, device: u64) -> (HashSet<u64>, bool) {
        let mut inodes = HashSet::new();
        let OpenDescriptors { paths, mut is_complete } = self.processes.open_descriptors();
        for descriptor in paths {
            // `STATX_DONT_SYNC` avoids a request to the file system, which may be paused.
            match statx(CWD, descriptor, AtFlags::STATX_DONT_SYNC, StatxFlags::INO) {
                Ok(found) if makedev(found.stx_dev_major, found.stx_dev_minor) == device => {
                    inodes.insert(found.stx_ino);
                }
                Err(rustix::io::Errno::ACCESS) => is_complete = false,
                _ => {}
            }
        }
        (inodes, is_complete)
    }
}
