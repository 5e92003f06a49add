//! Answers a node's HTTP requests for monitoring: `/metrics`, `/healthz` and `/readyz`.
//!
//! `/metrics` returns metrics in the text format of Prometheus. `/healthz` fails if the node has halted after
//! a fatal error. `/readyz` also fails if the node has no leader, or has not caught up with its leader.
//!
//! A node already describes itself in status tables, such as `dqlite_status`, which clients read with SQL.
//! Nearly every metric is computed from a column of these tables at the time of the request, so the metrics
//! and the tables agree. The constant `METRICS` maps the columns to metric names.
//!
//! The module writes the text format itself, which is just one line for each value. The usual Prometheus
//! crates keep a registry of values that the program updates, and that registry would have to be refilled for
//! each request.

use super::ReportSources;
use super::names::distinct;
use super::tables::stages;
use crate::net::http::HttpResponse;
use crate::sqlite::{TableCell, TableRows, VirtualTable};
use crate::wire::request::STATUS_TABLES;
use dqlite_protocol::lock_database::is_lock_database;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Rule by which a metric is computed from the rows of a table. The strings are column names.
#[derive(Clone, Copy)]
enum MetricRule {
    /// One sample for each row: the number in the column.
    Number(&'static str),
    /// One sample for each row: the milliseconds in the column, converted to seconds.
    Seconds(&'static str),
    /// One sample for each row: the value 1, with the contents of these columns as labels.
    Names(&'static [&'static str]),
    /// The number of rows.
    Count,
    /// The sum of the column.
    Sum(&'static str),
    /// A counter: the largest number in a column whose values never decrease.
    Total(&'static str),
    /// A counter like `Total`, converted from milliseconds to seconds.
    TotalSeconds(&'static str),
    /// The largest number of milliseconds in the column, converted to seconds.
    LongestSeconds(&'static str),
    /// One sample for each distinct text in the second column: the smallest number of milliseconds in the
    /// first column, converted to seconds.
    ShortestSecondsBy(&'static str, &'static str),
    /// One sample for each row: 1 if the column is not NULL, and 0 otherwise.
    IsSet(&'static str),
}
use MetricRule::{
    Count, IsSet, LongestSeconds, Names, Number, Seconds, ShortestSecondsBy, Sum, Total, TotalSeconds,
};

/// Largest number of rows of one table, such as servers or databases, that get samples of their own. This
/// limits the size of a response.
const METRICS_ROWS_MAX: usize = 1000;

/// The metrics that are derived from one table: the table's name, the columns that label the samples of each
/// row, and the name, rule and help text of each metric.
///
/// The names of metrics must never change, because dashboards and alerts rely on them.
type Metrics = (&'static str, &'static [&'static str], &'static [(&'static str, MetricRule, &'static str)]);

const METRICS: [Metrics; 7] = [
    (
        "dqlite_status",
        &[],
        &[
            (
                "dqlite_info",
                Names(&["version", "sqlite_version", "build"]),
                "Versions of this library and of SQLite.",
            ),
            ("dqlite_cluster", Names(&["cluster_id", "cluster_id_state"]), "Id of the cluster."),
            ("dqlite_role", Names(&["role"]), "Role of this node."),
            ("dqlite_state", Names(&["state"]), "Raft state of this node."),
            ("dqlite_term", Number("term"), "Number of the newest election that this node knows."),
            (
                "dqlite_leader",
                Names(&["leader_id", "leader_address"]),
                "Leader that this node knows. Absent if it knows none.",
            ),
            ("dqlite_last_index", Number("last_index"), "Newest entry in the log."),
            ("dqlite_stored_index", Number("stored_index"), "Newest entry on the disk of this node."),
            ("dqlite_commit_index", Number("commit_index"), "Newest entry known to be committed."),
            ("dqlite_applied_index", Number("applied_index"), "Newest entry in the databases."),
            ("dqlite_snapshot_index", Number("snapshot_index"), "Newest entry in a snapshot."),
            ("dqlite_disk_full", Number("disk_full"), "Whether the disk of the data directory is full."),
            ("dqlite_fault", IsSet("fault"), "Whether this node has stopped working."),
            ("dqlite_not_ready", IsSet("not_ready"), "Whether the cluster cannot count on this node."),
            ("dqlite_lost_commits", IsSet("lost_commits"), "Whether it keeps commits that a leader lacked."),
            ("dqlite_damaged_files", Number("damaged_files"), "Files that were damaged within the last day."),
            ("dqlite_replicas_differ", IsSet("divergence"), "Whether nodes have different data."),
            (
                "dqlite_quorum_in_one_domain",
                IsSet("quorum_domain"),
                "Whether the loss of one failure domain, such as a zone, would cost the quorum.",
            ),
            ("dqlite_scrub_age_seconds", Seconds("scrub_age_ms"), "Time since the last pass of the scrub."),
            ("dqlite_unusable_file", IsSet("unusable_file"), "Whether a changed file of TLS has a mistake."),
            ("dqlite_rights", Names(&["rights_digest", "allow_digest"]), "Checksums of the clients' rights."),
            (
                "dqlite_rights_problem",
                IsSet("rights_problem"),
                "Whether a revocation fails, or the file of rights is missing.",
            ),
            ("dqlite_uptime_seconds", Seconds("uptime_ms"), "Time since the start."),
            (
                "dqlite_certificate_remaining_seconds",
                Seconds("certificate_remaining_ms"),
                "Time until the certificate of this node expires, or that of its authority.",
            ),
            ("dqlite_read_leases", Number("read_leases"), "Read leases that SQLite programs hold."),
            (
                "dqlite_read_leases_granted_total",
                Total("read_leases_granted"),
                "Read leases since the start.",
            ),
            ("dqlite_read_leases_lapsed_total", Total("read_leases_lapsed"), "Those that were not returned."),
            ("dqlite_recalls_total", Total("recalls"), "Writes that have waited for read leases."),
            ("dqlite_recall_seconds_total", TotalSeconds("recall_ms"), "Time that they have waited."),
            ("dqlite_history_size_bytes", Number("history_size"), "Earlier pages kept for SQLite programs."),
            ("dqlite_old_pages_size_bytes", Number("old_pages_size"), "Older pages kept for slow readers."),
            ("dqlite_heap_size_bytes", Number("heap_size"), "Memory of SQLite that clients hold."),
            ("dqlite_heap_limit_bytes", Number("heap_limit"), "Limit of that memory."),
            ("dqlite_buffers_size_bytes", Number("buffers_size"), "Large requests, rows and transactions."),
            ("dqlite_buffers_limit_bytes", Number("buffers_limit"), "Limit of their memory."),
            ("dqlite_memory_refusals_total", Total("memory_refusals"), "Allocations that were refused."),
            ("dqlite_memory_evictions_total", Total("memory_evictions"), "Clients ended for their memory."),
            ("dqlite_databases_size_bytes", Number("databases_size"), "Total size of the databases."),
            ("dqlite_databases_limit_bytes", Number("databases_limit"), "Size that fits into the memory."),
            ("dqlite_memory_short", IsSet("memory_shortage"), "Whether the databases are near that limit."),
            ("dqlite_commit_ids", Number("commit_ids"), "Transactions whose outcome this node can tell."),
            ("dqlite_page_commits_total", Total("page_commits"), "Commits of SQLite programs."),
            ("dqlite_page_commits_repeated_total", Total("page_commits_repeated"), "Repetitions of these."),
            (
                "dqlite_page_commits_conflicting_total",
                Total("page_commits_conflicting"),
                "Commits refused because of an old version.",
            ),
            (
                "dqlite_page_commits_malformed_total",
                Total("page_commits_malformed"),
                "Commits refused because of their pages.",
            ),
        ],
    ),
    (
        "dqlite_servers",
        &["id", "address"],
        &[
            ("dqlite_server_role", Names(&["id", "address", "role"]), "Role of each node."),
            ("dqlite_server_silence_seconds", Seconds("heard_ms"), "Time since the last message of a node."),
            ("dqlite_server_match_index", Number("match_index"), "Newest entry on its disk. Leader only."),
            ("dqlite_server_lag_entries", Number("lag"), "Entries that a node lacks. Leader only."),
            ("dqlite_server_lag_bytes", Number("lag_size"), "Size of these entries. Leader only."),
            ("dqlite_server_lag_seconds", Seconds("lag_ms"), "Age of the oldest of them. Leader only."),
            ("dqlite_server_transfer", Names(&["id", "address", "transfer"]), "Catch-up in progress."),
        ],
    ),
    (
        "dqlite_connections",
        &[],
        &[
            ("dqlite_connections", Count, "Connections of clients."),
            ("dqlite_connections_busy", Sum("busy"), "Connections with a request in progress."),
            ("dqlite_connections_in_transaction", Sum("in_transaction"), "Connections in a transaction."),
            ("dqlite_connections_page_clients", Sum("page_client"), "Connections of SQLite programs."),
            (
                "dqlite_client_certificate_remaining_seconds",
                ShortestSecondsBy("certificate_remaining_ms", "certificate"),
                "Time until the certificate of a connected client expires.",
            ),
        ],
    ),
    (
        "dqlite_blockers",
        &["database", "transaction_id", "address", "certificate", "program", "pid"],
        &[
            ("dqlite_blockers", Count, "Transactions that have kept other writers out for some seconds."),
            ("dqlite_blocker_seconds", Seconds("blocking_ms"), "Time for which one of them has done so."),
            ("dqlite_blocker_age_seconds", Seconds("age_ms"), "Time since it began to write."),
        ],
    ),
    (
        "dqlite_databases",
        &["name"],
        &[
            ("dqlite_databases", Count, "Databases."),
            ("dqlite_database_size_bytes", Number("size"), "Size of a database."),
            ("dqlite_database_size_limit_bytes", Number("size_limit"), "Size to which it may grow."),
            ("dqlite_database_client_memory_bytes", Number("client_memory"), "Memory that its clients hold."),
            ("dqlite_database_wal_size_bytes", Number("wal_size"), "Size of its changes since a checkpoint."),
            (
                "dqlite_database_pending_transactions",
                Number("pending_transactions"),
                "Transactions that were executed and are not committed yet.",
            ),
            ("dqlite_database_pending_size_bytes", Number("pending_size"), "Size of their changes."),
            (
                "dqlite_database_damaged",
                IsSet("damaged_page"),
                "Whether broken memory has changed a database.",
            ),
            (
                "dqlite_database_backup_age_seconds",
                Seconds("backup_age_ms"),
                "Age of the continuous backup that is furthest behind, or else of the newest copy.",
            ),
        ],
    ),
    (
        "dqlite_statements",
        &[],
        &[
            ("dqlite_statements", Count, "Requests that use a database now."),
            (
                "dqlite_statement_longest_seconds",
                LongestSeconds("running_ms"),
                "Longest time of one of them.",
            ),
        ],
    ),
    ("dqlite_events", &[], &[("dqlite_events_total", Total("number"), "Events since the start.")]),
];

/// Computes the responses of the node's HTTP endpoint.
pub struct Monitor {
    /// The parts of the node that are reported on.
    pub sources: ReportSources,
    /// The node's status tables, in the order of [`STATUS_TABLES`].
    pub tables: Vec<Arc<VirtualTable>>,
}

impl Monitor {
    /// Returns the response to an HTTP request for `path`.
    pub fn answer(&self, path: &str) -> HttpResponse {
        let state = |problem: Option<String>| match problem {
            None => HttpResponse::line(200, "ok"),
            Some(problem) => HttpResponse::line(503, &problem),
        };
        match path {
            "/metrics" => {
                let content_type = "text/plain; version=0.0.4; charset=utf-8";
                HttpResponse { status: 200, content_type, body: self.metrics() }
            }
            "/healthz" => state(self.sources.fence.reason()),
            "/readyz" => state(
                self.sources
                    .fence
                    .reason()
                    .or_else(|| Some(self.sources.records.why_not_ready()?.to_string())),
            ),
            _ => HttpResponse::line(404, "there are /metrics, /healthz and /readyz"),
        }
    }

    fn metrics(&self) -> String {
        let mut out = String::new();
        for (table, labels, metrics) in METRICS {
            let Some(table) = STATUS_TABLES.iter().position(|name| *name == table) else { continue };
            let content = MetricsTable::of(&self.tables[table], labels);
            for (name, value, description) in metrics {
                content.write(&mut out, name, *value, description);
            }
        }
        let latency = &self.sources.latency;
        begin(&mut out, "dqlite_slow_requests_total", "counter", "Requests above the limit for slow ones.");
        line(&mut out, "dqlite_slow_requests_total", "", latency.slow.load(Ordering::Relaxed) as f64);
        begin(&mut out, "dqlite_latency_seconds", "histogram", "Durations of requests and their stages.");
        for (stage, histogram) in stages(latency) {
            let found = histogram.distribution();
            let labels = format!("stage=\"{stage}\"");
            for (limit, count) in found.up_to() {
                let labels = format!("{labels},le=\"{}\"", limit.as_secs_f64());
                line(&mut out, "dqlite_latency_seconds_bucket", &labels, count as f64);
            }
            let all = format!("{labels},le=\"+Inf\"");
            line(&mut out, "dqlite_latency_seconds_bucket", &all, found.count as f64);
            line(&mut out, "dqlite_latency_seconds_sum", &labels, found.total.as_secs_f64());
            line(&mut out, "dqlite_latency_seconds_count", &labels, found.count as f64);
        }
        out
    }
}

/// The rows of one status table, computed once for all its metrics.
struct MetricsTable {
    columns: Vec<&'static str>,
    rows: TableRows,
    /// Encoded labels of each row.
    labels: Vec<String>,
}

impl MetricsTable {
    fn of(table: &VirtualTable, labels: &[&str]) -> MetricsTable {
        let mut content =
            MetricsTable { columns: table.columns().collect(), rows: table.rows(), labels: Vec::new() };
        if labels == ["name"] {
            // Leave out the internal databases that hold the locks of `dqlite run`, unless they are damaged.
            // They have no backups, and nothing else about them is worth an alert.
            let rows = std::mem::take(&mut content.rows).into_iter().filter(|row| {
                let is_lock =
                    matches!(content.cell(row, "name"), TableCell::Text(name) if is_lock_database(name));
                !is_lock || content.number(row, "damaged_page").is_some()
            });
            content.rows = rows.collect();
        }
        let shown = content.rows.iter().take(METRICS_ROWS_MAX);
        content.labels = shown.map(|row| content.encode_labels(row, labels)).collect();
        content
    }

    fn cell<'a>(&self, row: &'a [TableCell], column: &str) -> &'a TableCell {
        let number = self.columns.iter().position(|name| *name == column);
        number.and_then(|number| row.get(number)).unwrap_or(&TableCell::Null)
    }

    fn number(&self, row: &[TableCell], column: &str) -> Option<f64> {
        match self.cell(row, column) {
            TableCell::Integer(number) => Some(*number as f64),
            TableCell::Null | TableCell::Text(_) => None,
        }
    }

    /// Formats these columns of `row` as Prometheus labels. The values must be escaped, because they may be
    /// names that clients have chosen.
    fn encode_labels(&self, row: &[TableCell], columns: &[&str]) -> String {
        let label = |column: &&str| {
            let value = match self.cell(row, column) {
                TableCell::Null => String::new(),
                TableCell::Integer(number) => number.to_string(),
                // The format has an escape sequence for a newline, but none for other control characters.
                TableCell::Text(text) => distinct(text, |c| c == '\n' || !c.is_control()),
            };
            let value = value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            format!("{column}=\"{value}\"")
        };
        columns.iter().map(label).collect::<Vec<_>>().join(",")
    }

    fn write_shortest(&self, out: &mut String, name: &str, column: &str, label: &str) {
        let mut shortest = BTreeMap::new();
        for row in &self.rows {
            let Some(ms) = self.number(row, column) else { continue };
            let known = shortest.entry(self.encode_labels(row, &[label])).or_insert(ms);
            *known = ms.min(*known);
        }
        for (labels, ms) in shortest.into_iter().take(METRICS_ROWS_MAX) {
            line(out, name, &labels, ms / 1000.0);
        }
    }

    fn write(&self, out: &mut String, name: &str, value: MetricRule, description: &str) {
        let kind = if matches!(value, Total(_) | TotalSeconds(_)) { "counter" } else { "gauge" };
        begin(out, name, kind, description);
        let all = |column| self.rows.iter().filter_map(move |row| self.number(row, column));
        match value {
            Count => return line(out, name, "", self.rows.len() as f64),
            // `Iterator::sum` would return -0 for an empty column.
            Sum(column) => return line(out, name, "", all(column).fold(0.0, |sum, n| sum + n)),
            Total(column) => return line(out, name, "", all(column).fold(0.0, f64::max)),
            LongestSeconds(column) | TotalSeconds(column) => {
                return line(out, name, "", all(column).fold(0.0, f64::max) / 1000.0);
            }
            ShortestSecondsBy(column, label) => return self.write_shortest(out, name, column, label),
            Number(_) | Seconds(_) | Names(_) | IsSet(_) => {}
        }
        for (row, labels) in self.rows.iter().zip(&self.labels) {
            match value {
                Number(column) => {
                    if let Some(number) = self.number(row, column) {
                        line(out, name, labels, number);
                    }
                }
                Seconds(column) => {
                    if let Some(ms) = self.number(row, column) {
                        line(out, name, labels, ms / 1000.0);
                    }
                }
                IsSet(column) => {
                    line(out, name, labels, f64::from(*self.cell(row, column) != TableCell::Null))
                }
                Names(columns) if columns.iter().all(|column| *self.cell(row, column) != TableCell::Null) => {
                    line(out, name, &self.encode_labels(row, columns), 1.0);
                }
                _ => {}
            }
        }
    }
}

fn begin(out: &mut String, name: &str, kind: &str, description: &str) {
    *out += &format!("# HELP {name} {description}\n# TYPE {name} {kind}\n");
}

fn line(out: &mut String, name: &str, labels: &str, value: f64) {
    *out += &match labels {
        "" => format!("{name} {value}\n"),
        labels => format!("{name}{{{labels}}} {value}\n"),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sum_of_no_rows_has_no_sign() {
        let mut out = String::new();
        MetricsTable::of(&VirtualTable::new("t", &[("n", "INTEGER")], Vec::new), &[]).write(
            &mut out,
            "m",
            Sum("n"),
            "",
        );
        assert!(out.ends_with("\nm 0\n"), "{out}");
    }

    #[test]
    fn names_of_clients_cannot_forge_metrics() {
        let table = VirtualTable::new("t", &[("name", "TEXT")], || vec![vec!["a\"} 1\nb \\".into()]]);
        let content = MetricsTable::of(&table, &["name"]);
        assert_eq!(content.labels, [r#"name="a\"} 1\nb \\""#]);
    }
}
