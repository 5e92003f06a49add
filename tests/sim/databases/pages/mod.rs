//! Page clients beside the SQL clients, and their checks.
//!
//! The code that ships decides on both sides: `PageConnection` and `PageLease` on the servers, and `Cache`,
//! `LeasePolicy` and `CommitRetry` in the clients. The loops around them, which have sockets and threads in
//! the product, are those of `session.rs` and `process.rs`. The VFS of the extension blocks and cannot be
//! polled. In its place, a writer gives all pages of its snapshot to a real SQLite, and a reader looks at
//! some of them.
//!
//! The log is the serial order, so a history is strictly serializable if:
//!
//! * each snapshot was the newest state at some moment while its transaction began,
//! * each page that a transaction gets is that of its snapshot,
//! * each commit directly follows the state that it has read, and is in the log at most once,
//! * an acknowledged commit is in the log, and a refused one never.
//!
//! Besides, no database changes while a client could use a lease on it.

mod faults;
mod process;
mod session;

use super::reference::{NAMES, hash_of_page, new_vfs};
use super::{World, WriteOutcome};
use dqlite::internals::db::{LogCommand, command_mark, decode_command};
use dqlite::internals::pages::PageImage;
use dqlite::internals::pages::core::CacheSnapshot;
use dqlite::internals::raft::{Entry, EntryKind, Index};
use dqlite::internals::wire::pages::Version;
use process::Process;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Page clients of a world.
#[derive(Default)]
pub struct PageClients {
    processes: Vec<Rc<Process>>,
    /// Commits that were sent, by their ids.
    commits: BTreeMap<u64, Sent>,
    /// Number of connections that have not committed since the last fault.
    unserved: usize,
}

/// Commit that a client has sent at least once.
struct Sent {
    database: usize,
    base: Version,
    /// Value that the transaction inserts into `log`.
    value: u64,
    /// Index of its entry, once that is committed.
    index: Option<Index>,
    is_refused: bool,
}

/// Last word that a client has got on its commit.
#[derive(Debug, Clone, Copy)]
enum Told {
    Committed(u64),
    Refused,
}

impl World {
    /// Starts the processes of the page clients.
    pub(super) fn start_page_clients(&mut self) {
        let scratch = (self.settings.page_clients > 0).then(|| new_vfs(1000, None));
        for vfs in scratch.iter().cycle().take(self.settings.page_clients) {
            let process = Rc::new(Process::new(self, vfs.clone()));
            for _ in 0..self.random.between(1, 3) {
                self.pages.unserved += 1;
                self.spawn(process.clone().run_connection());
            }
            self.pages.processes.push(process);
        }
    }

    /// Whether each connection has committed after the last fault.
    pub(super) fn page_clients_are_done(&self) -> bool {
        self.pages.unserved == 0
    }

    /// Whether a client could begin a transaction on this database without asking.
    fn is_leased(&self, database: usize) -> bool {
        self.pages.processes.iter().any(|process| process.database == database && process.has_lease(self.now))
    }

    /// Checks the newest entry of the reference.
    pub(super) fn check_entry_for_pages(&mut self, entry: &Entry) -> Result<(), String> {
        let command = (entry.kind == EntryKind::Command).then(|| decode_command(entry.payload.clone()));
        let changed = match command {
            Some(Ok(LogCommand::Frames(frames))) => frames.database,
            Some(Ok(LogCommand::StagedCommit(commit))) => commit.database,
            _ => return Ok(()),
        };
        let database = NAMES.iter().position(|name| *name == changed).ok_or("an unknown database")?;
        let index = self.reference.last();
        let before = Index(index.0 - 1);
        if self.is_leased(database) && !self.reference.is_unchanged(database, before, index) {
            return Err(format!("entry {index} changes {:?} under a read lease", NAMES[database]));
        }
        let id = command_mark(&entry.payload).map_or(0, |mark| mark.id);
        let Some(sent) = self.pages.commits.get_mut(&id) else { return Ok(()) };
        match sent.index.replace(index) {
            Some(first) => Err(format!("commit {id} is executed twice, at {first} and {index}")),
            None if sent.is_refused => Err(format!("commit {id} was refused, and is executed at {index}")),
            None if !self.reference.is_unchanged(database, Index(sent.base.index), before) => {
                Err(format!("commit {id} has read the old version {}, and is at {index}", sent.base.index))
            }
            None => Ok(()),
        }
    }

    /// Checks a configuration that a leader appends. Harm would need several changes and C servers within one
    /// lease, so the rule itself is checked.
    pub(super) fn check_change_for_pages(&mut self) {
        if (0..NAMES.len()).any(|database| self.is_leased(database)) {
            self.fail("the configuration changes under a read lease".into());
        }
    }

    /// Checks the snapshot of a transaction that began when `since` was the newest committed entry.
    fn check_snapshot(&mut self, database: usize, since: Index, snapshot: &CacheSnapshot) {
        let index = Index(snapshot.version.index);
        let last = self.reference.last();
        if index > last {
            return self.fail(format!("a page client has version {index}, which is not committed"));
        }
        let state = self.reference.at(index, database);
        let was_newest =
            (since.0..=last.0).any(|at| self.reference.at(Index(at), database).hash == state.hash);
        let verdict = match was_newest {
            false => Err(format!("stale: a page client begins after entry {since} with version {index}")),
            true if state.pages.len() != snapshot.size as usize => Err(format!("a wrong size: {snapshot:?}")),
            true => Ok(()),
        };
        self.told[database] = self.told[database].max(state.seen.map_or(0, |seen| seen.rows));
        self.judge(verdict);
    }

    /// Checks the pages that a transaction has got.
    fn check_pages(&mut self, database: usize, version: Version, pages: &[(u32, PageImage)]) {
        let expected = &self.reference.at(Index(version.index), database).pages;
        let is_wrong =
            |(number, page): &&(u32, PageImage)| expected[*number as usize - 1] != hash_of_page(page);
        let wrong = pages.iter().find(is_wrong).map(|(number, _)| number);
        self.judge(wrong.map_or(Ok(()), |number| Err(format!("page {number} is not that of {version:?}"))));
    }

    /// Notes a commit before its first copy is sent.
    fn note_commit(&mut self, id: u64, database: usize, base: Version, value: u64) {
        self.write_outcomes[database].insert(value, WriteOutcome::Unknown);
        self.pages.commits.insert(id, Sent { database, base, value, index: None, is_refused: false });
    }

    /// Checks what a client has been told about its commit.
    fn check_outcome(&mut self, id: u64, told: Told) {
        let sent = self.pages.commits.get_mut(&id).expect("it was sent");
        let database = sent.database;
        let value = sent.value;
        let write_outcome = match (told, sent.index) {
            (Told::Committed(told), Some(index)) if told == index.0 => {
                let rows = self.reference.at(index, database).seen.map_or(0, |seen| seen.rows);
                self.told[database] = self.told[database].max(rows);
                WriteOutcome::Acknowledged
            }
            (Told::Refused, None) => WriteOutcome::Refused,
            (_, index) => {
                return self.fail(format!("commit {id} is at {index:?}, and its client has {told:?}"));
            }
        };
        sent.is_refused = write_outcome == WriteOutcome::Refused;
        self.write_outcomes[database].insert(value, write_outcome);
    }
}
