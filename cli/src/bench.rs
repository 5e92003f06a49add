//! Implements `dqlite bench`, which measures the throughput and the latency of a running cluster.
//!
//! The command gives an operator a quick idea of what the cluster's disks and network can do. It creates the
//! table `dqlite_bench`, and runs two phases of equal length. In the first phase, several concurrent clients
//! insert rows, each row in a transaction of its own. In the second phase, they read those rows by primary
//! key. Each client waits for the response before it sends its next request.
//!
//! For each phase, the command prints the requests per second, and the median, 99th percentile and maximum
//! latency. The table is dropped at the end, even after an error or Ctrl-C.

use std::time::Duration;

use anyhow::{Result, bail};
use dqlite::tooling::units;
use dqlite::{Database, Error, params};
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::arguments::{ClusterArguments, explained, runtime};
use crate::error::render;
use crate::foreign_messages;
use crate::interruption::Leftover;
use crate::output::table::aligned;
use crate::output::{CommandOutcome, failed, print_json};
use crate::subcommand::{ClusterUse, Properties, Subcommand};

const TABLE: &str = "dqlite_bench";

/// Measures how fast a running cluster writes and reads
///
/// The benchmark has two phases. First, several clients insert rows, one row per transaction. Then the
/// clients read those rows by primary key. Each client waits for a response before it sends its next request.
/// The rows are stored in a table named dqlite_bench, which the command drops at the end.
///
/// Example: dqlite bench -s 10.0.0.1:9001 --clients 1
#[derive(clap::Args)]
pub struct BenchArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Name of the database in which the benchmark creates its table
    #[arg(default_value = "bench")]
    database: String,
    /// Number of clients that send requests concurrently, from 1 to 1000
    #[arg(long, value_name = "NUMBER", default_value_t = 16)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=1000))]
    clients: u64,
    /// Duration of each of the benchmark's two phases, writing and reading, for example 2m. A number without
    /// a unit means seconds
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration)]
    seconds: Duration,
    /// Size of each row that the benchmark inserts, for example 4KiB. A number without a unit means bytes
    #[arg(long, value_name = "SIZE", default_value_t = 100, value_parser = row_size)]
    size: u64,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// Parses the duration of a phase. The duration is limited because the latency of every request is kept in
/// memory.
fn duration(text: &str) -> Result<Duration> {
    let duration = units::positive_duration(text).map_err(anyhow::Error::msg)?;
    if duration.as_secs_f64() > 600.0 {
        bail!("it must be at most 10m");
    }
    Ok(duration)
}

fn row_size(text: &str) -> Result<u64> {
    let size = units::size_in(text, 1).map_err(anyhow::Error::msg)?;
    if !(1..=1 << 20).contains(&size) {
        bail!("it must be from 1B to 1MiB");
    }
    Ok(size)
}

/// The output of `--json`.
#[derive(Serialize)]
struct BenchJson {
    clients: u64,
    size: u64,
    writes: PhaseJson,
    reads: PhaseJson,
}

#[derive(Serialize)]
struct PhaseJson {
    per_second: u64,
    median_us: u64,
    p99_us: u64,
    longest_us: u64,
}

/// The kind of request that the clients send in one phase.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Write {
        size: i64,
    },
    /// Reads rows whose ids are between 1 and `last`.
    Read {
        last: i64,
    },
}

/// The result of one phase.
struct Measurement {
    /// Latency of each request in microseconds, in ascending order.
    times_us: Vec<u32>,
    elapsed: Duration,
}

impl Subcommand for BenchArguments {
    fn properties(&mut self) -> Properties<'_> {
        Properties::connecting(&mut self.cluster, ClusterUse::General)
    }
}

/// Runs the benchmark and prints the results.
pub fn run(arguments: &BenchArguments) -> CommandOutcome {
    let measured = arguments.cluster.builder().and_then(|builder| {
        let client = builder.pool_size(arguments.clients as usize).build();
        let database = client.database(&arguments.database);
        runtime()?.block_on(measure(arguments, &database))
    });
    match measured {
        Ok([writes, reads]) if arguments.json => {
            let BenchArguments { clients, size, .. } = *arguments;
            print_json(&BenchJson { clients, size, writes: writes.figures(), reads: reads.figures() });
            CommandOutcome::Good
        }
        Ok([writes, reads]) => {
            let BenchArguments { clients, size, .. } = arguments;
            println!("{clients} clients, rows of {size} bytes\n");
            let heading = ["", "PER SECOND", "MEDIAN", "99 %", "LONGEST"].map(str::to_owned).to_vec();
            print!("{}", aligned([heading, writes.row("writes"), reads.row("reads")]));
            CommandOutcome::Good
        }
        Err(problem) => failed(arguments.json, &render(&problem)),
    }
}

/// Creates the table, runs the write phase and the read phase, and drops the table.
async fn measure(arguments: &BenchArguments, database: &Database) -> Result<[Measurement; 2]> {
    let name = database.name();
    let left = Leftover::new(format!(
        "The database {name} may still have the table {TABLE}. To remove it, enter in the shell: DROP TABLE \
         {TABLE}"
    ));
    let sql = format!("CREATE TABLE {TABLE} (id INTEGER PRIMARY KEY, value BLOB)");
    match database.execute(&sql, params![]).await {
        Err(Error::Sql(refusal)) if foreign_messages::is_existing_table(&refusal.message) => {
            let text = "another benchmark is running in this database, or an earlier one was interrupted. If \
                        no benchmark is running, enter in the shell";
            bail!("{text}: DROP TABLE {TABLE}");
        }
        Err(error @ Error::Unknown(_)) => return Err(left.after(explained(error))),
        created => created.map_err(explained)?,
    };
    let measured = async {
        let writes = all_clients(arguments, database, Work::Write { size: arguments.size as i64 }).await?;
        let last = database.query_as(&format!("SELECT max(id) FROM {TABLE}"), params![]).await?[0];
        Ok::<_, Error>([writes, all_clients(arguments, database, Work::Read { last }).await?])
    };
    let sql = format!("DROP TABLE {TABLE}");
    let undo = async {
        database.execute(&sql, params![]).await.map_err(explained)?;
        Ok(())
    };
    let (measured, dropped) = left.undone_after(measured, undo).await;
    dropped.and(measured.map_err(explained))
}

/// Runs one phase with all clients. Fails as soon as one request fails.
async fn all_clients(
    arguments: &BenchArguments,
    database: &Database,
    work: Work,
) -> Result<Measurement, Error> {
    let begun = Instant::now();
    let end = begun + arguments.seconds;
    let mut clients = JoinSet::new();
    for client in 0..arguments.clients {
        clients.spawn(one_client(database.clone(), work, client as i64, end));
    }
    let mut times_us = Vec::new();
    while let Some(done) = clients.join_next().await {
        let done = done.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()));
        times_us.extend(done?);
    }
    times_us.sort_unstable();
    Ok(Measurement { times_us, elapsed: begun.elapsed() })
}

/// Sends requests one after the other until `end`, and returns their latencies in microseconds.
async fn one_client(database: Database, work: Work, client: i64, end: Instant) -> Result<Vec<u32>, Error> {
    let write = format!("INSERT INTO {TABLE}(value) VALUES (zeroblob(?))");
    let read = format!("SELECT value FROM {TABLE} WHERE id = ?");
    let mut times_us = Vec::new();
    let mut id = client;
    loop {
        let begun = Instant::now();
        if begun >= end {
            return Ok(times_us);
        }
        match work {
            Work::Write { size } => {
                database.execute(&write, params![size]).await?;
            }
            Work::Read { last } => {
                // A large prime step spreads the reads over the table, and keeps consecutive reads far apart.
                id = (id + 7919) % last;
                database.query(&read, params![id + 1]).await?;
            }
        }
        times_us.push(u32::try_from(begun.elapsed().as_micros()).unwrap_or(u32::MAX));
    }
}

impl Measurement {
    fn per_second(&self) -> f64 {
        self.times_us.len() as f64 / self.elapsed.as_secs_f64()
    }

    /// Returns a latency percentile in milliseconds. `share` is between 0 and 1, for example 0.5 for the
    /// median.
    fn share_ms(&self, share: f64) -> f64 {
        let last = self.times_us.len().saturating_sub(1);
        let time = self.times_us.get((last as f64 * share).round() as usize);
        f64::from(time.copied().unwrap_or(0)) / 1000.0
    }

    fn row(&self, name: &str) -> Vec<String> {
        let times = [0.5, 0.99, 1.0].map(|share| format!("{:.1} ms", self.share_ms(share)));
        let mut cells = vec![name.to_owned(), format!("{:.0}", self.per_second())];
        cells.extend(times);
        cells
    }

    fn figures(&self) -> PhaseJson {
        let us = |share| (self.share_ms(share) * 1000.0).round() as u64;
        let per_second = self.per_second().round() as u64;
        PhaseJson { per_second, median_us: us(0.5), p99_us: us(0.99), longest_us: us(1.0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_those_that_a_share_of_the_requests_did_not_exceed() {
        let times_us = (1..=101).map(|number| number * 1000).collect();
        let measured = Measurement { times_us, elapsed: Duration::from_secs(2) };
        assert_eq!(measured.row("writes"), ["writes", "50", "51.0 ms", "100.0 ms", "101.0 ms"]);
        let none = Measurement { times_us: Vec::new(), elapsed: Duration::from_secs(1) };
        assert_eq!(none.row("reads"), ["reads", "0", "0.0 ms", "0.0 ms", "0.0 ms"]);
    }
}
