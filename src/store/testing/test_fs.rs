//! Wraps the real file system so that tests can observe and disturb the file operations of the Raft log's
//! storage.
//!
//! Tests need to check that a sync precedes an acknowledgement, to pause a thread in the middle of its work,
//! and to provoke errors such as a full disk. [`TestFs`] describes each operation with a string, such as
//! `"sync_data open-1"` for a sync of the file `open-1`. It records these strings, and can block the
//! operations that match a pattern or make them fail. Syncs of files are only recorded and not executed, to
//! keep the tests fast. To simulate power failures, use [`super::crash_fs`] instead.

use crate::raft::Index;
use crate::store::fs::{Disk, Fs, IfFileExists, ReadAt, WritableFile};
use crate::store::{Compression, Spooled, Spools, Store, UnfinishedSpool};
use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;
use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a test waits for something that must happen.
const TIMEOUT: Duration = Duration::from_secs(60);

type InjectedShortage = (Vec<&'static str>, usize, Errno);

#[derive(Default)]
struct TestFsState {
    operations: Vec<String>,
    held: Option<&'static str>,
    failing: Option<&'static str>,
    /// Once an operation with the first prefix is done, operations with the second prefix fail.
    failing_after: Option<(&'static str, &'static str)>,
    is_holding: bool,
    /// The current shortage: the prefixes of the operations that fail, the number of failures left, and the
    /// error.
    full: Option<InjectedShortage>,
    /// A prefix, and the shortage that starts once an operation with that prefix is done.
    short_after: Option<(&'static str, InjectedShortage)>,
    space: Option<u64>,
}

/// A file system that records its operations, and can block them or make them fail. An operation is named,
/// for example, "sync_data open-1" or "rename open-1 0000000000000001-0000000000000009".
#[derive(Clone, Default)]
pub(in crate::store) struct TestFs {
    shared: Arc<(Mutex<TestFsState>, Condvar)>,
}

impl TestFs {
    pub(in crate::store) fn new() -> TestFs {
        TestFs::default()
    }

    /// Blocks every operation that matches `operation`, until [`TestFs::release`] is called. The pattern may
    /// contain one `*` as a wildcard.
    pub(in crate::store) fn hold(&self, operation: &'static str) {
        self.shared.0.lock().held = Some(operation);
    }

    /// Waits until a thread is blocked in the operation that [`TestFs::hold`] has named.
    pub(in crate::store) fn wait_until_held(&self) {
        let mut state = self.shared.0.lock();
        while !state.is_holding {
            let waited = self.shared.1.wait_for(&mut state, TIMEOUT);
            assert!(!waited.timed_out(), "{:?} was never tried", state.held);
        }
    }

    /// Lets the operations continue that [`TestFs::hold`] has blocked.
    pub(in crate::store) fn release(&self) {
        let mut state = self.shared.0.lock();
        state.held = None;
        state.is_holding = false;
        self.shared.1.notify_all();
    }

    /// Makes all operations with this prefix fail with `EIO`.
    pub(in crate::store) fn fail(&self, operation: &'static str) {
        self.shared.0.lock().failing = Some(operation);
    }

    /// Makes all operations with the prefix `operation` fail, once an operation with the prefix `done` is
    /// complete.
    pub(in crate::store) fn fail_after(&self, done: &'static str, operation: &'static str) {
        self.shared.0.lock().failing_after = Some((done, operation));
    }

    /// Makes the next `times` operations with these prefixes fail with `ENOSPC`. A write that fails in this
    /// way stores half of its bytes.
    pub(in crate::store) fn no_space(&self, operations: &[&'static str], times: usize) {
        self.shared.0.lock().full = Some((operations.to_vec(), times, Errno::NOSPC));
    }

    /// Makes the operations with these prefixes fail with `error`, such as a lack of file descriptors, until
    /// [`TestFs::free`] is called.
    pub(in crate::store) fn short(&self, error: Errno, operations: &[&'static str]) {
        self.shared.0.lock().full = Some((operations.to_vec(), usize::MAX, error));
    }

    /// Sets the free space that the file system reports, in bytes.
    pub(in crate::store) fn set_space(&self, space: u64) {
        self.shared.0.lock().space = Some(space);
    }

    /// Like [`TestFs::short`], but the shortage starts only once an operation with the prefix `done` is
    /// complete.
    pub(in crate::store) fn short_after(
        &self,
        done: &'static str,
        error: Errno,
        operations: &[&'static str],
    ) {
        self.shared.0.lock().short_after = Some((done, (operations.to_vec(), usize::MAX, error)));
    }

    /// Ends the current shortage.
    pub(in crate::store) fn free(&self) {
        self.shared.0.lock().full = None;
    }

    fn check_for_shortage(&self, operation: &str) -> io::Result<()> {
        let mut state = self.shared.0.lock();
        let full = state
            .full
            .as_mut()
            .filter(|(full, times, _)| *times > 0 && full.iter().any(|full| operation.starts_with(full)));
        let Some((_, times, error)) = full else { return Ok(()) };
        *times -= 1;
        Err((*error).into())
    }

    /// Returns the names of all recorded operations, in order.
    pub(in crate::store) fn operations(&self) -> Vec<String> {
        self.shared.0.lock().operations.clone()
    }

    /// Returns how often an operation with exactly this name was recorded.
    pub(in crate::store) fn count(&self, operation: &str) -> usize {
        self.operations().iter().filter(|done| *done == operation).count()
    }

    fn run<T>(&self, operation: String, action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.check_for_shortage(&operation)?;
        let mut state = self.shared.0.lock();
        let is_named = |name: &str| match name.split_once('*') {
            Some((start, end)) => operation.starts_with(start) && operation.ends_with(end),
            None => operation == name,
        };
        while state.held.is_some_and(is_named) {
            state.is_holding = true;
            self.shared.1.notify_all();
            self.shared.1.wait(&mut state);
        }
        let failing = state.failing.is_some_and(|failing| operation.starts_with(failing));
        if let Some((_, failing)) = state.failing_after.filter(|(done, _)| operation.starts_with(done)) {
            state.failing = Some(failing);
            state.failing_after = None;
        }
        if state.short_after.as_ref().is_some_and(|(done, _)| operation.starts_with(done)) {
            state.full = state.short_after.take().map(|(_, shortage)| shortage);
        }
        state.operations.push(operation);
        if failing {
            return Err(io::Error::from(Errno::IO));
        }
        action()
    }

    fn file(&self, name: String, file: Box<dyn WritableFile>) -> Box<dyn WritableFile> {
        Box::new(TestFile { fs: self.clone(), name, file })
    }
}

fn name(path: &Path) -> String {
    path.file_name().unwrap().to_str().unwrap().into()
}

/// A file that is open for reading. A shortage can make its reads fail, but the reads are not recorded.
struct TestReader {
    fs: TestFs,
    operation: String,
    file: Arc<dyn ReadAt>,
}

impl ReadAt for TestReader {
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        self.fs.check_for_shortage(&self.operation)?;
        self.file.read_at(out, offset)
    }
}

impl Fs for TestFs {
    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        self.check_for_shortage("list")?;
        Disk.list(dir)
    }
    fn size(&self, path: &Path) -> io::Result<u64> {
        Disk.size(path)
    }
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.run(format!("read {}", name(path)), || Disk.read(path))
    }
    fn open_read(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>> {
        self.check_for_shortage("open")?;
        let file = Disk.open_read(path)?;
        Ok(Arc::new(TestReader { fs: self.clone(), operation: format!("read_at {}", name(path)), file }))
    }
    fn free_space(&self, _: &Path) -> Option<u64> {
        self.shared.0.lock().space
    }
    fn first_index(&self, path: &Path) -> Option<Index> {
        Disk.first_index(path)
    }
    fn create(&self, path: &Path, existing: IfFileExists) -> io::Result<Box<dyn WritableFile>> {
        let file = self.run(format!("create {}", name(path)), || Disk.create(path, existing))?;
        Ok(self.file(name(path), file))
    }
    fn open(&self, path: &Path) -> io::Result<Box<dyn WritableFile>> {
        self.check_for_shortage("open")?;
        Ok(self.file(name(path), Disk.open(path)?))
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run(format!("rename {} {}", name(from), name(to)), || Disk.rename(from, to))
    }
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.run(format!("create_dir {}", name(path)), || Disk.create_dir(path))
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.run(format!("remove {}", name(path)), || Disk.remove(path))
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.run("sync_dir".into(), || Disk.sync_dir(dir))
    }
}

struct TestFile {
    fs: TestFs,
    name: String,
    file: Box<dyn WritableFile>,
}

impl TestFile {
    fn run(
        &self,
        operation: &str,
        action: impl FnOnce(&dyn WritableFile) -> io::Result<()>,
    ) -> io::Result<()> {
        self.fs.run(format!("{operation} {}", self.name), || action(&*self.file))
    }
}

impl WritableFile for TestFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if let Err(shortage) = self.fs.check_for_shortage(&format!("write {}", self.name)) {
            self.file.write_at(&bytes[..bytes.len() / 2], offset)?;
            return Err(shortage);
        }
        self.run("write", |file| file.write_at(bytes, offset))
    }
    fn set_direct(&self) {
        self.file.set_direct();
    }
    fn size_if_unused(&self) -> Option<u64> {
        self.file.size_if_unused()
    }
    fn note_first_index(&self, index: Index) {
        self.file.note_first_index(index);
    }
    fn allocate(&self, size: u64) -> io::Result<()> {
        self.run("allocate", |file| file.allocate(size))
    }
    fn set_len(&self, size: u64) -> io::Result<()> {
        self.run("set_len", |file| file.set_len(size))
    }
    // Tests check only the order of the operations, so real syncs would just make them slow.
    fn sync_data(&self) -> io::Result<()> {
        self.run("sync_data", |_| Ok(()))
    }
    fn sync(&self) -> io::Result<()> {
        self.run("sync", |_| Ok(()))
    }
}

/// Starts to receive a snapshot, and first waits until the temporary file of the previous snapshot is
/// removed.
pub(in crate::store) fn begin(
    spools: &Spools,
    size: u64,
    compression: Compression,
) -> io::Result<UnfinishedSpool> {
    let since = Instant::now();
    loop {
        match spools.begin(size, compression) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock && since.elapsed() < TIMEOUT => {
                std::thread::sleep(Duration::from_millis(1));
            }
            begun => return begun,
        }
    }
}

/// Passes `content` to the store as if it were a snapshot from a leader, and returns the finished temporary
/// file.
pub(in crate::store) fn receive(
    store: &Store,
    content: &[u8],
    compression: Compression,
) -> io::Result<Spooled> {
    let mut spool = begin(&store.spools(), content.len() as u64, compression)?;
    spool.write(content)?;
    spool.finish()
}
