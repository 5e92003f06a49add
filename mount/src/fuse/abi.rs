//! Defines the constants and message layouts of the Linux FUSE protocol that the [mount] uses.
//!
//! The definitions follow fuse(4) and `linux/fuse.h`, with more readable names, and are in native byte order.
//! A request from the kernel may be longer than its structure here; the remaining bytes are ignored.
//!
//! [mount]: ../../../docs/internals/glossary.md#mount

use zerocopy::{FromBytes, Immutable, IntoBytes};

/// Protocol version that the mount announces: 7.31, from Linux 5.2. Newer kernels still honour newer flags of
/// an open file, such as [`NO_FLUSH`].
pub const MAJOR: u32 = 7;
pub const MINOR: u32 = 31;

/// Request types, as in `enum fuse_opcode`.
pub mod opcode {
    pub const LOOKUP: u32 = 1;
    pub const FORGET: u32 = 2;
    pub const GETATTR: u32 = 3;
    pub const SETATTR: u32 = 4;
    pub const READLINK: u32 = 5;
    pub const SYMLINK: u32 = 6;
    pub const MKNOD: u32 = 8;
    pub const MKDIR: u32 = 9;
    pub const UNLINK: u32 = 10;
    pub const RMDIR: u32 = 11;
    pub const RENAME: u32 = 12;
    pub const LINK: u32 = 13;
    pub const OPEN: u32 = 14;
    pub const READ: u32 = 15;
    pub const WRITE: u32 = 16;
    pub const STATFS: u32 = 17;
    pub const RELEASE: u32 = 18;
    pub const FLUSH: u32 = 25;
    pub const INIT: u32 = 26;
    pub const OPENDIR: u32 = 27;
    pub const READDIR: u32 = 28;
    pub const RELEASEDIR: u32 = 29;
    pub const GETLK: u32 = 31;
    pub const SETLK: u32 = 32;
    pub const SETLKW: u32 = 33;
    pub const CREATE: u32 = 35;
    pub const INTERRUPT: u32 = 36;
    pub const BATCH_FORGET: u32 = 42;
    pub const RENAME2: u32 = 45;
}

/// Feature flags of [`Init`].
pub const ASYNC_READ: u32 = 1;
pub const POSIX_LOCKS: u32 = 1 << 1;
pub const BIG_WRITES: u32 = 1 << 5;
pub const FLOCK_LOCKS: u32 = 1 << 10;
pub const PARALLEL_DIROPS: u32 = 1 << 18;

/// Flags of [`OpenOut`], which say how the kernel treats an open file.
pub const DIRECT_IO: u32 = 1;
pub const KEEP_CACHE: u32 = 1 << 1;
pub const NO_FLUSH: u32 = 1 << 5;

/// Bits that say which fields of [`SetattrIn`] are valid.
pub const SETS_MODE: u32 = 1;
pub const SETS_USER: u32 = 1 << 1;
pub const SETS_GROUP: u32 = 1 << 2;
pub const SETS_SIZE: u32 = 1 << 3;

/// Flag of [`TransferIn`] that says that its field `owner` is valid.
pub const HAS_LOCK_OWNER: u32 = 1 << 1;
/// Flag of [`LockIn`] that marks a call of `flock` rather than `fcntl`.
pub const IS_FLOCK: u32 = 1;
/// Bit that turns the id of a request into the id of the INTERRUPT message for that request.
pub const INTERRUPT_BIT: u64 = 1;
/// Codes of the notifications [`InvalidateOut`] and [`StoreOut`]. They are sent in the field `error` of
/// [`OutHeader`].
pub const NOTIFY_INVALIDATE: i32 = 2;
pub const NOTIFY_STORE: i32 = 4;

/// Defines `repr(C)` structures without padding that can be converted from and to bytes.
macro_rules! messages {
    ($($(#[$doc:meta])* $name:ident { $($field:ident: $kind:ty),* $(,)? })*) => {$(
        $(#[$doc])*
        #[repr(C)]
        #[derive(Clone, Copy, Default, FromBytes, IntoBytes, Immutable)]
        pub struct $name { $(pub $field: $kind),* }
    )*};
}

messages! {
    /// Header of every request. `thread` is 0 if the caller is in a PID namespace that the mount cannot see.
    InHeader { length: u32, opcode: u32, id: u64, inode: u64, user: u32, group: u32, thread: u32, rest: u32 }
    /// Header of every reply and notification.
    OutHeader { length: u32, error: i32, id: u64 }

    Init { major: u32, minor: u32, readahead_bytes_max: u32, flags: u32 }
    InitOut { init: Init, background_max: u16, congestion: u16, write_bytes_max: u32, rest: [u32; 10] }

    /// Result of `stat`. The three times are those of the last access, modification and status change.
    Attributes {
        inode: u64, size: u64, blocks: u64, times_s: [u64; 3], times_ns: [u32; 3],
        mode: u32, links: u32, user: u32, group: u32, device: u32, block_bytes: u32, flags: u32,
    }
    /// Reply to a lookup. The two TTLs say how long the kernel may cache the name and the attributes.
    EntryOut { inode: u64, generation: u64, ttls_s: [u64; 2], ttls_ns: [u32; 2], attributes: Attributes }
    AttributesOut { ttl_s: u64, ttl_ns: u32, unused: u32, attributes: Attributes }
    SetattrIn {
        valid: u32, unused: u32, handle: u64, size: u64, owner: u64, times_s: [u64; 3], times_ns: [u32; 3],
        mode: u32, gap: u32, user: u32, group: u32, rest: u32,
    }

    /// Arguments of a create. The file name follows.
    CreateIn { flags: i32, rest: [u32; 3] }
    OpenOut { handle: u64, flags: u32, unused: u32 }
    FlushIn { handle: u64, unused: u64, owner: u64 }
    /// Arguments of a read, a directory read or a write. For a write, the data follows.
    TransferIn { handle: u64, offset: u64, length: u32, flags: u32, owner: u64, rest: u64 }
    WriteOut { length: u32, unused: u32 }
    /// Entry of a directory. The name follows, padded to 8 bytes.
    DirectoryEntry { inode: u64, next_offset: u64, name_length: u32, kind: u32 }

    FileLock { first: u64, last: u64, kind: i32, process: u32 }
    LockIn { handle: u64, owner: u64, lock: FileLock, flags: u32, unused: u32 }

    /// Result of `statfs`. `counts` has the total, free and available blocks, and then the total and free
    /// inodes.
    StatfsOut { counts: [u64; 5], block_bytes: u32, name_bytes_max: u32, fragment_bytes: u32, rest: [u32; 7] }
    /// Notification that the cached attributes of a file are outdated. With a negative offset, the cached
    /// content stays valid.
    InvalidateOut { inode: u64, offset: i64, length: i64 }
    /// Notification that writes into the kernel's page cache for a file. The data follows.
    StoreOut { inode: u64, offset: u64, length: u32, unused: u32 }
}
