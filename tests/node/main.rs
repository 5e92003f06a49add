//! Real nodes in this process, over real sockets and disks, seen by their clients.

#![allow(clippy::incompatible_msrv, reason = "tests have the Rust of the workspace")]
#![allow(clippy::unwrap_used)] // the tools outside of test functions panic too

mod abuse;
mod addresses;
mod app;
mod batches;
mod blockers;
mod changes;
mod clients;
mod clock;
mod cluster_id;
mod connection;
mod edges;
mod effects;
mod finding;
mod follower_reads;
mod founder;
mod founding;
mod hostile;
mod large_transactions;
mod leadership;
mod manual;
mod metrics;
mod migrations;
mod moves;
mod outcome;
mod page_client;
mod pages;
mod proxy;
mod random_sql;
mod read_leases;
mod rejoin;
mod replication;
mod rights;
mod roles;
mod rust_client;
mod schema;
mod server;
mod single_node;
mod sqllogictest;
mod status;
mod stopping;
mod strangers;
mod support;
mod totals;
mod types;
mod uninterruptible;
mod waiting;
