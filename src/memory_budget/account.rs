//! Memory of one session. Whatever a thread allocates or frees while it runs the task of the session counts
//! for it. Small changes of the heap add up in the thread, so that most cost no atomic operation.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::hash::{BuildHasher, Hash};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Poll, Waker};

use super::{MemoryBudget, Pool};

/// Change of the heap at which a thread asks the budget, in bytes.
const STEP_BYTES: i64 = 64 << 10;

thread_local! {
    /// Account of the session that this thread runs.
    static CURRENT: RefCell<Option<Arc<Account>>> = const { RefCell::new(None) };
    /// Change of its heap that it does not know yet, in bytes.
    static UNSETTLED: Cell<i64> = const { Cell::new(0) };
}

/// Order to a session, which carries it out when it waits for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Free what can be read again.
    ShrinkCaches,
    /// Close the databases.
    Evict,
}

/// Memory that one session holds.
pub struct Account {
    budget: Arc<MemoryBudget>,
    /// Bytes in each pool. Only the session changes those of the heap.
    pub(super) sizes: [AtomicU64; 2],
    tenant: AtomicU64,
    must_shrink: AtomicBool,
    /// Size in bytes for which the session is to be evicted, or 0.
    evicted_size: AtomicU64,
    is_eviction_noted: AtomicBool,
    /// Waker of the task of the session.
    waker: OnceLock<Waker>,
}

impl std::fmt::Debug for Account {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Account").field("sizes", &self.sizes).finish_non_exhaustive()
    }
}

/// Counts an allocation in SQLite's heap. Returns false without a change if it must be refused.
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
    let fits = Account::current().is_none_or(|own| own.budget.try_add(Pool::Heap, Some(&own), more));
    if fits {
        UNSETTLED.set(0);
    }
    fits
}

/// Counts a change of SQLite's heap that cannot be refused. It is negative for freed memory.
#[inline]
pub fn count_regardless(bytes: i64) {
    let change = UNSETTLED.get() + bytes;
    UNSETTLED.set(change);
    if change <= -STEP_BYTES {
        settle(Account::current());
    }
}

fn settle(account: Option<Arc<Account>>) {
    let change = UNSETTLED.take();
    if let Some(account) = account.filter(|_| change != 0) {
        account.set_heap_size(account.size(Pool::Heap).saturating_add_signed(change));
    }
}

/// Ends the turn of a session on this thread when it is dropped.
struct Charging;

impl Drop for Charging {
    fn drop(&mut self) {
        settle(CURRENT.take());
    }
}

impl Account {
    /// Adds an account to a budget, until [`Account::close`].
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

    /// Removes the account, whose session has closed its databases. Its charges last until they are dropped.
    pub fn close(&self) {
        self.set_heap_size(0);
        self.budget.accounts.lock().remove(&std::ptr::from_ref(self).addr());
    }

    /// Returns the account of the session that this thread runs.
    pub(super) fn current() -> Option<Arc<Account>> {
        // The host may use SQLite while its thread ends.
        CURRENT.try_with(|current| current.borrow().clone()).ok()?
    }

    /// Runs the session of this account, which must stay in one task.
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

    /// Returns how many bytes of a pool the session holds.
    pub fn size(&self, pool: Pool) -> u64 {
        self.sizes[pool as usize].load(Relaxed)
    }

    fn total_size(&self) -> u64 {
        self.size(Pool::Heap) + self.size(Pool::Buffers)
    }

    /// Sets how many bytes of the heap the session holds. Only the session may call this.
    pub fn set_heap_size(&self, size: u64) {
        let before = self.sizes[Pool::Heap as usize].swap(size, Relaxed);
        if size > before {
            self.budget.add_within(Pool::Heap, size - before, u64::MAX);
        } else if size < before {
            self.budget.level(Pool::Heap).used.fetch_sub(before - size, Relaxed);
        }
    }

    /// Lets the session count together with all others that have this tenant.
    pub fn set_tenant(&self, tenant: impl Hash) {
        self.tenant.store(self.budget.tenant_hasher.hash_one(tenant), Relaxed);
    }

    pub(super) fn tenant(&self) -> u64 {
        self.tenant.load(Relaxed)
    }

    /// Leaves an order for the session.
    pub fn give_order(&self, order: Order) {
        match order {
            Order::ShrinkCaches => self.must_shrink.store(true, Relaxed),
            Order::Evict => self.evicted_size.store(self.total_size(), Relaxed),
        }
        self.waker.get().into_iter().for_each(Waker::wake_by_ref);
    }

    /// Takes [`Order::Evict`] back.
    pub fn cancel_eviction(&self) {
        self.evicted_size.store(0, Relaxed);
    }

    /// Waits for an order, within [`Account::run`]. An eviction lapses if the session has freed half of its
    /// memory meanwhile, as at the end of a large request.
    pub async fn order(&self) -> Order {
        poll_fn(|_| {
            if self.must_shrink.load(Relaxed) {
                self.must_shrink.store(false, Relaxed);
                return Poll::Ready(Order::ShrinkCaches);
            }
            let evicted_size = self.evicted_size.load(Relaxed);
            if evicted_size == 0 || self.total_size() <= evicted_size / 2 {
                return Poll::Pending;
            }
            self.cancel_eviction();
            Poll::Ready(Order::Evict)
        })
        .await
    }

    /// Counts the eviction of the session. Returns false if it was counted before.
    pub fn note_eviction(&self) -> bool {
        let is_first = !self.is_eviction_noted.swap(true, Relaxed);
        self.budget.evictions.fetch_add(is_first.into(), Relaxed);
        is_first
    }
}
