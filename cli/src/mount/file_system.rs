//! Requests of the kernel. The methods run on the readers of [`Threads`], and only convert arguments and
//! answers. Whatever may wait, also for the lock of a connection, goes through [`FileSystem::run`].
//!
//! `fsync` is left out, so the kernel stops asking: a commit is on the disks when its write returns.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use dqlite::tooling::main_file::PAGE_SIZE;
use fuser::{
    BsdFileFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    InitFlags, KernelConfig, LockOwner, Notifier, OpenFlags, RenameFlags, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyLock, ReplyOpen, ReplyStatfs, ReplyWrite, Request,
    TimeOrNow, WriteFlags,
};
use parking_lot::Mutex;

use super::connection::{Lock, LockKind};
use super::directory::{Change, Directory};
use super::file_name::Part;
use super::inodes::{DIRECTORY_INODE, ROOT_INODE};
use super::log;
use super::mount_point::DIRECTORY_NAME;
use super::opener::Opener;
use super::threads::Threads;

/// Time for which the kernel may keep what it knows about the two directories. It may keep nothing else.
/// A health check finds a dead mount after this time.
const DIRECTORY_TTL: Duration = Duration::from_secs(1);
/// Size that the file system claims to have free, in pages. Programs refuse to start on a full disk.
const FREE_PAGES: u64 = 1 << 28;
const NAME_BYTES_MAX: u32 = 255;

/// State that the requests share.
pub struct Mount {
    pub directory: Directory,
    pub threads: Arc<Threads>,
    /// Way to the kernel's caches. It is set before the first request is read.
    pub kernel: OnceLock<Notifier>,
    /// Whether the command is about to end. No file is opened and no transaction begins any more.
    pub is_stopping: AtomicBool,
    /// Names and inodes of each directory that is open.
    listings: Mutex<HashMap<u64, Vec<(String, u64)>>>,
    last_listing: AtomicU64,
}

/// Receiver of the requests.
pub struct FileSystem(pub Arc<Mount>);

impl Mount {
    pub fn new(directory: Directory) -> Arc<Mount> {
        Arc::new(Mount {
            directory,
            threads: Threads::new(),
            kernel: OnceLock::new(),
            is_stopping: AtomicBool::new(false),
            listings: Mutex::default(),
            last_listing: AtomicU64::new(0),
        })
    }

    /// Fails as a mount that is gone does, if the command is about to end.
    fn check_running(&self) -> Result<(), Errno> {
        if self.is_stopping.load(Ordering::SeqCst) { Err(Errno::ENOTCONN) } else { Ok(()) }
    }

    /// Returns the attributes for the answer to a lookup. The kernel takes their inode for its name of the
    /// file, and asks for the inode that it shows separately.
    fn entry(&self, inode: u64) -> Result<FileAttr, Errno> {
        Ok(FileAttr { ino: INodeNo(inode), ..self.directory.attributes(inode)? })
    }

    /// Takes the names that the reads of an open directory return.
    fn list(&self, inode: u64, handle: u64) -> Result<(), Errno> {
        let mut names = vec![(".".into(), inode), ("..".into(), ROOT_INODE)];
        match inode {
            ROOT_INODE => names.push((DIRECTORY_NAME.into(), DIRECTORY_INODE)),
            _ => names.extend(self.directory.list()?),
        }
        self.listings.lock().insert(handle, names);
        Ok(())
    }
}

impl FileSystem {
    fn run(&self, job: impl FnOnce(&Mount) + Send + 'static) {
        let mount = self.0.clone();
        self.0.threads.run(move || job(&mount));
    }
}

fn ttl(inode: u64) -> Duration {
    if inode <= DIRECTORY_INODE { DIRECTORY_TTL } else { Duration::ZERO }
}

/// Returns how the kernel treats an open file. Only the index is in its cache, because SQLite maps it.
fn open_flags(part: Part) -> FopenFlags {
    match part {
        Part::Index => FopenFlags::FOPEN_KEEP_CACHE,
        Part::Main | Part::Wal => FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_NOFLUSH,
    }
}

fn caller(request: &Request) -> (u32, u32) {
    // Only a mount that maps ids has requests without them.
    (request.uid().unwrap_or_default(), request.gid().unwrap_or_default())
}

fn answer(reply: ReplyEmpty, result: Result<(), Errno>) {
    match result {
        Ok(()) => reply.ok(),
        Err(number) => reply.error(number),
    }
}

fn answer_attributes(reply: ReplyAttr, inode: u64, result: Result<FileAttr, Errno>) {
    match result {
        Ok(attributes) => reply.attr(&ttl(inode), &attributes),
        Err(number) => reply.error(number),
    }
}

fn answer_data(reply: ReplyData, result: Result<impl AsRef<[u8]>, Errno>) {
    match result {
        Ok(bytes) => reply.data(bytes.as_ref()),
        Err(number) => reply.error(number),
    }
}

fn answer_write(reply: ReplyWrite, length: usize, result: Result<(), Errno>) {
    match result {
        Ok(()) => reply.written(length as u32),
        Err(number) => reply.error(number),
    }
}

/// Reports a call for something that the mount does not have, and returns the number for that.
fn refuse(action: &str, name: &OsStr) -> Errno {
    let name = name.to_string_lossy();
    log::say_once(&format!(
        "refused: cannot {action} {name}: the mount has only databases, under their names"
    ));
    Errno::EPERM
}

impl Filesystem for FileSystem {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // With locks that stay in the kernel, the mount would see no transaction.
        let needed = InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_PARALLEL_DIROPS;
        config
            .add_capabilities(needed)
            .map_err(|missing| io::Error::other(format!("the kernel lacks {missing:?}")))
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let thread = request.pid();
        let name = name.to_owned();
        self.run(move |mount| {
            let inode = match parent.0 {
                DIRECTORY_INODE => mount.check_running().and_then(|()| mount.directory.lookup(&name, thread)),
                _ if name == DIRECTORY_NAME => Ok(DIRECTORY_INODE),
                _ => Err(Errno::ENOENT),
            };
            match inode.and_then(|inode| mount.entry(inode)) {
                Ok(entry) => reply.entry(&ttl(entry.ino.0), &entry, Generation(0)),
                Err(number) => reply.error(number),
            }
        });
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        answer_attributes(reply, inode.0, self.0.directory.attributes(inode.0));
    }

    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        mode: Option<u32>,
        user: Option<u32>,
        group: Option<u32>,
        size: Option<u64>,
        _: Option<TimeOrNow>,
        _: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _: bool,
        reply: ReplyAttr,
    ) {
        self.run(move |Mount { directory, .. }| {
            let changed = directory.change(inode.0, &Change { user, group, mode, size });
            answer_attributes(reply, inode.0, changed.and_then(|()| directory.attributes(inode.0)));
        });
    }

    fn readlink(&self, _: &Request, inode: INodeNo, reply: ReplyData) {
        self.run(move |mount| answer_data(reply, mount.directory.read_link(inode.0)));
    }

    fn mknod(
        &self,
        _: &Request,
        _: INodeNo,
        name: &OsStr,
        _: u32,
        _: u32,
        _: u32,
        _: fuser::Owner,
        reply: ReplyEntry,
    ) {
        reply.error(refuse("create", name));
    }

    fn mkdir(
        &self,
        _: &Request,
        _: INodeNo,
        name: &OsStr,
        _: u32,
        _: u32,
        _: fuser::Owner,
        reply: ReplyEntry,
    ) {
        reply.error(refuse("create the directory", name));
    }

    fn rmdir(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply.error(refuse("remove", name));
    }

    fn rename(
        &self,
        _: &Request,
        _: INodeNo,
        name: &OsStr,
        _: INodeNo,
        _: &OsStr,
        _: RenameFlags,
        _: Option<fuser::Owner>,
        reply: ReplyEmpty,
    ) {
        reply.error(refuse("rename", name));
    }

    fn unlink(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = name.to_owned();
        self.run(move |mount| answer(reply, mount.directory.unlink(&name)));
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: u32,
        _: u32,
        flags: i32,
        _: bool,
        _: fuser::Owner,
        reply: ReplyCreate,
    ) {
        if parent.0 != DIRECTORY_INODE {
            return reply.error(refuse("create a file beside the directory db, named", name));
        }
        let name = name.to_owned();
        let opener = Opener { owner: caller(request), thread: request.pid() };
        self.run(move |mount| {
            match mount.directory.create(&name, OpenFlags(flags), opener).and_then(|inode| mount.entry(inode))
            {
                Ok(entry) => {
                    reply.created(
                        &Duration::ZERO,
                        &entry,
                        Generation(0),
                        FileHandle(0),
                        open_flags(Part::Main),
                    );
                }
                Err(number) => reply.error(number),
            }
        });
    }

    fn open(&self, request: &Request, inode: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let opener = Opener { owner: caller(request), thread: request.pid() };
        self.run(move |mount| match mount.directory.open(inode.0, flags, opener) {
            Ok(part) => reply.opened(FileHandle(0), open_flags(part)),
            Err(number) => reply.error(number),
        });
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u32,
        _: OpenFlags,
        process: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let process = process.map(|process| process.0);
        match self.0.directory.open_file(inode.0) {
            Ok((open, Part::Index)) => {
                let bytes = open.index.lock().read(offset, length as usize).to_vec();
                reply.data(&bytes);
            }
            Ok((open, part)) => self.run(move |_| {
                answer_data(reply, open.read(part, process, offset, length as usize));
            }),
            Err(number) => reply.error(number),
        }
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        bytes: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        process: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let length = bytes.len();
        match self.0.directory.open_file(inode.0) {
            Ok((open, Part::Index)) => {
                let fits = open.index.lock().write(offset, bytes);
                answer_write(reply, length, if fits { Ok(()) } else { Err(Errno::EFBIG) });
            }
            Ok((open, Part::Wal)) => {
                let bytes = bytes.to_vec();
                let process = process.map(|process| process.0);
                self.run(move |_| answer_write(reply, length, open.write_wal(process, offset, &bytes)));
            }
            Ok((open, Part::Main)) => self.run(move |_| answer_write(reply, length, open.change_main())),
            Err(number) => reply.error(number),
        }
    }

    fn flush(&self, _: &Request, inode: INodeNo, _: FileHandle, process: LockOwner, reply: ReplyEmpty) {
        let Ok((open, Part::Index)) = self.0.directory.open_file(inode.0) else { return reply.ok() };
        self.run(move |_| {
            open.flush_index(process.0);
            reply.ok();
        });
    }

    fn release(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        // Nobody waits for the answer, but the kernel has only a few such requests under way.
        reply.ok();
        self.run(move |mount| mount.directory.release(inode.0));
    }

    fn getlk(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        _: i32,
        _: u32,
        reply: ReplyLock,
    ) {
        let Ok((open, Part::Index)) = self.0.directory.open_file(inode.0) else {
            return reply.locked(start, end, libc::F_UNLCK, 0);
        };
        self.run(move |_| {
            let kind = if open.seems_locked(owner.0, &(start..=end)) { libc::F_RDLCK } else { libc::F_UNLCK };
            reply.locked(start, end, kind, 0);
        });
    }

    fn setlk(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        kind: i32,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let kind = match kind {
            libc::F_RDLCK => LockKind::Shared,
            libc::F_WRLCK => LockKind::Exclusive,
            _ => LockKind::Unlock,
        };
        let lock = Lock { owner: owner.0, kind, bytes: start..=end };
        self.run(move |mount| {
            let locked = mount.directory.open_file(inode.0).and_then(|(open, part)| {
                if mount.check_running().is_err() && kind != LockKind::Unlock && !open.is_writing() {
                    return Err(Errno::ENOTCONN);
                }
                open.lock(part, &lock, mount.kernel.wait())
            });
            answer(reply, locked);
        });
    }

    fn opendir(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        reply.opened(FileHandle(self.0.last_listing.fetch_add(1, Ordering::Relaxed)), FopenFlags::empty());
    }

    fn readdir(
        &self,
        _: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        self.run(move |mount| {
            // SQLite opens the directory only to sync it, so the cluster is not asked before the first read.
            if offset == 0
                && let Err(number) = mount.list(inode.0, handle.0)
            {
                return reply.error(number);
            }
            let listings = mount.listings.lock();
            let names = listings.get(&handle.0).map(Vec::as_slice).unwrap_or_default();
            for (next_offset, (name, inode)) in (1..).zip(names).skip(offset as usize) {
                let kind = if *inode <= DIRECTORY_INODE { FileType::Directory } else { FileType::Symlink };
                if reply.add(INodeNo(*inode), next_offset, kind, name) {
                    break;
                }
            }
            reply.ok();
        });
    }

    fn releasedir(&self, _: &Request, _: INodeNo, handle: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.0.listings.lock().remove(&handle.0);
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let page = PAGE_SIZE as u32;
        reply.statfs(FREE_PAGES, FREE_PAGES, FREE_PAGES, FREE_PAGES, FREE_PAGES, page, NAME_BYTES_MAX, page);
    }
}
