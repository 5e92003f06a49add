//! Attributes memory to the client session that uses it, so that a node that runs short of memory knows which
//! session to refuse or evict.
//!
//! SQLite's allocator is global, and does not know on whose behalf it allocates. Each session therefore runs
//! inside [`Account::run`], which stores the session's [`Account`] in a thread-local variable whenever the
//! session's task is polled. Everything that SQLite allocates or frees on that thread during the poll is
//! booked to that account.
//!
//! SQLite allocates very often, so updating shared counters each time would be slow. Small changes therefore
//! accumulate in a thread-local sum. The sum is booked, and checked against the node's limit, when it reaches
//! 64 KiB. The remainder is booked when the poll ends.
//!
//! The node also uses the account to send commands to the session. When memory is short, the node leaves a
//! [`MemoryCommand`] in the account, which tells the session to shrink its caches or to close its databases.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::hash::{BuildHasher, Hash};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Poll, Waker};

use super::{MemoryBudget, MemoryPool};

/// Accumulated change of the heap, in bytes, at which a thread books the change in the budget.
const STEP_BYTES: i64 = 64 << 10;

thread_local! {
    /// Account of the session that this thread is currently running.
    static CURRENT: RefCell<Option<Arc<Account>>> = const { RefCell::new(None) };
    /// Change of that session's heap, in bytes, that has not been booked to its account yet.
    static UNSETTLED: Cell<i64> = const { Cell::new(0) };
}

/// Command to a session to release memory. The session carries out the command while it waits for its next
/// request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryCommand {
    /// Free cached data that can be read again.
    ShrinkCaches,
    /// Close the session's databases, which frees all memory that SQLite holds for the session.
    Evict,
}

/// Record of the memory that one session holds in each pool of the [`MemoryBudget`].
pub struct Account {
    budget: Arc<MemoryBudget>,
    /// Bytes that the session holds, indexed by [`MemoryPool`]. Only the session itself changes the value for
    /// the heap.
    pub(super) sizes: [AtomicU64; 2],
    tenant: AtomicU64,
    must_shrink: AtomicBool,
    /// Total size of the session in bytes at the time when its eviction was requested; 0 if no eviction is
    /// pending.
    evicted_size: AtomicU64,
    is_eviction_noted: AtomicBool,
    /// Wakes the session's task when a command arrives.
    waker: OnceLock<Waker>,
}

impl std::fmt::Debug for Account {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Account").field("sizes", &self.sizes).finish_non_exhaustive()
    }
}

/// Books an allocation of `bytes` in SQLite's heap to the session that this thread is running. Returns false,
/// and books nothing, if the allocation must be refused.
#[inline]
pub fn count_allocation(bytes: i64) -> bool {
    let change = UNSETTLED.get() + bytes;
    if change < STEP_BYTES {
        UNSETTLED.set(change);
        return true;
    }
    ask_budget(change.unsigned_abs())
}

#[cold]
fn ask_budget(more: u64) -> bool {
    let fits = Account::current().is_none_or(|own| own.budget.try_add(MemoryPool::Heap, Some(&own), more));
    if fits {
        UNSETTLED.set(0);
    }
    fits
}

/// Books a change of SQLite's heap that cannot be refused. `bytes` is negative for freed memory.
#[inline]
pub fn count_regardless(bytes: i64) {
    let change = UNSETTLED.get() + bytes;
    UNSETTLED.set(change);
    if change <= -STEP_BYTES {
        book_pending_change(Account::current());
    }
}

fn book_pending_change(account: Option<Arc<Account>>) {
    let change = UNSETTLED.take();
    if let Some(account) = account.filter(|_| change != 0) {
        account.set_heap_size(account.size(MemoryPool::Heap).saturating_add_signed(change));
    }
}

/// Guard for one poll of a session. When dropped, it books the remaining change of the heap and clears this
/// thread's current account.
struct Charging;

impl Drop for Charging {
    fn drop(&mut self) {
        book_pending_change(CURRENT.take());
    }
}

impl Account {
    /// Creates an account and registers it with `budget`, where it stays until [`Account::close`].
    pub fn open(budget: &Arc<MemoryBudget>) -> Arc<Account> {
        let account = Arc::new(Account {
            budget: budget.clone(),
            sizes: Default::default(),
            tenant: 0.into(),
            must_shrink: false.into(),
            evicted_size: 0.into(),
            is_eviction_noted: false.into(),
            waker: OnceLock::new(),
        });
        budget.accounts.lock().insert(Arc::as_ptr(&account).addr(), account.clone());
        account
    }

    /// Unregisters the account, after its session has closed its databases. Reservations in
    /// [`MemoryPool::Buffers`] remain until they are dropped.
    pub fn close(&self) {
        self.set_heap_size(0);
        self.budget.accounts.lock().remove(&std::ptr::from_ref(self).addr());
    }

    /// Returns the account of the session that this thread is currently running, if any.
    pub(super) fn current() -> Option<Arc<Account>> {
        // The host application may call SQLite while one of its threads exits and thread-local variables are
        // already destroyed.
        CURRENT.try_with(|current| current.borrow().clone()).ok()?
    }

    /// Runs the future of a session, and books the memory that each poll allocates or frees to this account.
    /// The session must stay in one task, because only the first waker is stored.
    pub async fn run<F: Future>(self: &Arc<Account>, mut session: Pin<&mut F>) -> F::Output {
        poll_fn(|context| {
            self.waker.get_or_init(|| context.waker().clone());
            UNSETTLED.set(0);
            CURRENT.set(Some(self.clone()));
            let _charging = Charging;
            session.as_mut().poll(context)
        })
        .await
    }

    /// Returns the number of bytes that the session holds in `pool`.
    pub fn size(&self, pool: MemoryPool) -> u64 {
        self.sizes[pool as usize].load(Relaxed)
    }

    fn total_size(&self) -> u64 {
        self.size(MemoryPool::Heap) + self.size(MemoryPool::Buffers)
    }

    /// Sets the number of bytes that the session holds in SQLite's heap, regardless of the limit. Only the
    /// session itself may call this.
    pub fn set_heap_size(&self, size: u64) {
        let before = self.sizes[MemoryPool::Heap as usize].swap(size, Relaxed);
        if size > before {
            self.budget.add_within(MemoryPool::Heap, size - before, u64::MAX);
        } else if size < before {
            self.budget.level(MemoryPool::Heap).used.fetch_sub(before - size, Relaxed);
        }
    }

    /// Assigns the session to a tenant. The memory of all sessions with an equal `tenant` is added up when
    /// the largest holder is chosen.
    pub fn set_tenant(&self, tenant: impl Hash) {
        self.tenant.store(self.budget.tenant_hasher.hash_one(tenant), Relaxed);
    }

    pub(super) fn tenant(&self) -> u64 {
        self.tenant.load(Relaxed)
    }

    /// Leaves a command for the session, and wakes its task.
    pub fn send_command(&self, order: MemoryCommand) {
        match order {
            MemoryCommand::ShrinkCaches => self.must_shrink.store(true, Relaxed),
            MemoryCommand::Evict => self.evicted_size.store(self.total_size(), Relaxed),
        }
        if let Some(waker) = self.waker.get() {
            waker.wake_by_ref();
        }
    }

    /// Withdraws a pending [`MemoryCommand::Evict`].
    pub fn cancel_eviction(&self) {
        self.evicted_size.store(0, Relaxed);
    }

    /// Waits for the next command. Must be awaited inside [`Account::run`]. An eviction does not take effect
    /// if the session has freed at least half of its memory since the request, as happens at the end of a
    /// large request.
    pub async fn next_command(&self) -> MemoryCommand {
        poll_fn(|_| {
            if self.must_shrink.load(Relaxed) {
                self.must_shrink.store(false, Relaxed);
                return Poll::Ready(MemoryCommand::ShrinkCaches);
            }
            let evicted_size = self.evicted_size.load(Relaxed);
            if evicted_size == 0 || self.total_size() <= evicted_size / 2 {
                return Poll::Pending;
            }
            self.cancel_eviction();
            Poll::Ready(MemoryCommand::Evict)
        })
        .await
    }

    /// Counts this session in [`MemoryBudget::evictions`]. Returns false if the session has been counted
    /// before.
    pub fn note_eviction(&self) -> bool {
        let is_first = !self.is_eviction_noted.swap(true, Relaxed);
        self.budget.evictions.fetch_add(is_first.into(), Relaxed);
        is_first
    }
}
