//! Abstracts the file operations on a node's data directory behind the traits [`Fs`] and [`WritableFile`].
//!
//! Whether the Raft log survives a crash depends on the exact order of writes, syncs and renames. Tests must
//! therefore be able to record these operations, make any one of them fail, and simulate a power failure
//! between any two. The storage code calls the traits instead of `std::fs`, and tests substitute their own
//! implementations.
//!
//! [`Disk`] is the real implementation. It falls back to ordinary system calls where a file system or a
//! sandbox refuses direct I/O, `pwritev2` or hard links. The module also has helpers for common sequences,
//! such as the atomic replacement of a file in `write_file`.

use super::aligned_buffer::BLOCK_SIZE;
use super::error::synced;
use super::file_names::TEMPORARY_PREFIX;
use crate::raft::Index;
use rustix::fs::{Advice, FlockOperation, OFlags, fadvise, fcntl_getfl, fcntl_setfl, flock};
use rustix::io::{Errno, ReadWriteFlags, pwrite, pwritev2};
use std::cell::Cell;
use std::ffi::OsString;
use std::fs;
use std::io::{self, IoSlice, Read};
use std::num::NonZero;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Permissions of new files. The log contains the content of the databases, so only its owner may read it.
const FILE_MODE: u32 = 0o600;
/// Name of the extended attribute that holds the index of an open segment's first entry, as a little-endian
/// u64.
const FIRST_INDEX_ATTRIBUTE: &str = "user.dqlite.first-index";

/// Size of the buffer with which `copy_file` copies, in bytes.
const COPY_PIECE_SIZE: usize = 1 << 20;

/// Tells [`Fs::create`] what to do if the file already exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfFileExists {
    /// Fail with [`io::ErrorKind::AlreadyExists`].
    Refuse,
    /// Truncate the existing file to zero bytes.
    Replace,
}

/// The operations on paths that the store needs from a file system.
pub trait Fs: Send + Sync {
    /// Returns the names in a directory, in any order.
    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>>;
    /// Returns the size of a file in bytes.
    fn size(&self, path: &Path) -> io::Result<u64>;
    /// Reads a whole file.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;
    /// Opens a file for positioned reads. The handle stays readable after the file is removed.
    fn open_read(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>> {
        Ok(Arc::new(self.read(path)?))
    }
    /// Returns the counter of the bytes that were read through this value. The counter stays at 0 if the
    /// implementation does not count.
    fn bytes_read(&self) -> Arc<AtomicU64> {
        Arc::default()
    }
    /// Returns the free space of the file system that holds the directory, in bytes, or `None` if it is
    /// unknown.
    fn free_space(&self, _dir: &Path) -> Option<u64> {
        None
    }
    /// Returns the index that [`WritableFile::note_first_index`] has stored, or `None` if the file has no
    /// such attribute.
    fn first_index(&self, _path: &Path) -> Option<Index> {
        None
    }
    /// Creates a file that only its owner can read.
    fn create(&self, path: &Path, existing: IfFileExists) -> io::Result<Box<dyn WritableFile>>;
    /// Opens an existing file for writing.
    fn open(&self, path: &Path) -> io::Result<Box<dyn WritableFile>>;
    /// Renames a file atomically. An existing file at `to` is replaced.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Makes the immutable file `from` also available as `to`, by a hard link or a copy. `to` must not exist.
    /// The content of `to` is durable on return, but its name is durable only after a sync of its directory.
    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        copy_file(self, from, to)
    }
    /// Creates a directory.
    fn create_dir(&self, path: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Makes the creation, renaming and removal of files in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Returns a variant of this file system that keeps `dir` open, or `None` if the implementation gains
    /// nothing from that.
    ///
    /// A rename cannot be undone, so the [`sync_dir`](Fs::sync_dir) that follows the rename must not fail
    /// merely because the process has run out of file descriptors.
    fn with_open_dir(&self, _dir: &Path) -> io::Result<Option<Arc<dyn Fs>>> {
        Ok(None)
    }
}

/// A file that is open for reading at arbitrary offsets.
pub trait ReadAt: Send + Sync {
    /// Reads bytes at `offset` into `out`, and returns their number. Returns 0 at the end of the file.
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize>;
}

/// A file that is open for writing.
pub trait WritableFile: Send {
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Switches to direct I/O if the file system supports it. From then on, the caller may write only whole,
    /// aligned blocks of 4096 bytes.
    fn set_direct(&self) {}
    /// Writes all of `bytes` at `offset` and makes them durable. The error is a shortage, such as `ENOSPC`,
    /// only if the content of the file is still known. A failed sync is never reported as a shortage.
    fn write_durably(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(bytes, offset)?;
        synced(self.sync_data())
    }
    /// Asks the kernel to drop a range of the file from the page cache. For dirty pages, the kernel only
    /// starts the writeback, and a later call drops them. This is only a hint, and does not wait.
    fn evict(&self, _offset: u64, _size: u64) {}
    /// Returns the size of the file in bytes if nobody else can read the file any more: all its names are
    /// removed, and no handle from [`Fs::open_read`] is open. Returns `None` otherwise.
    fn size_if_unused(&self) -> Option<u64> {
        None
    }
    /// Stores the index of the file's first log entry in an extended attribute. The attribute is only a hint:
    /// some file systems do not support it, a copy of the file may lack it, and a power failure may lose it.
    fn note_first_index(&self, _index: Index) {}
    /// Reserves disk space for the first `size` bytes and extends the file to that size. Fails with
    /// [`io::ErrorKind::Unsupported`] if the file system does not support this.
    fn allocate(&self, size: u64) -> io::Result<()>;
    /// Truncates or extends the file.
    fn set_len(&self, size: u64) -> io::Result<()>;
    /// Makes the content durable, together with the attributes that are needed to read it (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;
    /// Makes the content and all attributes durable (`fsync`).
    fn sync(&self) -> io::Result<()>;
}

/// Creates or replaces the file `name` atomically and durably. After a crash, `name` has either its old
/// content or all of `bytes`, because the new content is synced under a temporary name and only then renamed.
pub(super) fn write_file(fs: &dyn Fs, dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = temporary_path(dir, name);
    let write = || {
        let file = fs.create(&temporary, IfFileExists::Replace)?;
        file.write_at(bytes, 0)?;
        synced(file.sync())?;
        fs.rename(&temporary, &dir.join(name))
    };
    write().inspect_err(|_| {
        // Free the space of the incomplete file. If this removal fails, the next start removes the file.
        let _ = fs.remove(&temporary);
    })?;
    synced(fs.sync_dir(dir))
}

/// Removes a file, and treats a file that does not exist as success.
pub(super) fn remove_if_present(fs: &dyn Fs, path: &Path) -> io::Result<()> {
    fs.remove(path).or_else(|e| if e.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
}

/// Copies `from` to `to`, which must not exist, and makes the content (but not the name) of the copy durable.
fn copy_file(fs: &(impl Fs + ?Sized), from: &Path, to: &Path) -> io::Result<()> {
    if fs.size(to).is_ok() {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    let temporary = to.with_file_name(format!("{TEMPORARY_PREFIX}copy"));
    let source = fs.open_read(from)?;
    let target = fs.create(&temporary, IfFileExists::Replace)?;
    let mut piece = vec![0; COPY_PIECE_SIZE];
    let mut offset = 0;
    while let size @ 1.. = source.read_at(&mut piece, offset)? {
        target.write_at(&piece[..size], offset)?;
        offset += size as u64;
    }
    synced(target.sync())?;
    fs.rename(&temporary, to)
}

/// Replaces the file `name` without needing free space, for use on a full disk. The old file is renamed to a
/// temporary name, overwritten in place and renamed back.
///
/// After a crash, `name` may be missing, but it is never partly written. So the caller must not need the old
/// content any more.
pub(super) fn overwrite_file(fs: &dyn Fs, dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let path = dir.join(name);
    let temporary = temporary_path(dir, name);
    fs.rename(&path, &temporary)?;
    synced(fs.sync_dir(dir))?;
    let file = fs.open(&temporary)?;
    file.write_at(bytes, 0)?;
    synced(file.sync())?;
    fs.rename(&temporary, &path)?;
    synced(fs.sync_dir(dir))
}

/// Returns the path under which the file `name` is written until it is complete. The next start removes all
/// files with such paths.
pub(super) fn temporary_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{TEMPORARY_PREFIX}{name}"))
}

/// The implementation of [`Fs`] that uses the real file system.
#[derive(Debug, Clone, Copy)]
pub struct Disk;

impl Fs for Disk {
    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect()
    }

    fn size(&self, path: &Path) -> io::Result<u64> {
        Ok(fs::metadata(path)?.len())
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut file = open_existing(fs::OpenOptions::new().read(true), path)?;
        let mut content = Vec::with_capacity(usize::try_from(file.metadata()?.len()).unwrap_or_default());
        file.read_to_end(&mut content)?;
        Ok(content)
    }

    fn open_read(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>> {
        let file = open_existing(fs::OpenOptions::new().read(true), path)?;
        // The shared lock tells `size_if_unused` that the file has a reader. If the file system does not
        // support locks, the exclusive lock in `size_if_unused` fails too, and the file counts as used.
        let _ = flock(&file, FlockOperation::NonBlockingLockShared);
        Ok(Arc::new(file))
    }

    fn free_space(&self, dir: &Path) -> Option<u64> {
        let found = rustix::fs::statvfs(dir).ok()?;
        // Some file systems report no sizes, such as ramfs and many FUSE file systems.
        if found.f_blocks == 0 { None } else { found.f_bavail.checked_mul(found.f_frsize) }
    }

    fn first_index(&self, path: &Path) -> Option<Index> {
        let mut noted = [0; size_of::<u64>()];
        let size = rustix::fs::getxattr(path, FIRST_INDEX_ATTRIBUTE, &mut noted).ok()?;
        (size == noted.len()).then_some(Index(u64::from_le_bytes(noted)))
    }

    fn create(&self, path: &Path, existing: IfFileExists) -> io::Result<Box<dyn WritableFile>> {
        let mut options = fs::OpenOptions::new();
        options.write(true).mode(FILE_MODE);
        match existing {
            IfFileExists::Refuse => options.create_new(true),
            IfFileExists::Replace => options.create(true).truncate(true),
        };
        Ok(Box::new(DiskFile::new(open_existing(&mut options, path)?)))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn WritableFile>> {
        Ok(Box::new(DiskFile::new(open_existing(fs::OpenOptions::new().write(true), path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        // Some file systems do not support hard links, so fall back to a copy.
        fs::hard_link(from, to).or_else(|_| copy_file(self, from, to))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        fs::create_dir(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        fs::File::open(dir)?.sync_all()
    }

    fn with_open_dir(&self, dir: &Path) -> io::Result<Option<Arc<dyn Fs>>> {
        let handle = fs::File::open(dir)?;
        Ok(Some(Arc::new(DiskWithOpenDir { dir: dir.to_owned(), handle, bytes_read: Arc::default() })))
    }
}

/// Opens a regular file with `options`, following symbolic links. Fails for every other kind of file.
/// `O_NONBLOCK` keeps the call from waiting for the other end of a named pipe.
pub(super) fn open_existing(options: &mut fs::OpenOptions, path: &Path) -> io::Result<fs::File> {
    crate::host::occupy_standard_descriptors();
    let file = options.custom_flags(OFlags::NONBLOCK.bits() as i32).open(path)?;
    match file.metadata()?.file_type() {
        kind if kind.is_file() => Ok(file),
        kind if kind.is_dir() => Err(Errno::ISDIR.into()),
        _ => Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file")),
    }
}

/// Like [`Disk`], but keeps one directory open, so that syncing that directory needs no new file descriptor.
/// Also counts the bytes that are read, which shows the progress of a start.
struct DiskWithOpenDir {
    dir: PathBuf,
    handle: fs::File,
    bytes_read: Arc<AtomicU64>,
}

/// A file that adds the size of each read to a counter.
struct CountedFile {
    file: Arc<dyn ReadAt>,
    bytes_read: Arc<AtomicU64>,
}

impl ReadAt for CountedFile {
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        let size = self.file.read_at(out, offset)?;
        self.bytes_read.fetch_add(size as u64, Ordering::Relaxed);
        Ok(size)
    }
}

impl Fs for DiskWithOpenDir {
    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        Disk.list(dir)
    }

    fn size(&self, path: &Path) -> io::Result<u64> {
        Disk.size(path)
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let content = Disk.read(path)?;
        self.bytes_read.fetch_add(content.len() as u64, Ordering::Relaxed);
        Ok(content)
    }

    fn open_read(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>> {
        Ok(Arc::new(CountedFile { file: Disk.open_read(path)?, bytes_read: self.bytes_read() }))
    }

    fn bytes_read(&self) -> Arc<AtomicU64> {
        self.bytes_read.clone()
    }

    fn free_space(&self, dir: &Path) -> Option<u64> {
        Disk.free_space(dir)
    }

    fn first_index(&self, path: &Path) -> Option<Index> {
        Disk.first_index(path)
    }

    fn create(&self, path: &Path, existing: IfFileExists) -> io::Result<Box<dyn WritableFile>> {
        Disk.create(path, existing)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn WritableFile>> {
        Disk.open(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        Disk.rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        Disk.link(from, to)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        Disk.create_dir(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        Disk.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if dir == self.dir { self.handle.sync_all() } else { Disk.sync_dir(dir) }
    }
}

impl ReadAt for fs::File {
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        FileExt::read_at(self, out, offset)
    }
}

impl ReadAt for Vec<u8> {
    fn read_at(&self, out: &mut [u8], offset: u64) -> io::Result<usize> {
        let rest = usize::try_from(offset).ok().and_then(|offset| self.get(offset..)).unwrap_or_default();
        let size = rest.len().min(out.len());
        out[..size].copy_from_slice(&rest[..size]);
        Ok(size)
    }
}

struct DiskFile {
    file: fs::File,
    is_direct: Cell<bool>,
    /// Whether a single `pwritev2` call can both write and sync. Cleared after the first refusal, because
    /// emulators and some sandboxes lack that system call.
    has_durable_writes: Cell<bool>,
}

impl DiskFile {
    fn new(file: fs::File) -> DiskFile {
        DiskFile { file, is_direct: Cell::new(false), has_durable_writes: Cell::new(true) }
    }

    fn set_flag(&self, is_direct: bool) -> rustix::io::Result<()> {
        let mut flags = fcntl_getfl(&self.file)?;
        flags.set(OFlags::DIRECT, is_direct);
        fcntl_setfl(&self.file, flags)?;
        self.is_direct.set(is_direct);
        Ok(())
    }

    fn write_direct(&self, bytes: &[u8], offset: u64, flags: ReadWriteFlags) -> rustix::io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            let rest = &bytes[done..];
            let offset = offset + done as u64;
            let written = match flags.is_empty() {
                true => pwrite(&self.file, rest, offset),
                false => pwritev2(&self.file, &[IoSlice::new(rest)], offset, flags),
            };
            match written {
                // Direct I/O must continue at a block boundary, so a partly written block is written again in
                // full.
                Ok(size) if size >= BLOCK_SIZE => done += size - size % BLOCK_SIZE,
                Ok(size) if done + size == bytes.len() => break,
                Ok(_) => return Err(Errno::INVAL),
                Err(Errno::INTR) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Returns whether `error` means that the file system, the kernel or a sandbox does not support this kind of
/// write.
fn is_refusal(error: Errno) -> bool {
    matches!(error, Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS | Errno::PERM)
}

impl WritableFile for DiskFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if self.is_direct.get() {
            match self.write_direct(bytes, offset, ReadWriteFlags::empty()) {
                // The file system may require larger blocks. Use buffered writes for this file from now on.
                Err(error) if is_refusal(error) => self.set_flag(false)?,
                written => return Ok(written?),
            }
        }
        self.file.write_all_at(bytes, offset)
    }

    fn set_direct(&self) {
        // Some file systems do not support direct I/O. The file then keeps using the page cache.
        let _ = self.set_flag(true);
    }

    fn evict(&self, offset: u64, size: u64) {
        let _ = fadvise(&self.file, offset, NonZero::new(size), Advice::DontNeed);
    }

    fn size_if_unused(&self) -> Option<u64> {
        let metadata = self.file.metadata().ok()?;
        let has_no_reader = || flock(&self.file, FlockOperation::NonBlockingLockExclusive).is_ok();
        (metadata.nlink() == 0 && has_no_reader()).then_some(metadata.len())
    }

    fn note_first_index(&self, index: Index) {
        let flags = rustix::fs::XattrFlags::empty();
        let _ = rustix::fs::fsetxattr(&self.file, FIRST_INDEX_ATTRIBUTE, &index.0.to_le_bytes(), flags);
    }

    fn write_durably(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        // A direct write bypasses the page cache, so a lack of space can affect only the bytes of this write.
        // The error can therefore be returned as it is, without `synced`.
        if self.is_direct.get() && self.has_durable_writes.get() {
            match self.write_direct(bytes, offset, ReadWriteFlags::DSYNC) {
                Err(error) if is_refusal(error) => self.has_durable_writes.set(false),
                written => return Ok(written?),
            }
        }
        self.write_at(bytes, offset)?;
        synced(self.sync_data())
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        let allocated = rustix::fs::fallocate(&self.file, rustix::fs::FallocateFlags::empty(), 0, size);
        // These errors mean that the file system, the kernel or a sandbox does not support the call.
        Ok(allocated.map_err(|e| match e {
            Errno::OPNOTSUPP | Errno::NOSYS | Errno::PERM | Errno::ACCESS | Errno::INVAL => Errno::OPNOTSUPP,
            e => e,
        })?)
    }

    fn set_len(&self, size: u64) -> io::Result<()> {
        self.file.set_len(size)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::super::aligned_buffer::AlignedBuffer;
    use super::*;
    use crate::store::testing::crash_fs::CrashFs;
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    #[test]
    fn what_is_no_regular_file_is_refused_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let socket = std::os::unix::net::UnixListener::bind(path("socket")).unwrap();
        fs::create_dir(path("directory")).unwrap();
        let pipe = std::process::Command::new("mkfifo").arg(path("pipe")).status().unwrap();
        assert!(pipe.success());
        std::os::unix::fs::symlink("/dev/zero", path("device")).unwrap();
        for name in ["socket", "directory", "pipe", "device"] {
            assert!(Disk.read(&path(name)).is_err(), "{name}");
            assert!(Disk.open_read(&path(name)).is_err(), "{name}");
            assert!(Disk.open(&path(name)).is_err(), "{name}");
            assert!(Disk.create(&path(name), IfFileExists::Replace).is_err(), "{name}");
        }
        assert_eq!(Disk.read(&path("device")).unwrap_err().to_string(), "not a regular file");
        drop(socket);
        fs::write(path("file"), "content").unwrap();
        std::os::unix::fs::symlink(path("file"), path("link")).unwrap();
        assert_eq!(Disk.read(&path("link")).unwrap(), b"content");
    }

    #[test]
    fn a_file_system_that_does_not_count_its_blocks_is_not_full() {
        // This file system of the kernel has no blocks.
        assert_eq!(rustix::fs::statvfs("/proc").unwrap().f_blocks, 0);
        assert_eq!(Disk.free_space(Path::new("/proc")), None);
        assert!(Disk.free_space(&std::env::temp_dir()).is_some());
    }

    #[test]
    fn blocks_are_written_with_and_without_the_page_cache() {
        let dir = tempfile::tempdir().unwrap();
        for is_direct in [false, true] {
            let path = dir.path().join(is_direct.to_string());
            let file = Disk.create(&path, IfFileExists::Refuse).unwrap();
            if is_direct {
                file.set_direct();
            }
            let mut blocks = AlignedBuffer::default();
            blocks.extend(5000).unwrap().fill(7);
            blocks.pad();
            file.write_durably(blocks.as_slice(), 4096).unwrap();
            file.write_at(&blocks.as_slice()[..4096], 0).unwrap();
            // A block size that is not aligned stands for a file system with larger blocks.
            file.write_durably(b"end", 4096 + 8192).unwrap();
            let expected = [&vec![7; 4096 + 5000][..], &[0; 8192 - 5000], b"end"].concat();
            assert!(Disk.read(&path).unwrap() == expected, "direct: {is_direct}");
        }
    }

    #[test]
    fn whole_blocks_bypass_the_page_cache_where_the_file_system_allows_it() {
        let blocks = AlignedBuffer::zeros(2 * BLOCK_SIZE).unwrap();
        let probe = tempfile::tempfile().unwrap();
        let is_allowed =
            fcntl_setfl(&probe, OFlags::DIRECT).is_ok() && probe.write_all_at(blocks.as_slice(), 0).is_ok();
        for has_durable_writes in [true, false] {
            let file = DiskFile::new(tempfile::tempfile().unwrap());
            file.has_durable_writes.set(has_durable_writes);
            file.set_direct();
            file.write_durably(blocks.as_slice(), 0).unwrap();
            assert_eq!(fcntl_getfl(&file.file).unwrap().contains(OFlags::DIRECT), is_allowed);
            assert_eq!(file.file.metadata().unwrap().len(), 2 * BLOCK_SIZE as u64);
        }
    }

    #[test]
    fn a_write_that_ends_inside_a_block_succeeds_only_if_it_is_complete() {
        const IS_CHILD: &str = "DQLITE_TEST_LIMITS_FILE_SIZE";
        // A limit on the size of files cuts writes short. It binds all threads, so it needs its own process.
        if std::env::var_os(IS_CHILD).is_none() {
            let mut child = std::process::Command::new(std::env::current_exe().unwrap());
            let name = "store::fs::tests::a_write_that_ends_inside_a_block_succeeds_only_if_it_is_complete";
            let output = child.args(["--exact", name]).env(IS_CHILD, "1").output().unwrap();
            assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
            return;
        }
        let file = DiskFile::new(tempfile::tempfile().unwrap());
        let write = |size| file.write_direct(&vec![7; size], 8 * BLOCK_SIZE as u64, ReadWriteFlags::empty());
        let usual = getrlimit(Resource::Fsize);
        setrlimit(Resource::Fsize, Rlimit { current: Some(9 * BLOCK_SIZE as u64 + 100), ..usual }).unwrap();
        let written = [100, BLOCK_SIZE + 100, 2 * BLOCK_SIZE].map(|size| write(size).is_ok());
        setrlimit(Resource::Fsize, usual).unwrap();
        assert_eq!(written, [true, true, false]);
    }

    #[test]
    fn a_reservation_extends_the_file_unless_it_is_refused() {
        let file = DiskFile::new(tempfile::tempfile().unwrap());
        match file.allocate(5000) {
            Ok(()) => assert_eq!(file.file.metadata().unwrap().len(), 5000),
            Err(e) => assert_eq!(e.kind(), io::ErrorKind::Unsupported),
        }
    }

    #[test]
    fn syncs_reach_the_kernel_and_their_failures_the_caller() {
        // The kernel refuses to sync this device and this directory.
        let file = DiskFile::new(fs::File::open("/dev/null").unwrap());
        let dir = Path::new("/proc");
        let held = Disk.with_open_dir(dir).unwrap().unwrap();
        for result in [file.sync(), file.sync_data(), Disk.sync_dir(dir), held.sync_dir(dir)] {
            assert_eq!(result.unwrap_err().kind(), io::ErrorKind::InvalidInput);
        }
    }

    #[test]
    fn a_directory_that_is_held_open_gets_folders_and_tells_its_free_space() {
        let dir = tempfile::tempdir().unwrap();
        let held = Disk.with_open_dir(dir.path()).unwrap().unwrap();
        held.create_dir(&dir.path().join("folder")).unwrap();
        assert!(dir.path().join("folder").is_dir());
        assert!(held.free_space(dir.path()).is_some());
    }

    #[test]
    fn a_file_system_that_cannot_tell_is_not_full_and_has_no_unused_files() {
        let plain = CrashFs::default();
        let path = Path::new("/data/file");
        assert_eq!(plain.free_space(Path::new("/data")), None);
        assert_eq!(plain.create(path, IfFileExists::Refuse).unwrap().size_if_unused(), None);
    }
}
