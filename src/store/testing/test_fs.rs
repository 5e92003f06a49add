//! Real file system for tests that records operations, blocks them, or lets them fail. [`super::crash_fs`]
//! simulates crashes.

use crate::raft::Index;
use crate::store::fs::{Disk, Existing, File, Fs, ReadAt};
use crate::store::{Compression, Spool, Spooled, Spools, Store};
use parking_lot::{Condvar, Mutex};
use rustix::io::Errno;
use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time limit for an event that must happen.
const TIMEOUT: Duration = Duration::from_secs(60);

type Shortage = (Vec<&'static str>, usize, Errno);

#[derive(Default)]
struct State {
    operations: Vec<String>,
    held: Option<&'static str>,
    failing: Option<&'static str>,
    /// Prefix of an operation, and the prefix of operations that fail once it is done.
    failing_after: Option<(&'static str, &'static str)>,
    is_holding: bool,
    /// Shortage: prefixes of the operations that fail, the number of failures left, and the error.
    full: Option<Shortage>,
    /// Prefix of an operation, and the shortage that begins once it is done.
    short_after: Option<(&'static str, Shortage)>,
    space: Option<u64>,
}

/// File system that records its operations. They are named "sync_data open-1" or "rename open-1
/// 0000000000000001-0000000000000009", for example.
#[derive(Clone, Default)]
pub(in crate::store) struct TestFs {
    shared: Arc<(Mutex<State>, Condvar)>,
}

impl TestFs {
    pub(in crate::store) fn new() -> TestFs {
        TestFs::default()
    }

    /// Blocks the next operation with this name and all later ones. One `*` may stand for a part of it.
    pub(in crate::store) fn hold(&self, operation: &'static str) {
        self.shared.0.lock().held = Some(operation);
    }

    /// Waits until the operation is blocked.
    pub(in crate::store) fn wait_until_held(&self) {
        let mut state = self.shared.0.lock();
        while !state.is_holding {
            let waited = self.shared.1.wait_for(&mut state, TIMEOUT);
            assert!(!waited.timed_out(), "{:?} was never tried", state.held);
        }
    }

    pub(in crate::store) fn release(&self) {
        let mut state = self.shared.0.lock();
        state.held = None;
        state.is_holding = false;
        self.shared.1.notify_all();
    }

    /// Lets all operations with this prefix fail.
    pub(in crate::store) fn fail(&self, operation: &'static str) {
        self.shared.0.lock().failing = Some(operation);
    }

    /// Lets all operations with the prefix `operation` fail once one with the prefix `done` is complete.
    pub(in crate::store) fn fail_after(&self, done: &'static str, operation: &'static str) {
        self.shared.0.lock().failing_after = Some((done, operation));
    }

    /// Lets operations with these prefixes fail for lack of space, `times` times. A write stores half of its
    /// bytes.
    pub(in crate::store) fn no_space(&self, operations: &[&'static str], times: usize) {
        self.shared.0.lock().full = Some((operations.to_vec(), times, Errno::NOSPC));
    }

    /// Lets operations with these prefixes fail with this error, such as a lack of file descriptors.
    pub(in crate::store) fn short(&self, error: Errno, operations: &[&'static str]) {
        self.shared.0.lock().full = Some((operations.to_vec(), usize::MAX, error));
    }

    /// Sets the free space that is reported.
    pub(in crate::store) fn set_space(&self, space: u64) {
        self.shared.0.lock().space = Some(space);
    }

    /// Begins a [`TestFs::short`] once an operation with the prefix `done` is complete.
    pub(in crate::store) fn short_after(
        &self,
        done: &'static str,
        error: Errno,
        operations: &[&'static str],
    ) {
        self.shared.0.lock().short_after = Some((done, (operations.to_vec(), usize::MAX, error)));
    }

    /// Ends a shortage.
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

    pub(in crate::store) fn operations(&self) -> Vec<String> {
        self.shared.0.lock().operations.clone()
    }

    /// Returns how often an operation was done.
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

    fn file(&self, name: String, file: Box<dyn File>) -> Box<dyn File> {
        Box::new(TestFile { fs: self.clone(), name, file })
    }
}

fn name(path: &Path) -> String {
    path.file_name().unwrap().to_str().unwrap().into()
}

/// File open for reading. Its reads may fail, and are not recorded.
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
    fn create(&self, path: &Path, existing: Existing) -> io::Result<Box<dyn File>> {
        let file = self.run(format!("create {}", name(path)), || Disk.create(path, existing))?;
        Ok(self.file(name(path), file))
    }
    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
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
    file: Box<dyn File>,
}

impl TestFile {
    fn run(&self, operation: &str, action: impl FnOnce(&dyn File) -> io::Result<()>) -> io::Result<()> {
        self.fs.run(format!("{operation} {}", self.name), || action(&*self.file))
    }
}

impl File for TestFile {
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
    // Tests check the order of operations. Real syncs would only make them slow.
    fn sync_data(&self) -> io::Result<()> {
        self.run("sync_data", |_| Ok(()))
    }
    fn sync(&self) -> io::Result<()> {
        self.run("sync", |_| Ok(()))
    }
}

/// Starts to receive a snapshot, as soon as the previous one is removed.
pub(in crate::store) fn begin(spools: &Spools, size: u64, compression: Compression) -> io::Result<Spool> {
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

/// Receives a snapshot of a leader.
pub(in crate::store) fn receive(
    store: &Store,
    content: &[u8],
    compression: Compression,
) -> io::Result<Spooled> {
    let mut spool = begin(&store.spools(), content.len() as u64, compression)?;
    spool.write(content)?;
    spool.finish()
}
