//! Accounts for the memory that one client connection uses, and frees that memory when the node asks for it.
//!
//! A node has a budget for the memory that its clients can make it allocate. Each connection has an
//! [`Account`] in that budget, which this file keeps up to date.
//!
//! When the budget is used up, the node refuses more memory to the client that holds the most. A client could
//! evade that by spreading its work over many connections. So the node adds up the accounts of related
//! connections, and calls such a group a *tenant*. Normally, all connections to the same database form a
//! tenant. But if a client's TLS certificate gives access only to particular databases, all connections with
//! that certificate form a tenant. This file assigns each connection to its tenant.
//!
//! When memory runs short, the node tells a connection to empty its caches, or *evicts* the connection, which
//! closes its databases and rolls back its transaction. The client still believes that its transaction is
//! open, so its remaining statements would be committed one by one. To prevent that, the client's next
//! request gets an error, and then the connection is closed.

use std::sync::{Arc, Weak};

use super::GatewaySession;
use crate::db::WatchedClient;
use crate::memory_budget::{Account, MemoryCommand, MemoryPool};
use crate::wire::failure;

/// A connection's memory is estimated again only when SQLite's heap has changed by its limit divided by this
/// number. An estimate is expensive, because SQLite walks all statements.
const ESTIMATE_STEP_DIVISOR: u64 = 256;

/// A session's account in the memory budget. Dropping this value closes the account.
///
/// If the session is evicted during a transaction, its client is treated as after a transaction timeout.
pub(super) struct SessionMemory {
    pub account: Arc<Account>,
    /// Size of SQLite's whole heap when the SQL connection was last estimated, or 0 if it never was.
    estimated_at: u64,
}

impl SessionMemory {
    pub fn new(account: &Arc<Account>) -> SessionMemory {
        SessionMemory { account: account.clone(), estimated_at: 0 }
    }
}

impl Drop for SessionMemory {
    fn drop(&mut self) {
        self.account.close();
    }
}

impl GatewaySession {
    /// Makes the session's account and socket available to the status tables and to eviction. Sets the
    /// client's certificate as the tenant.
    pub(super) fn open_account(&self) {
        self.activity.account.get_or_init(|| self.memory.account.clone());
        self.activity.socket.get_or_init(|| Arc::downgrade(&self.client) as Weak<dyn WatchedClient>);
        self.memory
            .account
            .set_tenant(self.client.certificate.as_ref().map(|certificate| &certificate.names));
    }

    /// Sets `database` as the session's tenant. If the client has rights only on particular databases, its
    /// certificate remains the tenant.
    pub(super) fn note_tenant(&self, database: &[u8]) {
        if self.client.grant.rights.everywhere().is_some() {
            self.memory.account.set_tenant(database);
        }
    }

    /// Updates the account with an estimate of the SQL connection's memory. This is needed only if SQLite's
    /// allocations cannot be counted exactly.
    pub(super) fn estimate_memory(&mut self) {
        let SessionMemory { account, estimated_at } = &mut self.memory;
        let limit = self.gateway.resources.registry.vfs().memory_budget().limit_of(MemoryPool::Heap);
        let size = match &self.databases.sql {
            Some(sql) => sql.estimate_memory(estimated_at, limit / ESTIMATE_STEP_DIVISOR),
            None => (std::mem::take(estimated_at) != 0).then_some(0),
        };
        if let Some(size) = size {
            account.set_heap_size(size);
        }
    }

    /// Carries out the node's request to shrink the caches or to evict this session. No query may be open.
    pub(super) fn free_memory(&mut self, order: MemoryCommand) {
        match order {
            MemoryCommand::ShrinkCaches => {
                if let Some(connection) = &mut self.databases.sql {
                    connection.shrink_caches();
                }
            }
            MemoryCommand::Evict => {
                self.gateway.records.note_eviction(&self.activity);
                self.databases.close();
                self.rollback = Some(failure::EVICTED);
            }
        }
        self.estimate_memory();
    }
}
