//! Process of a page client: one cache, some connections that read and write, and a task for the lease.

use super::Told;
use super::session::{Answer, Asked, serve};
use crate::databases::World;
use crate::databases::link::{Link, Route};
use crate::databases::reference::{NAMES, execute_on};
use crate::databases::tasks::Sim;
use dqlite::internals::pages::core::{
    Cache, CacheSnapshot, CommitAttempt, CommitDecision, CommitRetry, LeasePolicy,
};
use dqlite::internals::pages::{PAGE_SIZE, PageImage};
use dqlite::internals::vfs::Vfs;
use dqlite::internals::wire::failure::{CODE_FORGOTTEN, CODE_LEADERSHIP_LOST, CODE_NOT_LEADER};
use dqlite::internals::wire::pages::{
    CommittedResponse, Operation, PageCommit, Version, VersionResponse, Wants,
};
use dqlite::internals::wire::result_code::{BUSY, BUSY_SNAPSHOT, FULL};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Number of times that a client sends a commit before it gives up.
const COPIES_MAX: usize = 12;
/// Failures that a correct client may get: busy, disk full, an old version, and those of a change of leaders.
const EXPECTED: [u64; 6] = [BUSY, FULL, BUSY_SNAPSHOT, CODE_FORGOTTEN, CODE_NOT_LEADER, CODE_LEADERSHIP_LOST];

/// State that the connections of a process share.
pub struct Process {
    pub database: usize,
    pub route: Rc<Route>,
    sim: Sim,
    cache: RefCell<Cache>,
    demand: RefCell<LeasePolicy>,
    is_watched: Cell<bool>,
    /// Speed of the clock, in thousandths of the true speed.
    rate: u64,
    /// Time for which a request waits for its answer.
    timeout_us: u64,
    lease_us: u64,
    think_us: (u64, u64),
    /// Number of transactions in a thousand that write.
    writes: u64,
    /// Largest number of changed pages that a response should bring.
    images_max: u32,
    /// VFS in which SQLite executes the writes.
    scratch: Arc<Vfs>,
}

/// Connection of a process, which finds a leader whenever it has none.
struct Connection {
    process: Rc<Process>,
    link: Option<Link<Asked, Answer>>,
    /// Lease that the last read or commit has brought on the link.
    lease: LinkLease,
    /// Number of answers that are dropped when they arrive.
    skipped_answers: usize,
    /// Whether the next VERSION asks for a lease.
    wants_lease: bool,
    /// Whether the lease has come with a commit.
    has_written: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LinkLease {
    None,
    /// The next request returns it, unless it is a LOCK that uses the idle lock on this version.
    Held {
        idle_lock: Option<Version>,
    },
    /// The idle lock is in use, and COMMIT or UNLOCK returns the lease.
    Continued,
}

impl Process {
    pub fn new(world: &mut World, scratch: Arc<Vfs>) -> Process {
        let random = &mut world.random;
        let settings = &world.settings;
        let election_us = settings.election_ms * 1000;
        #[allow(unused_mut)]
        let mut cache = Cache::new(random.one_of(&[4, 30, 1000, 1000]));
        #[cfg(feature = "planted-bugs")]
        if let Some(crate::Defect::Client(defect)) = world.defect {
            cache.plant(defect);
        }
        // Slow answers make a process ask for a firm lock whenever it writes twice in a row.
        let mut demand = LeasePolicy::default();
        (0..10).for_each(|_| demand.note_round_trip(Duration::MAX));
        let delay_us = random.one_of(&[(20, 200), (20, 200), (100, election_us / 30)]);
        Process {
            database: usize::from(random.permille(150)),
            route: Rc::new(Route { delay_us, late_us: Cell::new(election_us), ..Route::default() }),
            cache: RefCell::new(cache),
            demand: RefCell::new(demand),
            is_watched: Cell::new(false),
            rate: random.one_of(&[900, 1000, 1100]),
            timeout_us: 3 * election_us,
            lease_us: settings.options(0).lease_ms() * 1000,
            think_us: (100, random.one_of(&[2000, 10_000])),
            writes: if settings.is_quiet {
                random.one_of(&[0, 0, 10, 50])
            } else {
                random.one_of(&[0, 100, 600])
            },
            images_max: random.one_of(&[0, 8, 48]),
            scratch,
            sim: world.sim(),
        }
    }

    /// Returns the time on the clock of this process at a true time.
    fn clock_at(&self, now: u64) -> Duration {
        Duration::from_nanos(now * self.rate)
    }

    fn clock(&self) -> Duration {
        self.clock_at(self.sim.now())
    }

    /// Whether a transaction could begin without a message at this true time.
    pub fn has_lease(&self, now: u64) -> bool {
        self.cache.borrow().leased(self.clock_at(now)).is_some()
    }

    fn count(&self, what: &'static str) {
        self.sim.tell(move |world| world.count(what));
    }

    /// Runs transactions until one is committed after the last fault.
    pub async fn run_connection(self: Rc<Process>) {
        let sim = &self.sim;
        let mut connection = Connection::new(&self);
        loop {
            connection.think().await;
            let is_last = sim.with(|world| world.recovering).await;
            connection.has_written &= matches!(connection.lease, LinkLease::Held { .. });
            if !is_last && !sim.permille(if connection.has_written { 500 } else { self.writes }) {
                connection.read().await;
            } else if connection.write().await.is_none() {
                connection.unlock().await;
            } else if is_last {
                return sim.tell(|world| world.pages.unserved -= 1);
            }
        }
    }

    /// Holds and renews a lease, until one is refused or the connection fails.
    async fn keep_lease(self: Rc<Process>) {
        let mut connection = Connection::new(&self);
        while connection.hold_lease().await.is_some() {}
        self.cache.borrow_mut().end_lease();
        self.demand.borrow_mut().note_answer(false, self.clock());
        self.is_watched.set(false);
    }
}

impl Connection {
    fn new(process: &Rc<Process>) -> Connection {
        Connection {
            process: process.clone(),
            link: None,
            lease: LinkLease::None,
            skipped_answers: 0,
            wants_lease: false,
            has_written: false,
        }
    }

    /// Waits for the next transaction, and meanwhile answers a recall of the lease on the link.
    async fn think(&mut self) {
        let sim = self.process.sim.clone();
        let mut pause_us = sim.between(self.process.think_us);
        let Process { route, lease_us, .. } = &*self.process;
        let has_idle_lock = matches!(self.lease, LinkLease::Held { idle_lock: Some(_) });
        if has_idle_lock && route.has_faults() && sim.permille(100) {
            // The client neither notices the crash nor returns its lease with a request. So only the end of
            // the lease protects it from the writes of the next leader.
            pause_us = 4 * lease_us;
            route.stalled_until.set(route.stalled_until.get().max(sim.now() + pause_us));
            sim.tell(World::crash_under_idle_lock);
        }
        if matches!(self.lease, LinkLease::Held { .. }) && self.process.route.has_faults() && sim.permille(20)
        {
            // Nobody tells the cache, which goes on using the lease.
            self.process.count("program closes the socket of its lease");
            *self = Connection::new(&self.process);
        }
        let (Some(link), LinkLease::Held { .. }) = (&mut self.link, self.lease) else {
            return sim.sleep(pause_us).await;
        };
        if sim.within(pause_us, link.receive()).await.is_some() {
            self.process.cache.borrow_mut().end_lease();
            self.lease = LinkLease::None;
            self.unlock().await;
        }
    }

    fn wants(&self, operation: &Operation) -> Wants {
        let process = &self.process;
        let Operation::Lock { held, wait_us } = operation else {
            return Wants {
                images_max: process.images_max,
                first_pages: process.images_max > 0,
                lease: self.wants_lease,
                ..Wants::default()
            };
        };
        let wants = process.demand.borrow().wants_for_commit(held.digest, process.clock());
        Wants { images_max: process.images_max, version_if_busy: *wait_us > 0, ..wants }
    }

    /// Stops using the lease of the link if this request returns it.
    fn end_lease_before(&mut self, operation: &Operation) {
        match (self.lease, operation) {
            (LinkLease::Held { idle_lock: Some(_) }, Operation::Lock { .. }) => {
                self.skipped_answers += 1;
                return self.lease = LinkLease::Continued;
            }
            (LinkLease::Held { .. }, _) => self.skipped_answers += 1,
            (LinkLease::Continued, Operation::Commit(_) | Operation::Unlock) => {}
            _ => return,
        }
        self.process.cache.borrow_mut().end_lease();
        self.lease = LinkLease::None;
    }

    /// Begins a transaction with the idle lock, without waiting for the answer. Returns its version.
    fn use_idle_lock(&mut self, snapshot: &CacheSnapshot) -> Option<Version> {
        let LinkLease::Held { idle_lock: Some(held) } = self.lease else { return None };
        if held.digest != snapshot.version.digest {
            return None;
        }
        let operation = Operation::Lock { held, wait_us: 0 };
        let wants = self.wants(&operation);
        self.end_lease_before(&operation);
        self.link.as_ref()?.send((operation, wants));
        self.skipped_answers += 1;
        self.process.count("page client uses its idle lock");
        let Process { route, sim, lease_us, .. } = &*self.process;
        if route.has_faults() && sim.permille(200) {
            self.process.count("LOCK arrives after the lease");
            route.stalled_until.set(route.stalled_until.get().max(sim.now() + lease_us * 5 / 4));
            let database = self.process.database;
            sim.tell(move |world| world.compete_for_lock(database));
        }
        Some(held)
    }

    /// Sends a request to a server that regards itself as the leader. Sometimes the connection breaks.
    async fn call(&mut self, operation: Operation) -> Result<Answer, CommitAttempt> {
        self.end_lease_before(&operation);
        let skipped = std::mem::take(&mut self.skipped_answers);
        let wants = self.wants(&operation);
        let sim = &self.process.sim;
        let route = self.process.route.clone();
        let name = NAMES[self.process.database];
        let mut link = match self.link.take() {
            Some(link) => link,
            None => {
                sim.sleep(sim.between((0, 3000))).await;
                sim.with(move |world| world.connect_to_leader(&route, name))
                    .await
                    .ok_or(CommitAttempt::NotSent)?
            }
        };
        let risk = if matches!(operation, Operation::Commit(_)) { 200 } else { 10 };
        let breaks = self.process.route.has_faults() && sim.permille(risk);
        link.send((operation, wants));
        let limit_us = if breaks { sim.between((0, 3000)) } else { self.process.timeout_us };
        let answer = async {
            for _ in 0..skipped {
                link.receive().await?;
            }
            link.receive().await
        };
        let answer = sim.within(limit_us, answer).await.flatten().ok_or(CommitAttempt::Lost)?;
        if !matches!(answer, Answer::Failed(CODE_NOT_LEADER | CODE_LEADERSHIP_LOST)) {
            self.link = Some(link);
        }
        match answer {
            Answer::Failed(code) if EXPECTED.contains(&code) => Err(CommitAttempt::Failed(code)),
            Answer::Failed(code) => panic!("a page client gets the failure {code}"),
            answer => Ok(answer),
        }
    }

    async fn current(&mut self, operation: Operation) -> Option<VersionResponse> {
        match self.call(operation).await.ok()? {
            Answer::Current(current) => {
                if !current.images.is_empty() {
                    self.process.count("pages with a version");
                }
                Some(current)
            }
            other => panic!("{other:?} in the place of a version"),
        }
    }

    async fn unlock(&mut self) {
        if self.link.is_some() {
            let _ = self.call(Operation::Unlock).await;
        }
    }

    /// Asks for a lease and holds it until it is due. The next request returns it.
    async fn hold_lease(&mut self) -> Option<()> {
        let process = self.process.clone();
        let sim = &process.sim;
        let cache = &process.cache;
        if self.link.is_none() {
            // The lease counts from the sending, which the time for a new connection would hide.
            self.current(Operation::Version { held: Version::NONE, max_age_ms: 0 }).await?;
        }
        let held = cache.borrow().snapshot();
        let sent = process.clock();
        let current = self.current(Operation::Watch { held: held.version }).await?;
        let lease = Duration::from_micros(current.lease_us);
        if cache.borrow_mut().apply(&held, &current).is_some() {
            cache.borrow_mut().take_lease(current.version, lease, sent, process.clock());
        }
        process.count(if lease.is_zero() { "read lease refused" } else { "read lease" });
        if lease.is_zero() {
            return None;
        }
        let link = self.link.as_mut()?;
        process.demand.borrow_mut().note_answer(true, process.clock());
        let recall = sim.within(process.timeout_us, link.receive()).await??;
        assert!(matches!(recall, Answer::Empty), "{recall:?} in the place of a recall");
        cache.borrow_mut().end_lease();
        Some(())
    }

    /// Begins a transaction: under the lease, with VERSION, or with LOCK if it `waits_for_lock`.
    async fn begin(&mut self, waits_for_lock: bool) -> Option<CacheSnapshot> {
        let process = self.process.clone();
        let sim = &process.sim;
        let cache = &process.cache;
        let database = process.database;
        let since = sim.with(|world| world.reference.last()).await;
        let mut snapshot = if waits_for_lock { None } else { cache.borrow().leased(process.clock()) };
        if snapshot.is_some() {
            process.count("page client begins under its lease");
        } else {
            let held = cache.borrow().snapshot();
            let operation = match waits_for_lock {
                true => Operation::Lock { held: held.version, wait_us: process.timeout_us / 2 },
                false => Operation::Version { held: held.version, max_age_ms: 0 },
            };
            let has_no_lease = !process.is_watched.get() && self.lease != LinkLease::Continued;
            self.wants_lease =
                has_no_lease && process.demand.borrow().wants_lease_with_read() && sim.permille(500);
            let sent = process.clock();
            let current = self.current(operation).await?;
            if current.lease_us > 0 {
                self.lease = LinkLease::Held { idle_lock: None };
            }
            snapshot = cache.borrow_mut().apply(&held, &current);
            let wants_lease =
                process.demand.borrow_mut().note_read(snapshot?.stamp != held.stamp, process.clock());
            if current.lease_us > 0 {
                let lease = Duration::from_micros(current.lease_us);
                cache.borrow_mut().take_lease(current.version, lease, sent, process.clock());
                process.demand.borrow_mut().note_lease_with_read();
                process.count("read lease with a read");
            }
            if wants_lease && !process.is_watched.replace(true) {
                let task = process.clone().keep_lease();
                sim.tell(move |world| world.spawn(task));
            }
        }
        let snapshot = snapshot?;
        sim.with(move |world| world.check_snapshot(database, since, &snapshot)).await;
        Some(snapshot)
    }

    /// Returns consecutive pages of a snapshot, from the cache, from any server or from the leader.
    async fn pages(
        &mut self,
        snapshot: &CacheSnapshot,
        first: u32,
        last: u32,
    ) -> Option<Vec<(u32, PageImage)>> {
        let process = self.process.clone();
        let version = snapshot.version;
        let database = process.database;
        let mut pages = Vec::new();
        while let Some(next) = Some(first + pages.len() as u32).filter(|next| *next <= last) {
            if let Some(page) = process.cache.borrow().get(snapshot, next) {
                pages.push((next, *page));
                continue;
            }
            let count = (process.sim.between((1, 64)) as u32).min(last - next + 1);
            let images = match self.fetch(Operation::Read { version, first: next, count }).await {
                Ok(Answer::Pages(images)) if images.len() == count as usize * PAGE_SIZE => images,
                Ok(other) => panic!("{other:?} in the place of {count} pages"),
                Err(CommitAttempt::Failed(BUSY_SNAPSHOT)) => {
                    process.count("version of a page client lost");
                    return None;
                }
                Err(_) => return None,
            };
            for (number, page) in (next..).zip(images.as_chunks().0) {
                process.cache.borrow_mut().insert(snapshot, number, page);
                pages.push((number, *page));
            }
        }
        let check = move |world: &mut World| {
            world.check_pages(database, version, &pages);
            pages
        };
        Some(process.sim.with(check).await)
    }

    /// Sends a READ, sometimes to any server first.
    async fn fetch(&mut self, read: Operation) -> Result<Answer, CommitAttempt> {
        let Process { sim, route, database, lease_us, .. } = &*self.process;
        let route = route.clone();
        let name = NAMES[*database];
        if sim.permille(300)
            && let Some(mut link) = sim.with(move |world| world.connect_to_any(&route, name)).await
        {
            link.send((read.clone(), Wants::default()));
            if let Some(Some(pages @ Answer::Pages(_))) = sim.within(lease_us / 4, link.receive()).await {
                self.process.count("pages from any server");
                return Ok(pages);
            }
        }
        self.call(read).await
    }

    /// Reads some pages in one transaction, with pauses in which the database may change.
    async fn read(&mut self) -> Option<()> {
        let sim = self.process.sim.clone();
        let snapshot = self.begin(false).await?;
        loop {
            let first = sim.between((1, snapshot.size.into())) as u32;
            self.pages(&snapshot, first, (first + 1).min(snapshot.size)).await?;
            if sim.permille(700) {
                self.process.count("read of a page client");
                return Some(());
            }
            sim.sleep(sim.between(self.process.think_us)).await;
        }
    }

    /// Inserts a value. Returns `None` unless that is known to be committed.
    async fn write(&mut self) -> Option<()> {
        let process = self.process.clone();
        let sim = &process.sim;
        let database = process.database;
        let is_immediate = sim.permille(600);
        let has_idle_lock = matches!(self.lease, LinkLease::Held { idle_lock: Some(_) });
        let mut snapshot = self.begin(is_immediate && !has_idle_lock).await?;
        let idle_lock = self.use_idle_lock(&snapshot);
        snapshot.version = idle_lock.unwrap_or(snapshot.version);
        let pages = self.pages(&snapshot, 1, snapshot.size).await?;
        // A lock may be lost at any time, so a commit must be safe without one.
        if !is_immediate && idle_lock.is_none() && sim.permille(600) {
            snapshot.version =
                self.current(Operation::Lock { held: snapshot.version, wait_us: 0 }).await?.version;
        }
        let draw = |world: &mut World| {
            let value = world.number();
            (world.number(), value, world.insert_sql(value))
        };
        let (id, value, insert) = sim.with(draw).await;
        let other = if sim.permille(200) { "DELETE FROM filler" } else { "" };
        let written =
            execute_on(&process.scratch, NAMES[database], &pages, &format!("BEGIN; {insert}; {other}; END"));
        let size = written
            .get(&1)
            .map_or(snapshot.size, |page| u32::from_be_bytes(page[28..32].try_into().unwrap()));
        let images = written.values().flat_map(|page| page.iter().copied()).collect();
        let commit =
            PageCommit { base: snapshot.version, id, size, numbers: written.into_keys().collect(), images };
        sim.with(move |world| world.note_commit(id, database, snapshot.version, value)).await;
        let told = self.commit(&snapshot, commit).await?;
        sim.with(move |world| world.check_outcome(id, told)).await;
        matches!(told, Told::Committed(_)).then_some(())
    }

    fn take_lease_of(&mut self, committed: &CommittedResponse, sent: Duration) {
        let (Some(version), 1..) = (committed.version(), committed.lease_us) else { return };
        let lease = Duration::from_micros(committed.lease_us);
        self.process.cache.borrow_mut().take_lease(version, lease, sent, self.process.clock());
        self.lease = LinkLease::Held { idle_lock: committed.has_idle_lock.then_some(version) };
        self.has_written = true;
        self.process.count("read lease with a commit");
    }

    /// Sends a commit until its outcome is known. Returns `None` if it stays unknown.
    async fn commit(&mut self, snapshot: &CacheSnapshot, commit: PageCommit) -> Option<Told> {
        let process = self.process.clone();
        let mut copies = CommitRetry::default();
        for _ in 0..COPIES_MAX {
            let sent = process.clock();
            let attempt = match self.call(Operation::Commit(commit.clone())).await {
                Ok(Answer::Committed(committed)) => {
                    let pages = commit.pages().map(|(number, page)| (number, page.first_chunk().unwrap()));
                    if let Some(version) = committed.version() {
                        process.cache.borrow_mut().committed(snapshot, version, commit.size, pages);
                    }
                    process.demand.borrow_mut().note_write(committed.digest, process.clock());
                    self.take_lease_of(&committed, sent);
                    process.count(if copies.is_in_doubt() { "page commit repeated" } else { "page commit" });
                    return Some(Told::Committed(committed.index));
                }
                Ok(other) => panic!("{other:?} in the place of the outcome of a commit"),
                Err(attempt) => attempt,
            };
            match copies.decide(attempt) {
                CommitDecision::Retry => {
                    process.sim.sleep(process.sim.between((0, process.timeout_us / 10))).await
                }
                CommitDecision::Conflict | CommitDecision::Refused => {
                    process.count("page commit refused");
                    return Some(Told::Refused);
                }
                CommitDecision::Unknown => break,
            }
        }
        process.count("page commit given up");
        (!copies.is_in_doubt()).then_some(Told::Refused)
    }
}

impl World {
    fn connect_to_any(&mut self, route: &Rc<Route>, name: &'static str) -> Option<Link<Asked, Answer>> {
        let node = self.random.one_of(&Vec::from_iter(0..self.servers.len()));
        self.servers[node].running.as_ref()?;
        Some(self.connect(node, route, |resources, link| serve(resources, name, link)))
    }

    fn connect_to_leader(&mut self, route: &Rc<Route>, name: &'static str) -> Option<Link<Asked, Answer>> {
        let leaders = Some(self.leaders()).filter(|leaders| !leaders.is_empty())?;
        let node = self.random.one_of(&leaders);
        Some(self.connect(node, route, |resources, link| serve(resources, name, link)))
    }
}
