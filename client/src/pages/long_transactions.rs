//! Asks the servers to keep the old database versions that long transactions of this process are still
//! reading.
//!
//! An application's own SQLite reads one fixed version of a replicated database during a transaction, and the
//! client fetches the pages of that version on demand. The servers keep only a limited history of old pages.
//! So if other clients write a lot, a long transaction could find that its version is gone, and fail. To
//! prevent this, a background thread sends the request KEEP, which names the versions that are still needed.
//! KEEP goes to every server that may become the leader, so the versions also survive a failover.
//!
//! Short transactions must not pay for this. So a transaction only stores its version in a few atomic
//! variables, and sends nothing itself. The thread reads these variables every 250 ms ([`TICK`]), and
//! includes a transaction's version in KEEP once it has seen the same transaction twice. For example, a
//! transaction that begins at 100 ms is seen at 250 ms, and KEEP is sent at 500 ms unless the transaction has
//! ended by then. The thread opens its own connections for KEEP, and exits when no transaction is open.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use super::channel::{PageChannel, until};
use super::database::PageDatabase;
use super::now;
use super::route::KnownCluster;
use crate::values::RoundTripError;
use crate::wire::keep::{KEPT_VERSIONS_MAX, Keep};
use crate::wire::pages::Version;
use crate::wire::request::Request;
use crate::wire::token::FencingToken;

/// Interval at which the thread looks at the open transactions.
const TICK: Duration = Duration::from_millis(250);
/// Timeout for connecting to a server, and for its response. The other servers are not contacted during this
/// wait.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Interval at which an unchanged KEEP is repeated, which detects lost channels. A server that has failed is
/// also tried again after this time.
const REPEAT_PERIOD: Duration = Duration::from_secs(4);
/// Replaces [`REPEAT_PERIOD`] while the write lock is reserved. A server that has just restarted must learn
/// of the reservation before it becomes the leader.
const RESERVATION_REPEAT_PERIOD: Duration = Duration::from_secs(1);
const STACK_SIZE: usize = 512 << 10;

// The module `fork` defines the order of all locks.
static SLOTS: Mutex<ReaderSlots> =
    Mutex::new(ReaderSlots { by_id: BTreeMap::new(), last_id: 0, retry_at: Duration::ZERO });
/// Whether the thread is running. Changed only under the lock of [`SLOTS`].
static IS_WATCHED: AtomicBool = AtomicBool::new(false);

/// The slots of all sessions of the process, each with the thread's previous sample of it.
pub(super) struct ReaderSlots {
    by_id: BTreeMap<u64, (Arc<ReaderSlot>, SlotSample)>,
    last_id: u64,
    /// Time before which no new attempt is made to start the thread, because the system has refused the last
    /// one.
    retry_at: Duration,
}

/// Place where one session publishes its open transaction. The alignment prevents false sharing between
/// sessions.
#[repr(align(128))]
struct ReaderSlot {
    database: Arc<PageDatabase>,
    /// Serial number of the open transaction, or 0 if none is open.
    transaction: AtomicU64,
    index: AtomicU64,
    digest: AtomicU64,
    reserves_lock: AtomicBool,
    /// Fencing token for the reservation of the write lock. The fork handlers need not take this mutex: only
    /// `dqlite mount` reserves the lock, and it does not fork.
    token: Mutex<Option<FencingToken>>,
}

/// Content of a slot at one moment. A sample may mix the fields of two transactions, but then the next sample
/// differs from it, so it is never announced.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct SlotSample {
    transaction: u64,
    version: Version,
}

/// A session's handle of its slot, through which the session publishes the version that it reads.
pub(super) struct OpenView {
    id: u64,
    slot: Arc<ReaderSlot>,
    transactions: u64,
}

pub(super) fn slots() -> MutexGuard<'static, ReaderSlots> {
    SLOTS.lock().unwrap_or_else(PoisonError::into_inner)
}

impl OpenView {
    pub(super) fn new(database: &Arc<PageDatabase>) -> OpenView {
        let database = database.clone();
        let slot = Arc::new(ReaderSlot {
            database,
            transaction: 0.into(),
            index: 0.into(),
            digest: 0.into(),
            reserves_lock: false.into(),
            token: Mutex::default(),
        });
        let mut slots = slots();
        slots.last_id += 1;
        let id = slots.last_id;
        slots.by_id.insert(id, (slot.clone(), SlotSample::default()));
        OpenView { id, slot, transactions: 0 }
    }

    /// Records that the session reads this version from now on, and starts the thread if necessary.
    #[inline]
    pub(super) fn begin(&mut self, version: Version) {
        self.transactions += 1;
        self.slot.index.store(version.index, Ordering::Relaxed);
        self.slot.digest.store(version.digest, Ordering::Relaxed);
        // Store the transaction before loading the flag. Then either a thread that is about to exit sees the
        // transaction, or this code sees that the thread has exited.
        self.slot.transaction.store(self.transactions, Ordering::SeqCst);
        if !IS_WATCHED.load(Ordering::SeqCst) {
            slots().start_thread();
        }
    }

    /// Sets whether the servers should reserve the write lock for this session.
    pub(super) fn reserve_lock(&self, claims_lock: bool) {
        self.slot.reserves_lock.store(claims_lock, Ordering::Relaxed);
    }

    pub(super) fn set_token(&self, token: Option<FencingToken>) {
        *self.slot.token.lock().unwrap_or_else(PoisonError::into_inner) = token;
    }

    /// Records that the transaction has ended.
    #[inline]
    pub(super) fn end(&self) {
        self.slot.transaction.store(0, Ordering::Relaxed);
    }
}

impl Drop for OpenView {
    fn drop(&mut self) {
        slots().by_id.remove(&self.id);
    }
}

impl ReaderSlots {
    /// In a child of `fork`, forgets the parent's background thread and all open transactions, whose threads
    /// do not exist in the child.
    pub(super) fn forget_parent(&mut self) {
        IS_WATCHED.store(false, Ordering::SeqCst);
        for (slot, _) in self.by_id.values() {
            slot.transaction.store(0, Ordering::Relaxed);
        }
    }

    /// Starts the thread unless it is running. Without the thread, long transactions depend on the limited
    /// history that the servers keep anyway.
    #[cold]
    fn start_thread(&mut self) {
        if IS_WATCHED.load(Ordering::SeqCst) || now() < self.retry_at {
            return;
        }
        let builder = std::thread::Builder::new().name("dqlite/readers".into()).stack_size(STACK_SIZE);
        match crate::host::without_signals(|| builder.spawn(run)) {
            Ok(_) => IS_WATCHED.store(true, Ordering::SeqCst),
            Err(_) => self.retry_at = now() + REPEAT_PERIOD,
        }
    }

    /// Marks the thread as no longer running, unless a transaction is open. Returns whether the thread must
    /// exit.
    fn end_thread(&mut self) -> bool {
        IS_WATCHED.store(false, Ordering::SeqCst);
        let is_needed = self.by_id.values().any(|(slot, _)| slot.transaction.load(Ordering::SeqCst) != 0);
        IS_WATCHED.store(is_needed, Ordering::SeqCst);
        !is_needed
    }

    /// Samples all slots. Adds to `databases` the versions of transactions that were also open at the
    /// previous sample, and any reservations of the write lock.
    fn find_long(&mut self, databases: &mut BTreeMap<u64, Announcer>) {
        for (slot, last) in self.by_id.values_mut() {
            let transaction = slot.transaction.load(Ordering::Acquire);
            let index = slot.index.load(Ordering::Relaxed);
            let version = Version { index, digest: slot.digest.load(Ordering::Relaxed) };
            let sample = SlotSample { transaction, version };
            let is_long = std::mem::replace(last, sample) == sample && transaction != 0;
            let claims_lock = slot.reserves_lock.load(Ordering::Relaxed);
            if !is_long && !claims_lock {
                continue;
            }
            let new = || Announcer {
                database: slot.database.clone(),
                needs: Needs::default(),
                channels: Vec::new(),
            };
            let needs = &mut databases.entry(slot.database.id).or_insert_with(new).needs;
            if claims_lock {
                needs.reserves_lock = true;
                needs.token.clone_from(&slot.token.lock().unwrap_or_else(PoisonError::into_inner));
            }
            if is_long && needs.versions.len() < KEPT_VERSIONS_MAX && !needs.versions.contains(&version) {
                needs.versions.push(version);
            }
        }
    }
}

/// Sends the KEEP requests for one database.
struct Announcer {
    database: Arc<PageDatabase>,
    needs: Needs,
    channels: Vec<KeepChannel>,
}

/// Content of a KEEP request: the versions to keep, and whether to reserve the write lock.
///
/// Reserving the lock is the second purpose of KEEP. An application in SQLite's exclusive locking mode holds
/// the write lock permanently, but a failover frees that lock. If the application runs on `dqlite mount`,
/// KEEP asks all servers to reserve the lock for it. The next leader then keeps other writers out until the
/// application has had time to take the lock again.
#[derive(Clone, Default, PartialEq)]
struct Needs {
    versions: Vec<Version>,
    reserves_lock: bool,
    token: Option<FencingToken>,
}

/// Channel to a server, with the content and the time of the last KEEP that was sent on it.
struct KeepChannel {
    channel: PageChannel,
    needs: Needs,
    at: Duration,
}

/// Addresses of servers that have failed, with the time of each failure.
type Failed = BTreeMap<Arc<str>, Duration>;

fn run() {
    let mut databases = BTreeMap::new();
    let mut failed = Failed::new();
    loop {
        slots().find_long(&mut databases);
        failed.retain(|_, at| now() < *at + REPEAT_PERIOD);
        databases.retain(|_, announcer| announcer.announce(&mut failed));
        std::thread::sleep(TICK);
        if databases.is_empty() && slots().end_thread() {
            return;
        }
    }
}

impl Announcer {
    fn repeat_period(&self) -> Duration {
        if self.needs.reserves_lock { RESERVATION_REPEAT_PERIOD } else { REPEAT_PERIOD }
    }

    /// Sends the collected `needs` to every server that may become the leader, starting with the current
    /// leader, and then clears them. Returns whether there were any needs.
    fn announce(&mut self, failed: &mut Failed) -> bool {
        let known = self.database.with_entry(|entry| entry.known.clone());
        let mut addresses = self.database.route.addresses(&known);
        addresses.sort_by_key(|address| known.leader.as_ref() != Some(address));
        let mut earlier = std::mem::take(&mut self.channels);
        earlier.retain_mut(|told| told.channel.socket.is_ours() && told.channel.is_open());
        for address in addresses {
            let position = earlier.iter().position(|told| told.channel.address == address);
            let told = position.map(|position| earlier.swap_remove(position));
            // Never back off from the leader, which would have dropped the version by the end of the backoff.
            let is_backed_off = failed.get(&address).is_some_and(|at| now() < *at + self.repeat_period())
                && known.leader.as_ref() != Some(&address);
            if told.is_none() && (self.needs == Needs::default() || is_backed_off) {
                continue;
            }
            match self.send_keep(told, &address, &known) {
                Some(told) => self.channels.push(told),
                None => {
                    failed.insert(address, now());
                }
            }
        }
        std::mem::take(&mut self.needs) != Needs::default()
    }

    /// Sends KEEP to one server, unless that server has recently received the same content. Returns `None` if
    /// the server does not respond.
    fn send_keep(
        &self,
        told: Option<KeepChannel>,
        address: &Arc<str>,
        known: &KnownCluster,
    ) -> Option<KeepChannel> {
        let mut channel = match told {
            Some(told) if told.needs == self.needs && now() < told.at + self.repeat_period() => {
                return Some(told);
            }
            Some(told) => told.channel,
            None => self.database.route.connect_to_member(address, known, now() + ATTEMPT_TIMEOUT)?.0,
        };
        let Needs { versions, reserves_lock: claims_lock, token } = self.needs.clone();
        let keep = Keep {
            name: Bytes::copy_from_slice(self.database.name()),
            versions,
            reserves_lock: claims_lock,
            token,
        };
        let answer = channel.call(&Request::Keep(keep), &mut until(now() + ATTEMPT_TIMEOUT));
        // A refusal also counts as a response. C dqlite, for example, does not know KEEP.
        matches!(answer, Ok(_) | Err(RoundTripError::Refused(_))).then(|| KeepChannel {
            channel,
            needs: self.needs.clone(),
            at: now(),
        })
    }
}
