//! Memory of a session: its tenant, and the orders to free it.
//!
//! An evicted client is treated as after the transaction timeout. Its next request gets an error, and then
//! its connection is closed. So statements that it has meant for its transaction cannot commit alone.

use std::sync::{Arc, Weak};

use super::Session;
use crate::db::{DatabaseConnection, WatchedClient};
use crate::memory_budget::{Account, Order, Pool};
use crate::wire::failure;

/// Share of its limit by which the heap changes between two estimates, for which SQLite walks all statements.
const ESTIMATE_STEP_DIVISOR: u64 = 256;

/// Account of a session, which is closed with it.
pub(super) struct Memory {
    pub account: Arc<Account>,
    /// Size of the heap of the process when the SQL connection was last estimated; 0 if it never was.
    estimated_at: u64,
}

impl Memory {
    pub fn new(account: &Arc<Account>) -> Memory {
        Memory { account: account.clone(), estimated_at: 0 }
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        self.account.close();
    }
}

impl Session {
    /// Shows the account to operators, and makes the certificate its tenant.
    pub(super) fn open_account(&self) {
        self.activity.account.get_or_init(|| self.memory.account.clone());
        self.activity.socket.get_or_init(|| Arc::downgrade(&self.client) as Weak<dyn WatchedClient>);
        self.memory
            .account
            .set_tenant(self.client.certificate.as_ref().map(|certificate| &certificate.names));
    }

    /// Makes a database the tenant of the session, unless the certificate is limited to some databases.
    pub(super) fn note_tenant(&self, database: &[u8]) {
        if self.client.rights.everywhere().is_some() {
            self.memory.account.set_tenant(database);
        }
    }

    /// Updates the account of a connection whose allocations cannot be counted.
    pub(super) fn estimate_memory(&mut self) {
        let Memory { account, estimated_at } = &mut self.memory;
        let limit = self.gateway.resources.registry.vfs().memory_budget().limit_of(Pool::Heap);
        let size = match &self.databases.sql {
            Some(sql) => sql.estimate_memory(estimated_at, limit / ESTIMATE_STEP_DIVISOR),
            None => (std::mem::take(estimated_at) != 0).then_some(0),
        };
        size.into_iter().for_each(|size| account.set_heap_size(size));
    }

    /// Carries out an order. No query may be open.
    pub(super) fn free_memory(&mut self, order: Order) {
        match order {
            Order::ShrinkCaches => self.databases.sql.iter().for_each(DatabaseConnection::shrink_caches),
            Order::Evict => {
                self.gateway.records.note_eviction(&self.activity);
                self.databases.close();
                self.rollback = Some(failure::EVICTED);
            }
        }
        self.estimate_memory();
    }
}
