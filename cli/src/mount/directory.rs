//! Directory of the databases: what its names lead to, and what programs may do with them.
//!
//! The kernel locks the directory during a lookup, a create and an unlink. So the cluster is asked when a
//! link is read, and the offer keeps the answer for the calls that follow.

use std::ffi::OsStr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use dqlite::tooling::main_file::{DATABASE_NAME_MAX, PAGE_SIZE, Program};
use fuser::{Errno, FileAttr, OpenAccMode, OpenFlags};
use parking_lot::Mutex;

use super::attributes::Rights;
use super::connection::Connection;
use super::databases::{Database, Databases, Status};
use super::file_name::{self, FileName, Part};
use super::inodes::{DIRECTORY_INODE, Inodes, Node, Offer, ROOT_INODE, Turn, common_inode};
use super::log;
use super::open_database::{Identity, OpenDatabase, refuse_overwriting, unreadable};
use super::opener::Opener;

/// Age at which the status of an offer is asked for again. Programs keep the paths that they have resolved.
const STATUS_AGE_MAX: Duration = Duration::from_millis(100);

/// Longest wait of a lookup for its turn at a private name, and the time between its attempts.
const TURN_MAX_WAIT: Duration = Duration::from_secs(1);
const TURN_POLL_PERIOD: Duration = Duration::from_millis(1);

/// Change of attributes that a program asks for. Times are accepted and have no effect.
pub struct Change {
    pub user: Option<u32>,
    pub group: Option<u32>,
    pub mode: Option<u32>,
    pub size: Option<u64>,
}

/// Status of an offer, and the time at which the cluster was asked.
type Observed = (Status, Instant);

/// Names of the mount.
pub struct Directory {
    pub databases: Databases,
    rights: Rights,
    mounted_at: SystemTime,
    inodes: Mutex<Inodes<Observed, Arc<OpenDatabase>>>,
}

impl Directory {
    pub fn new(databases: Databases, rights: Rights) -> Directory {
        let mounted_at = SystemTime::now();
        let token_base = mounted_at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros();
        let inodes = Mutex::new(Inodes::new(token_base as u64));
        Directory { databases, rights, mounted_at, inodes }
    }

    /// Returns the connection to which an inode belongs, and which of its files it is.
    pub fn open_file(&self, inode: u64) -> Result<(Arc<OpenDatabase>, Part), Errno> {
        let Node::File(serial, part) = Node::of(inode) else { return Err(Errno::EBADF) };
        Ok((self.inodes.lock().connection(serial).ok_or(Errno::EBADF)?.clone(), part))
    }

    /// Returns all connections.
    pub fn connections(&self) -> Vec<Arc<OpenDatabase>> {
        self.inodes.lock().connections().cloned().collect()
    }

    /// Returns the attributes of an inode. Never waits.
    pub fn attributes(&self, inode: u64) -> Result<FileAttr, Errno> {
        if inode == ROOT_INODE || inode == DIRECTORY_INODE {
            return Ok(self.rights.directory(inode, self.mounted_at));
        }
        let Node::File(serial, part) = Node::of(inode) else {
            return Ok(self.rights.link(inode, self.mounted_at));
        };
        let mut inodes = self.inodes.lock();
        if let Some(Offer { shown_inode, status: (status, _), .. }) = inodes.offer(serial) {
            return Ok(self.rights.file(
                *shown_inode,
                u64::from(status.pages) * PAGE_SIZE as u64,
                status.modified,
            ));
        }
        let open = inodes.connection(serial).ok_or(Errno::ESTALE)?;
        let Identity { shown_inode, modified, companion_rights, .. } = open.identity;
        Ok(match part {
            Part::Main => self.rights.file(shown_inode, open.main_bytes(), modified),
            // Only recovery goes by this size, and must find nothing.
            Part::Wal => companion_rights.file(inode, 0, modified),
            Part::Index => companion_rights.file(inode, open.index.lock().size(), modified),
        })
    }

    /// Returns the inode of a name, for a thread of a program.
    pub fn lookup(&self, name: &OsStr, thread: u32) -> Result<u64, Errno> {
        let name = parse(name)?;
        let node = self.lookup_in_turn(&name, thread).ok_or(Errno::ENOENT)?;
        let exists = match node {
            Node::File(serial, Part::Main) => self.offer_exists(serial, &name.database)?,
            Node::File(_, Part::Wal) => {
                self.open_file(node.inode()).is_ok_and(|(open, _)| !open.has_left_wal())
            }
            _ => true,
        };
        if exists { Ok(node.inode()) } else { Err(Errno::ENOENT) }
    }

    /// Returns the file with a name. Waits while another thread seems about to open it.
    fn lookup_in_turn(&self, name: &FileName, thread: u32) -> Option<Node> {
        let start = Instant::now();
        loop {
            let mut inodes = self.inodes.lock();
            let node = inodes.lookup(name)?;
            let Node::File(serial, Part::Main) = node else { return Some(node) };
            let offer = inodes.offer(serial)?;
            // The kernel locks the directory while it looks for a missing name, so nobody could open it.
            let can_wait = offer.status.0.exists && start.elapsed() < TURN_MAX_WAIT;
            if offer.turn.take(thread, Instant::now()) || !can_wait {
                return Some(node);
            }
            drop(inodes);
            std::thread::sleep(TURN_POLL_PERIOD);
        }
    }

    fn offer_exists(&self, serial: u64, database: &str) -> Result<bool, Errno> {
        let (status, asked_at) = self.inodes.lock().offer(serial).ok_or(Errno::ESTALE)?.status;
        if asked_at.elapsed() < STATUS_AGE_MAX {
            return Ok(status.exists);
        }
        let (_, status) = self.ask(database)?;
        let mut inodes = self.inodes.lock();
        let offer = inodes.offer(serial).ok_or(Errno::ESTALE)?;
        offer.status = (status, Instant::now());
        Ok(status.exists)
    }

    fn ask(&self, name: &str) -> Result<(Arc<Database>, Status), Errno> {
        let database = self.databases.get(name).map_err(|error| unreadable(name, &error))?;
        let status = self.databases.status(&database).map_err(|error| unreadable(name, &error))?;
        Ok((database, status))
    }

    /// Returns the target of a link: a new private name.
    pub fn read_link(&self, inode: u64) -> Result<String, Errno> {
        let Node::Link(serial) = Node::of(inode) else { return Err(Errno::EINVAL) };
        let inodes = self.inodes.lock();
        let database = inodes.database_of_link(serial).ok_or(Errno::ESTALE)?;
        // SQLite takes its file for moved unless its name leads to its inode.
        let own_inode = inodes.connection(serial).map(|open| open.identity.shown_inode);
        drop(inodes);
        let (_, mut status) = self.ask(&database)?;
        status.exists |= own_inode.is_some();
        let shown_inode = own_inode.unwrap_or_else(|| common_inode(&database));
        let offer = Offer { database, shown_inode, status: (status, Instant::now()), turn: Turn::default() };
        Ok(self.inodes.lock().add_offer(offer))
    }

    /// Creates a database and opens it. Returns the inode.
    pub fn create(&self, name: &OsStr, flags: OpenFlags, opener: Opener) -> Result<u64, Errno> {
        let node = parse(name).ok().and_then(|name| self.inodes.lock().lookup(&name));
        let name = name.to_string_lossy();
        let Some(node @ Node::File(serial, Part::Main)) = node else {
            let problem = "the directory has only databases, and SQLite must follow their symbolic links";
            log::say_once(&format!("refused: cannot create {name}: {problem}"));
            return Err(Errno::EPERM);
        };
        if !self.databases.may_create {
            log::say_once("refused: with mode=ro, mode=rw or max_age the mount creates no database");
            return Err(Errno::EROFS);
        }
        self.open_main(serial, flags, opener)?.database.create();
        Ok(node.inode())
    }

    /// Opens a file, and returns which one it is.
    pub fn open(&self, inode: u64, flags: OpenFlags, opener: Opener) -> Result<Part, Errno> {
        let Node::File(serial, part) = Node::of(inode) else { return Err(Errno::ELOOP) };
        if part == Part::Main {
            return self.open_main(serial, flags, opener).map(|_| part);
        }
        let open = self.inodes.lock().open_companion(serial).ok_or(Errno::ENOENT)?.clone();
        if part == Part::Index {
            open.open_index();
        }
        Ok(part)
    }

    fn open_main(&self, serial: u64, flags: OpenFlags, opener: Opener) -> Result<Arc<OpenDatabase>, Errno> {
        let may_write = flags.acc_mode() != OpenAccMode::O_RDONLY;
        if may_write && !self.databases.may_write {
            return Err(Errno::EROFS);
        }
        // With this error the kernel looks the name up again, and finds a link.
        let offer = self.inodes.lock().offer(serial).cloned().ok_or(Errno::ESTALE)?;
        let (status, _) = offer.status;
        let failed = |error| unreadable(&offer.database, &error);
        let database = self.databases.get(&offer.database).map_err(failed)?;
        let mut session = database.session().map_err(failed)?;
        if may_write {
            session.program = Some(opener.program().unwrap_or_else(Program::current));
        }
        let mut connection = Connection::new(Box::new(session), status.pages, may_write);
        if !may_write {
            connection.take_snapshot().map_err(failed)?;
        }
        // SQLite has resolved the links itself, and needs an inode of its own. `cp` needs the old one.
        let may_be_sqlite = may_write || flags.0 & libc::O_NOFOLLOW != 0;
        let shown_inode =
            if may_be_sqlite { Node::File(serial, Part::Main).inode() } else { offer.shown_inode };
        // A user who may only read the database must still write its index.
        let (user, group) = opener.owner;
        let companion_rights = if may_write { self.rights } else { Rights { user, group, mode: 0o600 } };
        let identity = Identity { serial, shown_inode, modified: status.modified, companion_rights };
        let open = Arc::new(OpenDatabase::new(database, identity, connection));
        if !self.inodes.lock().take_offer(serial, open.clone()) {
            return Err(Errno::ESTALE);
        }
        Ok(open)
    }

    /// Notes that an open file has lost its last descriptor.
    pub fn release(&self, inode: u64) {
        // This reference closes the session after the table is unlocked.
        let Ok((open, part)) = self.open_file(inode) else { return };
        if part == Part::Index {
            open.release_index();
        }
        self.inodes.lock().close(open.identity.serial);
    }

    /// Removes a name. Only a database that nothing was committed to can go.
    pub fn unlink(&self, name: &OsStr) -> Result<(), Errno> {
        let name = parse(name)?;
        // The WAL and the index last as long as their connection, which may open them again.
        if name.part != Part::Main {
            return Ok(());
        }
        let (database, status) = self.ask(&name.database)?;
        if !status.exists {
            return Err(Errno::ENOENT);
        }
        if status.pages > 0 {
            let problem = "it cannot be removed here: drop its tables. To delete it for all its users, run \
                `dqlite database drop`";
            log::refused(&name.database, problem);
            return Err(Errno::EPERM);
        }
        database.discard();
        Ok(())
    }

    /// Checks a change of attributes. None has an effect.
    pub fn change(&self, inode: u64, change: &Change) -> Result<(), Errno> {
        match (self.open_file(inode), change.size) {
            (Ok((_, Part::Index)), Some(_)) => return Err(Errno::EPERM),
            (Ok((_, Part::Index | Part::Wal)), _) => return Ok(()),
            (Ok((open, Part::Main)), Some(size)) if size != open.main_bytes() => return open.change_main(),
            (Err(_), Some(size)) if size != self.attributes(inode)?.size => {
                let offer = self.inodes.lock().offer(inode / 4).cloned().ok_or(Errno::ESTALE)?;
                return Err(refuse_overwriting(&offer.database));
            }
            _ => {}
        }
        if !self.rights.satisfy(change.user, change.group, change.mode) {
            log::say_once("refused: chown and chmod have no effect in the mount: use --owner and --mode");
            return Err(Errno::EPERM);
        }
        Ok(())
    }

    /// Returns the names and inodes of the databases that exist.
    pub fn list(&self) -> Result<Vec<(String, u64)>, Errno> {
        let names = self.databases.list().ok_or(Errno::ETIMEDOUT)?;
        Ok(names.iter().map(|name| (file_name::public(name), common_inode(name))).collect())
    }
}

fn parse(name: &OsStr) -> Result<FileName, Errno> {
    let name = name.to_str().and_then(file_name::parse).ok_or(Errno::ENOENT)?;
    if name.database.len() > DATABASE_NAME_MAX { Err(Errno::ENAMETOOLONG) } else { Ok(name) }
}
