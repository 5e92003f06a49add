//! Keeps those limits of a node up to date that depend on how much memory there is.
//!
//! * [`watch_memory`] measures the node's own memory. The result is the limit for the total size of the
//!   databases (`vfs/growth_limit.rs`). Without a memory budget, it is also the limit for the requests and
//!   results that the node holds for its clients. The task warns when the databases come near their limit.
//! * [`ask_servers`] asks the other voters and stand-bys for their limits. A follower must apply whatever is
//!   committed, so only the leader can protect a follower that has less memory.
//!
//! A server that does not report a limit restricts nobody. It may be down, or run C dqlite. So an operator
//! who prefers growth to a small server can stop that server.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dqlite_protocol::system_memory;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::membership::identity::decode_pages_max;
use super::report::NodeRecords;
use super::shared::NodeHandles;
use crate::config::{MEMORY_BUDGET_MIN, PAGE_SIZE};
use crate::defaults::Defaults;
use crate::memory_budget::MemoryPool;
use crate::raft::{ConfiguredServer, RaftRole, ServerId};
use crate::vfs::Vfs;
use crate::wire::address_change::MoveAction;
use crate::wire::request::{Request, ServerIdAndAddress};
use crate::wire::response::Response;

/// Interval at which [`ask_servers`] checks whether it has work.
const PERIOD: Duration = Duration::from_secs(1);
/// Number of periods of housekeeping after which the memory is measured even if this node has not used more
/// of it.
const IDLE_PERIODS: u32 = 10;
/// Number of periods without a shortage after which the next shortage is logged again.
const CALM_PERIODS: u32 = 60;
/// Time for which a server may take to report its limit.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of consecutive questions without an answer after which a server's limit is forgotten. A server
/// that is merely busy must stay protected.
const MISSES_MAX: u32 = 5;
/// Smallest change of the databases' size, in pages (1 MiB), after which the servers are asked again.
const CHANGE_PAGES_MIN: u64 = 256;
/// Larger databases must change by their size divided by this number.
const CHANGE_DIVISOR: u64 = 16;

/// Describes the shortage and its remedies if the databases are near this node's limit.
pub fn shortage(vfs: &Vfs, defaults: &Defaults) -> Option<String> {
    let growth = vfs.growth_limit();
    let pages_max = growth.own_max().filter(|pages_max| growth.is_near(*pages_max))?;
    let mebibytes = |pages: u64| (pages * PAGE_SIZE as u64) >> 20;
    let consequence = if defaults.limits_growth {
        "commits that make a database grow are refused"
    } else {
        "the kernel may kill the process"
    };
    let disk_mode = defaults.disk_mode_advice.filter(|_| !vfs.page_store().is_on_disk());
    Some(format!(
        "the databases take {} MiB, and the memory suffices for {} MiB. Beyond that, {consequence}. Provide \
         more memory, {}or delete data and run VACUUM",
        mebibytes(growth.pages()),
        mebibytes(pages_max),
        disk_mode.map(|advice| format!("{advice}, ")).unwrap_or_default()
    ))
}

/// Measures the memory, and updates the limit of the databases. With `limits_buffers`, also limits the
/// requests and results of clients to half of the memory that is available to them.
pub fn measure(vfs: &Vfs, limits_buffers: bool) {
    let staged_pages: usize = vfs.staged().names().iter().map(|name| vfs.staged().count(name)).sum();
    vfs.growth_limit().measure(staged_pages as u64, vfs.page_store().is_on_disk());
    if !limits_buffers {
        return;
    }
    if let Some(free_bytes) = system_memory::free_bytes(true) {
        let budget = vfs.memory_budget();
        let available_bytes = budget.used(MemoryPool::Buffers) + free_bytes;
        budget.set_measured_limit(available_bytes.max(MEMORY_BUDGET_MIN) / 2);
    }
}

/// Calls [`measure`] regularly, and warns of each [`shortage`]. Runs until the node stops.
pub async fn watch_memory(
    vfs: Arc<Vfs>,
    records: Arc<NodeRecords>,
    defaults: Defaults,
    limits_buffers: bool,
) {
    let mut last_usage = (0, 0);
    let mut idle_periods = 0;
    let mut calm_periods = CALM_PERIODS;
    loop {
        let periods = records.housekeeping.next_round().await;
        let usage = (vfs.growth_limit().pages(), vfs.memory_budget().used(MemoryPool::Buffers));
        idle_periods += periods;
        if usage != last_usage || calm_periods == 0 || idle_periods >= IDLE_PERIODS {
            measure(&vfs, limits_buffers);
            last_usage = usage;
            idle_periods = 0;
        }
        if let Some(shortage) = shortage(&vfs, &defaults) {
            if calm_periods >= CALM_PERIODS {
                records.journal.warn(format!("memory is short: {shortage}"));
            }
            calm_periods = 0;
            records.housekeeping.note_activity();
        } else {
            calm_periods = calm_periods.saturating_add(periods);
        }
    }
}

/// The limits that other servers have reported, in pages, each with the number of questions since.
#[derive(Default)]
struct ReportedLimits(HashMap<ServerId, (u64, u32)>);

impl ReportedLimits {
    /// Records one round of questions. `answers` has an element for each server that holds the databases.
    fn update(&mut self, answers: &[(ServerId, Option<u64>)]) {
        let earlier = std::mem::take(&mut self.0);
        for &(id, answer) in answers {
            let kept = earlier.get(&id).map(|&(pages, misses)| (pages, misses + 1));
            let limit = answer.map(|pages| (pages, 0)).or(kept.filter(|(_, misses)| *misses < MISSES_MAX));
            self.0.extend(limit.map(|limit| (id, limit)));
        }
    }

    fn smallest(&self) -> Option<u64> {
        self.0.values().map(|(pages, _)| *pages).min()
    }
}

/// Keeps the smallest limit of the other voters and stand-bys up to date. Runs until the node stops.
///
/// Followers ask too, so that a new leader knows the limits from its first commit on.
/// The servers of an idle cluster with enough memory open no connections.
pub async fn ask_servers(shared: NodeHandles) {
    let growth = shared.resources.registry.vfs().growth_limit();
    let mut limits = ReportedLimits::default();
    let mut pages_when_asked = 0;
    let mut asked_as_leader = Vec::new();
    loop {
        sleep(PERIOD).await;
        let mut servers = shared.membership.servers();
        servers.retain(|server| server.role != RaftRole::Spare);
        let Some(own) = servers.iter().position(|server| server.id == shared.membership.own_id()) else {
            continue;
        };
        servers.remove(own);
        let is_leading = shared.resources.leadership.is_leading();
        let followers: Vec<_> = servers.iter().filter(|_| is_leading).map(|server| server.id).collect();
        let is_near = growth.take_refusal() || limits.smallest().is_some_and(|pages| growth.is_near(pages));
        let pages = growth.pages();
        let has_changed = pages.abs_diff(pages_when_asked) >= CHANGE_PAGES_MIN.max(pages / CHANGE_DIVISOR);
        if has_changed || is_near || is_leading && followers != asked_as_leader {
            let mut questions = JoinSet::new();
            for server in servers {
                let shared = shared.clone();
                questions.spawn(async move { (server.id, ask(&shared, &server).await) });
            }
            limits.update(&questions.join_all().await);
            growth.set_others_max(limits.smallest());
            pages_when_asked = pages;
        }
        asked_as_leader = followers;
    }
}

/// Returns the limit that `server` reports in its response to IDENTIFY.
async fn ask(shared: &NodeHandles, server: &ConfiguredServer) -> Option<u64> {
    let mut caller = shared.call(&server.address, Instant::now() + ANSWER_TIMEOUT).await.ok()?;
    let nobody = ServerIdAndAddress { id: 0, address: Bytes::new() };
    match caller.call(&Request::Moves(MoveAction::Identify, nobody)).await {
        Ok(Response::Files(files)) => decode_pages_max(&files),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_outlasts_a_few_missing_answers_but_not_the_role_of_its_server() {
        let (small, large) = (ServerId(1), ServerId(2));
        let mut limits = ReportedLimits::default();
        limits.update(&[(small, Some(10)), (large, Some(20))]);
        for _ in 0..MISSES_MAX {
            assert_eq!(limits.smallest(), Some(10));
            limits.update(&[(small, None), (large, Some(20))]);
        }
        assert_eq!(limits.smallest(), Some(20));
        limits.update(&[(small, None)]);
        assert_eq!(limits.smallest(), None);
    }
}
