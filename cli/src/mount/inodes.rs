//! Table of the names that the kernel may ask about, without input and output.
//!
//! Reading the link of a database *offers* a private name. The first open takes it, and from then on the name
//! is a link itself, for programs that resolve a path once and then open a pool.
//!
//! Every `stat` makes an offer, so the table keeps only the newest offers and links. An unknown private name
//! counts as the link of its database. For an unknown inode the kernel looks the name up again.
//!
//! The kernel keeps outdated names until it needs the memory. Telling it to drop one would wait for the lock
//! of the directory, where no signal ends a thread: a mount that is killed then would hang for ever.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::file_name::{self, FileName, Part};

pub const ROOT_INODE: u64 = 1;
pub const DIRECTORY_INODE: u64 = 2;
/// Most offers, and most links. SQLite's open fails if so many others come between its `readlink` and it.
const UNOPENED_MAX: usize = 16_384;
/// Time after its last lookup at which a thread loses its [`Turn`].
const TURN_TIMEOUT: Duration = Duration::from_millis(100);

/// File below the directory of databases. The number is that of its entry in the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Node {
    Link(u64),
    File(u64, Part),
}

impl Node {
    /// Returns the number by which the kernel knows the file.
    pub fn inode(self) -> u64 {
        match self {
            Node::File(serial, part) => 4 * serial + part as u64,
            Node::Link(serial) => 4 * serial + 3,
        }
    }

    /// Returns the file with this number. The two directories get one that the table never has.
    pub fn of(inode: u64) -> Node {
        let part = [Part::Main, Part::Wal, Part::Index].get((inode % 4) as usize).copied();
        part.map_or(Node::Link(inode / 4), |part| Node::File(inode / 4, part))
    }
}

/// Returns the inode that `stat` shows for a database. It stays the same, because `cp` compares the inodes
/// before and after it opens a file. It differs from all inodes of nodes, and fits into a `f64`.
pub fn common_inode(database: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    database.hash(&mut hasher);
    hasher.finish() >> 12 | 1 << 52
}

/// Private name that nobody has opened. `S` is what is known about the database.
#[derive(Clone)]
pub struct Offer<S> {
    pub database: Arc<str>,
    /// Inode that `stat` shows.
    pub shown_inode: u64,
    pub status: S,
    pub turn: Turn,
}

/// Thread that may be about to open a private name.
///
/// A program may resolve a path, and then open it on several threads at once. Each SQLite that finds a file
/// there opens it, and all but one would fail. So the others wait until the name has become a link.
#[derive(Clone, Copy, Default)]
pub struct Turn {
    /// The thread, and the time of its last lookup.
    last: Option<(u32, Instant)>,
    /// Whether the turn has passed to another thread. It does so once without a wait: from the thread that
    /// has resolved the path, or with a goroutine that has moved.
    has_passed: bool,
}

impl Turn {
    /// Notes a lookup. Returns false if the thread has to wait.
    pub fn take(&mut self, thread: u32, now: Instant) -> bool {
        if let Some((other, looked_at)) = self.last
            && other != thread
        {
            if self.has_passed && now < looked_at + TURN_TIMEOUT {
                return false;
            }
            self.has_passed = true;
        }
        self.last = Some((thread, now));
        true
    }
}

struct Opened<C> {
    database: Arc<str>,
    connection: C,
    /// Number of open files among the three.
    files: usize,
}

/// Links, offers, and the connections `C` that have taken one.
pub struct Inodes<S, C> {
    /// Difference between the number in a private name and that of its entry. Each run has another one, so
    /// that the names which programs have kept from an earlier run are unknown.
    token_base: u64,
    last_serial: u64,
    links: BTreeMap<u64, Arc<str>>,
    link_serials: HashMap<Arc<str>, u64>,
    offers: BTreeMap<u64, Offer<S>>,
    opened: HashMap<u64, Opened<C>>,
}

impl<S, C> Inodes<S, C> {
    pub fn new(token_base: u64) -> Inodes<S, C> {
        Inodes {
            token_base,
            last_serial: 0,
            links: BTreeMap::new(),
            link_serials: HashMap::new(),
            offers: BTreeMap::new(),
            opened: HashMap::new(),
        }
    }

    /// Returns the file with this name. A main file is an offer, whose database may be missing.
    pub fn lookup(&mut self, name: &FileName) -> Option<Node> {
        let serial = name.token.map_or(0, |token| token.wrapping_sub(self.token_base));
        let is_offered = self.offers.get(&serial).is_some_and(|offer| *offer.database == name.database);
        let is_opened = self.opened.get(&serial).is_some_and(|opened| *opened.database == name.database);
        match name.part {
            Part::Main if is_offered => Some(Node::File(serial, Part::Main)),
            Part::Main if is_opened => Some(Node::Link(serial)),
            Part::Main => Some(Node::Link(self.link(&name.database))),
            part => is_opened.then_some(Node::File(serial, part)),
        }
    }

    fn link(&mut self, database: &str) -> u64 {
        if let Some(serial) = self.link_serials.get(database) {
            return *serial;
        }
        if self.links.len() == UNOPENED_MAX
            && let Some((_, oldest)) = self.links.pop_first()
        {
            self.link_serials.remove(&oldest);
        }
        self.last_serial += 1;
        let database: Arc<str> = database.into();
        self.links.insert(self.last_serial, database.clone());
        self.link_serials.insert(database, self.last_serial);
        self.last_serial
    }

    /// Returns the database to which a link leads.
    pub fn database_of_link(&self, serial: u64) -> Option<Arc<str>> {
        self.links.get(&serial).or_else(|| Some(&self.opened.get(&serial)?.database)).cloned()
    }

    /// Adds an offer, and returns its name.
    pub fn add_offer(&mut self, offer: Offer<S>) -> String {
        if self.offers.len() == UNOPENED_MAX {
            self.offers.pop_first();
        }
        self.last_serial += 1;
        let name = file_name::private(&offer.database, self.token_base.wrapping_add(self.last_serial));
        self.offers.insert(self.last_serial, offer);
        name
    }

    /// Returns an offer.
    pub fn offer(&mut self, serial: u64) -> Option<&mut Offer<S>> {
        self.offers.get_mut(&serial)
    }

    /// Gives an offer to a connection, whose main file is then open. Returns false if another one was faster:
    /// two connections with the same inode would hide their locks from the mount.
    pub fn take_offer(&mut self, serial: u64, connection: C) -> bool {
        let Some(Offer { database, .. }) = self.offers.remove(&serial) else { return false };
        self.opened.insert(serial, Opened { database, connection, files: 1 });
        true
    }

    /// Returns the connection that has taken an offer.
    pub fn connection(&self, serial: u64) -> Option<&C> {
        self.opened.get(&serial).map(|opened| &opened.connection)
    }

    /// Returns all connections.
    pub fn connections(&self) -> impl Iterator<Item = &C> {
        self.opened.values().map(|opened| &opened.connection)
    }

    /// Counts an open of the WAL or the index, and returns their connection.
    pub fn open_companion(&mut self, serial: u64) -> Option<&C> {
        let opened = self.opened.get_mut(&serial)?;
        opened.files += 1;
        Some(&opened.connection)
    }

    /// Counts the close of a file. After the last one of a connection, removes that.
    pub fn close(&mut self, serial: u64) {
        let Some(opened) = self.opened.get_mut(&serial) else { return };
        opened.files -= 1;
        if opened.files == 0 {
            self.opened.remove(&serial);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Table = Inodes<(), &'static str>;

    fn offer(table: &mut Table, database: &str) -> String {
        table.add_offer(Offer {
            database: database.into(),
            shown_inode: 0,
            status: (),
            turn: Turn::default(),
        })
    }

    fn lookup(table: &mut Table, name: &str) -> Option<Node> {
        table.lookup(&file_name::parse(name).unwrap())
    }

    fn offered_serial(table: &mut Table, name: &str) -> u64 {
        match lookup(table, name) {
            Some(Node::File(serial, Part::Main)) => serial,
            other => panic!("{name} is {other:?}"),
        }
    }

    #[test]
    fn a_private_name_serves_one_connection_and_then_is_a_link() {
        let table = &mut Table::new(1000);
        let name = offer(table, "app");
        assert_ne!(name, offer(table, "app"));
        let serial = offered_serial(table, &name);
        assert_eq!(lookup(table, &format!("{name}-wal")), None);
        assert!(table.take_offer(serial, "first"));
        assert!(!table.take_offer(serial, "second"));
        assert_eq!(table.connection(serial), Some(&"first"));
        assert_eq!(lookup(table, &name), Some(Node::Link(serial)));
        assert_eq!(lookup(table, &format!("{name}-shm")), Some(Node::File(serial, Part::Index)));

        table.open_companion(serial);
        table.close(serial);
        assert_eq!(table.connection(serial), Some(&"first"));
        table.close(serial);
        assert_eq!(lookup(table, &name), lookup(table, "app"));
        assert_eq!(lookup(table, &format!("{name}-shm")), None);
    }

    #[test]
    fn the_number_of_one_database_opens_no_other() {
        let table = &mut Table::new(0);
        let name = offer(table, "app").replace("app", "other");
        assert_eq!(lookup(table, &name), lookup(table, "other"));
    }

    #[test]
    fn a_million_lookups_leave_the_table_bounded_and_connections_alone() {
        let table = &mut Table::new(0);
        let kept = offer(table, "app");
        let serial = offered_serial(table, &kept);
        table.take_offer(serial, "kept");
        let forgotten = offer(table, "app");
        let mut name = file_name::parse("app").unwrap();
        for number in 0..1_000_000 {
            name.database = number.to_string();
            table.lookup(&name);
            if number % 10 == 0 {
                offer(table, "app");
            }
        }
        assert_eq!([table.links.len(), table.link_serials.len(), table.offers.len()], [UNOPENED_MAX; 3]);
        assert_eq!(lookup(table, &kept), Some(Node::Link(serial)));
        assert_eq!(lookup(table, &forgotten), lookup(table, "app"));
    }

    #[test]
    fn of_the_threads_of_a_pool_one_at_a_time_finds_a_resolved_name() {
        let mut turn = Turn::default();
        let now = Instant::now();
        let [resolver, first, second] = [1, 2, 3];
        let taken = [resolver, first, second, resolver, first].map(|thread| turn.take(thread, now));
        assert_eq!(taken, [true, true, false, false, true]);
        assert!(turn.take(second, now + TURN_TIMEOUT));
    }

    #[test]
    fn a_node_is_found_by_its_inode() {
        for node in [Node::Link(1), Node::File(1, Part::Main), Node::File(7, Part::Index)] {
            assert_eq!(Node::of(node.inode()), node);
            assert!(node.inode() > DIRECTORY_INODE);
        }
    }
}
