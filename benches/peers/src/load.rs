//! Proposers, and their measurements: throughput, latency and cost.

use crate::gauge::Gauge;
use bytes::Bytes;
use rustix::time::{ClockId, clock_gettime};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Cluster in this process, which has a leader.
pub trait Cluster: Send + Sync + 'static {
    /// Proposes a command and waits until the leader acknowledges it.
    fn propose(&self, payload: Bytes) -> impl Future<Output = Result<(), String>> + Send;
    /// Returns the counters of the disks, beginning with that of the leader. Empty if the cluster has none.
    fn gauges(&self) -> &[Arc<Gauge>];
    /// Checks that the cluster has all commands that it has acknowledged.
    fn check(&self, acknowledged: u64) -> impl Future<Output = Result<(), String>> + Send;
}

/// Settings of a measurement.
#[derive(Clone)]
pub struct Load {
    pub warm_up: Duration,
    pub measured: Duration,
    pub payload: Bytes,
}

/// Results of a measurement.
#[derive(serde::Serialize)]
pub struct Sample {
    pub proposers: usize,
    pub rate: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    /// Processor time of the whole process, with all nodes and proposers, for each command.
    pub cpu_us_op: f64,
    /// Number of commands in each sync of the leader; 0 if it is unknown.
    pub per_sync: f64,
}

/// Runs proposers, each of which makes one proposal at a time. `acknowledged` counts the commands since the
/// start of the cluster.
pub async fn measure<C: Cluster>(
    cluster: &Arc<C>,
    load: &Load,
    proposers: usize,
    acknowledged: &Arc<AtomicU64>,
) -> Result<Sample, String> {
    let begin = Instant::now() + load.warm_up;
    let end = begin + load.measured;
    let mut tasks = JoinSet::new();
    for _ in 0..proposers {
        let cluster = cluster.clone();
        let load = load.clone();
        let acknowledged = acknowledged.clone();
        tasks.spawn(async move { propose_until(&*cluster, load.payload, begin, end, &acknowledged).await });
    }
    tokio::time::sleep_until(begin.into()).await;
    let before = Spent::until_now(&**cluster);
    tokio::time::sleep_until(end.into()).await;
    let after = Spent::until_now(&**cluster);
    let mut latencies_us = Vec::new();
    while let Some(task) = tasks.join_next().await {
        latencies_us.extend(task.map_err(|error| error.to_string())??);
    }
    latencies_us.sort_unstable_by(f64::total_cmp);
    let done = latencies_us.len() as f64;
    let percentile = |part: f64| latencies_us.get((done * part) as usize).copied().unwrap_or_default();
    let syncs = after.syncs - before.syncs;
    Ok(Sample {
        proposers,
        rate: done / load.measured.as_secs_f64(),
        p50_us: percentile(0.5),
        p99_us: percentile(0.99),
        cpu_us_op: (after.cpu_us - before.cpu_us) / done.max(1.0),
        per_sync: if syncs == 0 { 0.0 } else { (after.commands - before.commands) as f64 / syncs as f64 },
    })
}

/// Proposes until the end. Returns the latencies in the measured time, in microseconds.
async fn propose_until<C: Cluster>(
    cluster: &C,
    payload: Bytes,
    begin: Instant,
    end: Instant,
    acknowledged: &AtomicU64,
) -> Result<Vec<f64>, String> {
    let mut latencies_us = Vec::new();
    loop {
        let proposed = Instant::now();
        if proposed >= end {
            return Ok(latencies_us);
        }
        cluster.propose(payload.clone()).await?;
        is_durable(cluster.gauges(), acknowledged.fetch_add(1, Ordering::SeqCst) + 1)?;
        let now = Instant::now();
        if now >= begin && now < end {
            latencies_us.push((now - proposed).as_secs_f64() * 1e6);
        }
    }
}

/// Checks that a majority of the disks has as many commands as were acknowledged. This is sufficient, because
/// logs are prefixes of each other. So all libraries are measured with the same durability.
fn is_durable(gauges: &[Arc<Gauge>], acknowledged: u64) -> Result<(), String> {
    if gauges.is_empty() {
        return Ok(());
    }
    let mut durable: Vec<u64> = gauges.iter().map(|gauge| gauge.commands()).collect();
    durable.sort_unstable();
    let by_majority = durable[(durable.len() - 1) / 2];
    if by_majority < acknowledged {
        return Err(format!(
            "{acknowledged} commands were acknowledged, a majority has {by_majority} on disk"
        ));
    }
    Ok(())
}

struct Spent {
    cpu_us: f64,
    syncs: u64,
    commands: u64,
}

impl Spent {
    fn until_now(cluster: &impl Cluster) -> Spent {
        let cpu = clock_gettime(ClockId::ProcessCPUTime);
        let leader = cluster.gauges().first();
        Spent {
            cpu_us: cpu.tv_sec as f64 * 1e6 + cpu.tv_nsec as f64 / 1e3,
            syncs: leader.map_or(0, |gauge| gauge.syncs()),
            commands: leader.map_or(0, |gauge| gauge.commands()),
        }
    }
}
