//! Simulates a file system in memory, so that tests can check what a restart finds after a power failure.
//!
//! Killing a test process does not reveal a missing sync, because the page cache survives. So [`CrashFs`]
//! keeps the durable state of each file apart from its *pending* changes, which have not been synced. At any
//! moment, a test can take a copy of this state (a [`Model`]), choose which pending changes survive, and load
//! the resulting files.
//!
//! # What survives a power failure
//!
//! The simulation is as hostile as a real disk may be, so that the storage code cannot rely on luck:
//!
//! * **Only a sync makes a change durable.** `sync_data` (`fdatasync`) covers the bytes of a file and any
//!   increase of its size. `sync` (`fsync`) also covers a decrease of the size. `sync_dir` covers the
//!   creation, renaming and removal of the files in a directory.
//! * **Any subset of the pending changes may survive**, regardless of the order in which they were made. Each
//!   512-byte sector of a write is a separate change, and so is each change of a file's size and each
//!   creation, renaming and removal. There is one exception: changes that involve the same file name keep
//!   their order. For example, the renaming of a new file survives only if its creation does.
//! * **The write of a sector may be torn** at any byte. The bytes on one side of the tear have the new
//!   content. The bytes on the other side have the old content or are zeros.
//! * **A tear damages only the part of a sector that the write alters**, from the first to the last byte that
//!   differs from the old content. The Raft log relies on this. It writes whole blocks, so an append may
//!   write the end of the previous entry again, with identical bytes. A tear must not damage that entry.
//! * **Renaming is atomic.** A rename into another directory is durable when either directory is synced.
//! * Bytes that were never written read as 0.
//!
//! For example, a test writes a file and renames it without a sync in between. One of the simulated outcomes
//! has the new name with empty content.
//!
//! # Failing operations and killed processes
//!
//! A test can also make an operation return an error ([`Fault`]), and chooses whether the operation still
//! takes effect fully, partly or not at all.
//!
//! A failed sync has a further danger. Linux may mark the unwritten pages as clean, so that reads still
//! return the new data, but no later sync writes that data to the disk. The simulation can reproduce this:
//! the data is then lost in a power failure, unless the program has written and synced it again.
//!
//! To simulate a killed process, a test starts the storage code again on the same `Model`. As with a real
//! page cache, all pending changes are still visible, and a later power failure can still lose them.

use crate::store::fs::{Fs, IfFileExists, WritableFile};
use crate::store::set_aside::REMOVED_PREFIX;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::Arc;

const SECTOR: usize = 512;

/// A deterministic random number generator (SplitMix64), so that a seed reproduces a test.
pub(in crate::store) struct Random(pub(in crate::store) u64);

impl Random {
    pub(in crate::store) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(in crate::store) fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit
    }

    /// Returns a number from `first` to `last`, inclusive.
    pub(in crate::store) fn between(&mut self, first: u64, last: u64) -> u64 {
        first + self.below(last + 1 - first)
    }

    fn torn(&mut self, len: usize) -> ChangeOutcome {
        let at = self.below(len as u64 + 1) as usize;
        ChangeOutcome::Torn { at, is_head: self.below(2) == 0, zeros: self.below(2) == 0 }
    }
}

/// The contents of all files in a directory, by name.
pub(in crate::store) type Files = BTreeMap<String, Arc<Vec<u8>>>;

/// A pending change to the content or the size of a file.
///
/// Changes are tracked by sector, and a crash never alters bytes that are overwritten with the same value.
/// Every program has to rely on that, because a kernel writes whole blocks even if the program wrote only a
/// part of a block.
#[derive(Debug, Clone)]
enum PendingFileChange {
    /// New bytes that lie within a single sector.
    Bytes {
        offset: usize,
        bytes: Arc<[u8]>,
    },
    Grow(usize),
    Cut(usize),
}

/// A pending change to the names in the directory. The `usize` is the number of the file's inode.
#[derive(Debug, Clone)]
enum NameChange {
    Create(String, usize),
    Rename(String, String, usize),
    Remove(String),
}

impl NameChange {
    fn names(&self) -> Vec<&String> {
        match self {
            NameChange::Create(name, _) | NameChange::Remove(name) => vec![name],
            NameChange::Rename(from, to, _) => vec![from, to],
        }
    }

    fn apply(&self, names: &mut BTreeMap<String, usize>) {
        match self {
            NameChange::Create(name, file) => {
                names.insert(name.clone(), *file);
            }
            NameChange::Rename(from, to, file) => {
                names.remove(from);
                names.insert(to.clone(), *file);
            }
            NameChange::Remove(name) => {
                names.remove(name);
            }
        }
    }

    fn describe(&self) -> String {
        match self {
            NameChange::Create(name, _) => format!("create {name}"),
            NameChange::Rename(from, to, _) => format!("rename {from} {to}"),
            NameChange::Remove(name) => format!("remove {name}"),
        }
    }
}

#[derive(Debug, Clone, Default)]
struct SimulatedInode {
    durable: Arc<Vec<u8>>,
    pending: Vec<PendingFileChange>,
    now: Arc<Vec<u8>>,
    /// Whether a failed sync has left a part of `now` that is neither durable nor pending.
    is_forgotten: bool,
}

impl SimulatedInode {
    /// If a failed sync has made this file forget changes, returns the content that would be durable after
    /// the next sync. Returns `None` otherwise, because that content then equals `now`.
    fn synced(&self) -> Option<Vec<u8>> {
        let synced = |durable: &Arc<Vec<u8>>| {
            let mut content = durable.to_vec();
            for change in &self.pending {
                apply(&mut content, change, ChangeOutcome::Kept);
            }
            content
        };
        self.is_forgotten.then(|| synced(&self.durable))
    }

    fn change(&mut self, change: PendingFileChange) {
        apply(Arc::make_mut(&mut self.now), &change, ChangeOutcome::Kept);
        self.pending.push(change);
    }

    fn write(&mut self, bytes: &[u8], offset: usize) {
        let synced = self.synced();
        let size = synced.as_ref().map_or(self.now.len(), Vec::len);
        if offset + bytes.len() > size {
            self.change(PendingFileChange::Grow(offset + bytes.len()));
        }
        let mut done = 0;
        while done < bytes.len() {
            let start = offset + done;
            let end = bytes.len().min(done + SECTOR - start % SECTOR);
            let piece = &bytes[done..end];
            // Bytes that are overwritten with the same value cannot be torn, so leave them out at both ends
            // of the piece.
            let is_there = |(position, byte): (usize, &u8)| {
                let place = start + position;
                let synced = synced.as_ref().unwrap_or(&self.now);
                self.now.get(place) == Some(byte) && synced.get(place) == Some(byte)
            };
            let is_new = |at: &(usize, &u8)| !is_there(*at);
            let first = piece.iter().enumerate().find(is_new).map(|(position, _)| position);
            let last = piece.iter().enumerate().rfind(is_new).map(|(position, _)| position);
            if let (Some(first), Some(last)) = (first, last) {
                self.change(PendingFileChange::Bytes {
                    offset: start + first,
                    bytes: piece[first..=last].into(),
                });
            }
            done = end;
        }
    }

    fn set_len(&mut self, size: usize) {
        let now = self.now.len();
        let synced = self.synced().map_or(now, |synced| synced.len());
        if size < now.max(synced) {
            self.change(PendingFileChange::Cut(size));
        }
        if size > now.min(synced) {
            self.change(PendingFileChange::Grow(size));
        }
    }

    /// Simulates a failed sync: the pending changes stay readable, but later syncs do not make them durable.
    fn forget(&mut self) {
        self.is_forgotten |= !self.pending.is_empty();
        self.pending.clear();
    }

    fn sync(&mut self, with_cuts: bool) {
        let (cuts, others) = std::mem::take(&mut self.pending)
            .into_iter()
            .partition(|change| !with_cuts && matches!(change, PendingFileChange::Cut(_)));
        self.pending = cuts;
        let others: Vec<PendingFileChange> = others;
        let durable = Arc::make_mut(&mut self.durable);
        for change in &others {
            apply(durable, change, ChangeOutcome::Kept);
        }
    }
}

/// The outcome of one pending change in a power failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum ChangeOutcome {
    Lost,
    Kept,
    /// Only the new bytes before the position `at` survive if `is_head` is set, and otherwise only those from
    /// `at` on. The other bytes become zeros if `zeros` is set, and otherwise keep their old values. A change
    /// without bytes survives as a whole.
    Torn {
        at: usize,
        is_head: bool,
        zeros: bool,
    },
}

fn apply(content: &mut Vec<u8>, change: &PendingFileChange, outcome: ChangeOutcome) {
    match (change, outcome) {
        (_, ChangeOutcome::Lost) => {}
        // In a debug build, this is faster than `resize`.
        (PendingFileChange::Grow(size), _) => {
            content.extend_from_slice(&vec![0; size.saturating_sub(content.len())])
        }
        (PendingFileChange::Cut(size), _) => content.truncate(*size),
        (PendingFileChange::Bytes { offset, bytes }, outcome) => {
            for (position, byte) in bytes.iter().enumerate() {
                let Some(place) = content.get_mut(offset + position) else { break };
                match outcome {
                    ChangeOutcome::Torn { at, is_head, zeros } if (position < at) != is_head => {
                        if zeros {
                            *place = 0;
                        }
                    }
                    _ => *place = *byte,
                }
            }
        }
    }
}

/// Identifies a pending change: by its position in `Model::pending`, or by its inode and its position there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unit {
    Name(usize),
    File(usize, usize),
}

/// The state of the file system at one moment: the durable files, and the changes that are still pending.
#[derive(Debug, Clone, Default)]
pub(in crate::store) struct Model {
    inodes: Vec<SimulatedInode>,
    durable: BTreeMap<String, usize>,
    pending: Vec<NameChange>,
    now: BTreeMap<String, usize>,
}

impl Model {
    /// Creates a directory with `files`, in which everything is durable.
    pub(in crate::store) fn new(files: &Files) -> Model {
        let inode = |content: &Arc<Vec<u8>>| SimulatedInode {
            durable: Arc::clone(content),
            pending: Vec::new(),
            now: Arc::clone(content),
            is_forgotten: false,
        };
        let names: BTreeMap<_, _> = files.keys().cloned().zip(0..).collect();
        let inodes = files.values().map(inode).collect();
        Model { inodes, durable: names.clone(), pending: Vec::new(), now: names }
    }

    /// Returns the pending changes that a crash can affect: all changes to names, and the changes to every
    /// file that could have a name afterwards.
    fn units(&self) -> Vec<Unit> {
        let mut reachable: BTreeSet<usize> = self.durable.values().copied().collect();
        reachable.extend(self.pending.iter().filter_map(|change| match change {
            NameChange::Create(_, file) | NameChange::Rename(_, _, file) => Some(*file),
            NameChange::Remove(_) => None,
        }));
        let names = (0..self.pending.len()).map(Unit::Name);
        let of_file = |file: usize| (0..self.inodes[file].pending.len()).map(move |at| Unit::File(file, at));
        names.chain(reachable.into_iter().flat_map(of_file)).collect()
    }

    /// Returns one element for each of [`Model::units`]: the number of bytes if the change can be torn, and
    /// otherwise `None`.
    fn writes(&self) -> Vec<Option<usize>> {
        let len = |unit| match unit {
            Unit::File(file, at) => match &self.inodes[file].pending[at] {
                PendingFileChange::Bytes { bytes, .. } => Some(bytes.len()),
                PendingFileChange::Grow(_) | PendingFileChange::Cut(_) => None,
            },
            Unit::Name(_) => None,
        };
        self.units().into_iter().map(len).collect()
    }

    /// Returns the crashes that a test should try, each as the outcomes of all pending changes.
    ///
    /// The list has the crashes in which nothing survives and in which everything survives. For each change,
    /// it has a crash in which only that change survives, one in which only that change is lost, and one in
    /// which that change is torn. A few random subsets follow. If `is_brief` is set, the crashes for single
    /// changes are left out.
    pub(in crate::store) fn crashes(&self, random: &mut Random, is_brief: bool) -> Vec<Vec<ChangeOutcome>> {
        let writes = self.writes();
        let count = writes.len();
        let lost = vec![ChangeOutcome::Lost; count];
        let kept = vec![ChangeOutcome::Kept; count];
        let mut all = vec![lost.clone(), kept.clone()];
        for at in if is_brief { 0..0 } else { 0..count } {
            let mut one = |all_others: &[ChangeOutcome], outcome| {
                let mut outcomes = all_others.to_vec();
                outcomes[at] = outcome;
                all.push(outcomes);
            };
            one(&lost, ChangeOutcome::Kept);
            one(&kept, ChangeOutcome::Lost);
            if let Some(len) = writes[at] {
                one(&kept, random.torn(len));
            }
        }
        let parts = if count < 2 { 0 } else { 6 };
        all.extend((0..if is_brief { parts / 3 } else { parts }).map(|_| self.any_crash(random)));
        all
    }

    /// Returns a crash in which each pending change gets a random outcome.
    pub(in crate::store) fn any_crash(&self, random: &mut Random) -> Vec<ChangeOutcome> {
        let outcome = |write: Option<usize>| match random.below(5) {
            0 | 1 => ChangeOutcome::Lost,
            2 | 3 => ChangeOutcome::Kept,
            _ => random.torn(write.unwrap_or(0)),
        };
        self.writes().into_iter().map(outcome).collect()
    }

    /// Returns the files that a restart finds after a crash in which the pending changes have these
    /// `outcomes`.
    pub(in crate::store) fn after_crash(&self, outcomes: &[ChangeOutcome]) -> Files {
        let mut names = self.durable.clone();
        let mut contents: BTreeMap<usize, Vec<u8>> = BTreeMap::new();
        let mut lost: BTreeSet<&String> = BTreeSet::new();
        for (unit, outcome) in self.units().into_iter().zip(outcomes) {
            match unit {
                Unit::Name(at) => {
                    let change = &self.pending[at];
                    if *outcome == ChangeOutcome::Lost
                        || change.names().iter().any(|name| lost.contains(name))
                    {
                        lost.extend(change.names());
                    } else {
                        change.apply(&mut names);
                    }
                }
                Unit::File(file, at) => {
                    let inode = &self.inodes[file];
                    let content = contents.entry(file).or_insert_with(|| inode.durable.to_vec());
                    apply(content, &inode.pending[at], *outcome);
                }
            }
        }
        let contents: BTreeMap<_, _> =
            contents.into_iter().map(|(file, content)| (file, Arc::new(content))).collect();
        let content = |file: usize| contents.get(&file).unwrap_or(&self.inodes[file].durable);
        let is_there = |name: &str| folder(name).is_empty() || names.contains_key(folder(name));
        let names = names.iter().filter(|(name, _)| is_there(name));
        names.map(|(name, file)| (name.clone(), Arc::clone(content(*file)))).collect()
    }

    /// Returns the files that a restart finds after a crash in which no pending change survives.
    pub(in crate::store) fn at_worst(&self) -> Files {
        self.after_crash(&vec![ChangeOutcome::Lost; self.units().len()])
    }

    /// Lists the pending changes with their `outcomes`, for the message of a failed test.
    pub(in crate::store) fn describe(&self, outcomes: &[ChangeOutcome]) -> String {
        let name_of = |file| self.now.iter().find(|(_, now)| **now == file).map_or("?", |(name, _)| name);
        let what = |unit| match unit {
            Unit::Name(at) => self.pending[at].describe(),
            Unit::File(file, at) => match &self.inodes[file].pending[at] {
                PendingFileChange::Bytes { offset, bytes } => {
                    format!("{} bytes at {offset} of {}", bytes.len(), name_of(file))
                }
                PendingFileChange::Grow(size) => format!("grow {} to {size}", name_of(file)),
                PendingFileChange::Cut(size) => format!("cut {} to {size}", name_of(file)),
            },
        };
        let line = |(unit, outcome): (Unit, &ChangeOutcome)| format!("  {}: {outcome:?}\n", what(unit));
        self.units().into_iter().zip(outcomes).map(line).collect()
    }

    fn inode(&mut self, name: &str) -> io::Result<usize> {
        self.now.get(name).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn change(&mut self, change: NameChange) {
        change.apply(&mut self.now);
        self.pending.push(change);
    }

    fn create(&mut self, name: &str, existing: IfFileExists) -> io::Result<usize> {
        match (self.now.get(name), existing) {
            (Some(_), IfFileExists::Refuse) => Err(io::ErrorKind::AlreadyExists.into()),
            (Some(file), IfFileExists::Replace) => {
                self.inodes[*file].set_len(0);
                Ok(*file)
            }
            (None, _) => {
                let file = self.inodes.len();
                self.inodes.push(SimulatedInode::default());
                self.change(NameChange::Create(name.into(), file));
                Ok(file)
            }
        }
    }
}

/// Reads all files of a real directory.
pub(in crate::store) fn files(dir: &Path) -> Files {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.map(|path| (name(&path), Arc::new(std::fs::read(&path).unwrap()))).collect()
}

/// The effect that an operation has although it reports an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum Effect {
    /// The operation has no effect. After a failed sync, the changes stay pending.
    None,
    /// A write stores the first half of its bytes. After a failed sync, the changes can be read until the
    /// power fails, but become durable only if they are written again.
    Half,
    /// The operation has its full effect.
    All,
}

/// Makes the operation number `at` (counted from 0) fail with `errno`, and also all later operations if
/// `lasts` is set. Reads are counted and fail too, unless `errno` is `EROFS`.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct Fault {
    pub(in crate::store) at: usize,
    pub(in crate::store) lasts: bool,
    pub(in crate::store) errno: rustix::io::Errno,
    pub(in crate::store) effect: Effect,
}

type Hook = Box<dyn FnMut(&str, &Model) + Send>;

#[derive(Default)]
struct CrashFsState {
    model: Model,
    hook: Option<Hook>,
    /// Syncs whose description starts with this prefix report success but have no effect.
    lie: Option<&'static str>,
    fault: Option<Fault>,
    /// The number of operations so far.
    count: usize,
    /// Descriptions of the operations that have failed.
    failed: Vec<String>,
}

impl CrashFsState {
    /// Counts an operation, and returns the fault if the operation must fail.
    fn fault(&mut self, operation: &str, reads: bool) -> Option<Fault> {
        let number = self.count;
        self.count += 1;
        let is_hit = |fault: &Fault| {
            let is_read_only = fault.errno == rustix::io::Errno::ROFS;
            (number == fault.at || fault.lasts && number > fault.at) && !(reads && is_read_only)
        };
        let fault = self.fault.filter(is_hit)?;
        self.failed.push(operation.into());
        Some(fault)
    }
}

/// An implementation of [`Fs`] on top of a [`Model`]. It has a single data directory, whatever path is given,
/// plus the subdirectories `removed-N` that repairs create.
#[derive(Clone, Default)]
pub(in crate::store) struct CrashFs(Arc<Mutex<CrashFsState>>);

impl CrashFs {
    /// Creates a file system that continues from `model`, including its pending changes.
    pub(in crate::store) fn new(model: Model) -> CrashFs {
        CrashFs(Arc::new(Mutex::new(CrashFsState { model, ..CrashFsState::default() })))
    }

    /// Sets a hook that is called before each change and each sync, with a description of the operation and
    /// the current state.
    pub(in crate::store) fn before_each(&self, hook: impl FnMut(&str, &Model) + Send + 'static) {
        self.0.lock().hook = Some(Box::new(hook));
    }

    /// Makes the syncs whose description starts with the prefix `sync` report success without any effect.
    /// Examples of prefixes are "sync_data open" and "sync_dir after rename tmp-snapshot".
    pub(in crate::store) fn lie_about(&self, sync: Option<&'static str>) {
        self.0.lock().lie = sync;
    }

    /// Sets or clears the fault that makes operations fail.
    pub(in crate::store) fn fail(&self, fault: Option<Fault>) {
        self.0.lock().fault = fault;
    }

    /// Makes every operation fail with `EIO`. A sync that fails in this way forgets its changes, as in
    /// [`Effect::Half`].
    pub(in crate::store) fn fail_and_forget(&self) {
        let errno = rustix::io::Errno::IO;
        self.fail(Some(Fault { at: 0, lasts: true, errno, effect: Effect::Half }));
    }

    /// Returns whether a fault is set.
    pub(in crate::store) fn may_fail(&self) -> bool {
        self.0.lock().fault.is_some()
    }

    /// Returns descriptions of the operations that have failed.
    pub(in crate::store) fn failed(&self) -> Vec<String> {
        self.0.lock().failed.clone()
    }

    /// Returns a copy of the current state.
    pub(in crate::store) fn model(&self) -> Model {
        self.0.lock().model.clone()
    }

    /// Executes `action`, unless a fault makes the operation fail. `half` is executed instead for
    /// [`Effect::Half`].
    fn run<T>(
        &self,
        operation: &str,
        action: impl FnOnce(&mut Model) -> io::Result<T>,
        half: impl FnOnce(&mut Model),
    ) -> io::Result<T> {
        let state = &mut *self.0.lock();
        if let Some(hook) = &mut state.hook {
            hook(operation, &state.model);
        }
        let Some(Fault { errno, effect, .. }) = state.fault(operation, false) else {
            return action(&mut state.model);
        };
        match effect {
            Effect::None => {}
            Effect::Half => half(&mut state.model),
            Effect::All => {
                action(&mut state.model)?;
            }
        }
        Err(errno.into())
    }

    fn look<T>(&self, operation: &str, action: impl FnOnce(&mut Model) -> io::Result<T>) -> io::Result<T> {
        let state = &mut *self.0.lock();
        match state.fault(operation, true) {
            Some(fault) => Err(fault.errno.into()),
            None => action(&mut state.model),
        }
    }

    fn sync(
        &self,
        operation: &str,
        action: impl FnOnce(&mut Model),
        half: impl FnOnce(&mut Model),
    ) -> io::Result<()> {
        let lie = self.0.lock().lie;
        let action = |model: &mut Model| {
            if !lie.is_some_and(|lie| operation.starts_with(lie)) {
                action(model);
            }
            Ok(())
        };
        self.run(operation, action, half)
    }

    fn open_file(&self, name: String, number: usize) -> Box<dyn WritableFile> {
        Box::new(CrashFile { fs: self.clone(), name, number })
    }
}

/// Returns the name of the subdirectory `removed-N` that `dir` refers to, or an empty string for the data
/// directory itself.
fn sub_folder(dir: &Path) -> &str {
    let last = dir.file_name().and_then(|name| name.to_str()).unwrap_or("");
    if last.starts_with(REMOVED_PREFIX) { last } else { "" }
}

fn name(path: &Path) -> String {
    let last = path.file_name().unwrap().to_str().unwrap();
    match path.parent().map_or("", sub_folder) {
        "" => last.into(),
        folder => format!("{folder}/{last}"),
    }
}

fn folder(name: &str) -> &str {
    name.split_once('/').map_or("", |(folder, _)| folder)
}

impl Fs for CrashFs {
    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        let inside = |name: &&String| folder(name) == sub_folder(dir);
        self.look("list", |model| Ok(model.now.keys().filter(inside).map(OsString::from).collect()))
    }

    fn size(&self, path: &Path) -> io::Result<u64> {
        let name = name(path);
        self.look(&format!("size {name}"), |model| {
            model.inode(&name).map(|file| model.inodes[file].now.len() as u64)
        })
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let name = name(path);
        self.look(&format!("read {name}"), |model| {
            model.inode(&name).map(|file| model.inodes[file].now.to_vec())
        })
    }

    fn create(&self, path: &Path, existing: IfFileExists) -> io::Result<Box<dyn WritableFile>> {
        let name = name(path);
        let file = self.run(&format!("create {name}"), |model| model.create(&name, existing), |_| {})?;
        Ok(self.open_file(name, file))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn WritableFile>> {
        let name = name(path);
        let file = self.look(&format!("open {name}"), |model| model.inode(&name))?;
        Ok(self.open_file(name, file))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let name = name(path);
        let action = |model: &mut Model| model.create(&name, IfFileExists::Refuse).map(|_| ());
        self.run(&format!("create_dir {name}"), action, |_| {})
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let from = name(from);
        let to = name(to);
        let action = |model: &mut Model| {
            let file = model.inode(&from)?;
            model.change(NameChange::Rename(from.clone(), to.clone(), file));
            Ok(())
        };
        self.run(&format!("rename {from} {to}"), action, |_| {})
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let name = name(path);
        let action = |model: &mut Model| {
            model.inode(&name)?;
            model.change(NameChange::Remove(name.clone()));
            Ok(())
        };
        self.run(&format!("remove {name}"), action, |_| {})
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let last = self.0.lock().model.pending.last().map_or("nothing".into(), NameChange::describe);
        let action = |model: &mut Model| {
            let inside =
                |change: &NameChange| change.names().iter().any(|name| folder(name) == sub_folder(dir));
            let (synced, pending) = std::mem::take(&mut model.pending).into_iter().partition(inside);
            model.pending = pending;
            let synced: Vec<NameChange> = synced;
            for change in &synced {
                change.apply(&mut model.durable);
            }
        };
        self.sync(&format!("sync_dir after {last}"), action, |_| {})
    }
}

struct CrashFile {
    fs: CrashFs,
    name: String,
    number: usize,
}

impl CrashFile {
    fn run(
        &self,
        operation: &str,
        action: impl FnOnce(&mut SimulatedInode),
        half: impl FnOnce(&mut SimulatedInode),
    ) -> io::Result<()> {
        let operation = format!("{operation} {}", self.name);
        let action = |model: &mut Model| {
            action(&mut model.inodes[self.number]);
            Ok(())
        };
        self.fs.run(&operation, action, |model| half(&mut model.inodes[self.number]))
    }

    fn sync_with(&self, operation: &str, with_cuts: bool) -> io::Result<()> {
        let operation = format!("{operation} {}", self.name);
        let action = |model: &mut Model| model.inodes[self.number].sync(with_cuts);
        self.fs.sync(&operation, action, |model| model.inodes[self.number].forget())
    }
}

impl WritableFile for CrashFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let write = |inode: &mut SimulatedInode, bytes: &[u8]| inode.write(bytes, offset as usize);
        self.run("write", |inode| write(inode, bytes), |inode| write(inode, &bytes[..bytes.len() / 2]))
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        self.run("allocate", |inode| inode.set_len(inode.now.len().max(size as usize)), |_| {})
    }

    fn set_len(&self, size: u64) -> io::Result<()> {
        self.run("set_len", |inode| inode.set_len(size as usize), |_| {})
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync_with("sync_data", false)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_with("sync", true)
    }
}

#[cfg(test)]
#[path = "crash_test.rs"]
mod tests;
