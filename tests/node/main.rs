//! Real nodes in this process, over real sockets and disks, seen by their clients.

#![allow(clippy::incompatible_msrv, reason = "tests have the Rust of the workspace")]
#![allow(clippy::unwrap_used)] // the tools outside of test functions panic too

mod address_changes;
mod addresses;
mod app;
mod batches;
mod blockers;
mod bootstrap;
mod changes;
mod clock;
mod cluster_id;
mod connection;
mod disconnects;
mod fairness;
mod first_reads;
mod follower_reads;
mod forged_messages;
mod large_transactions;
mod leader_discovery;
mod leadership;
mod manual;
mod metrics;
mod migrations;
mod outcome;
mod page_client;
mod pages;
mod proxy;
mod random_sql;
mod read_leases;
mod rejoin;
mod repeated_texts;
mod replication;
mod rights;
mod roles;
mod rust_client;
mod safe_sql;
mod schema;
mod server;
mod side_effects;
mod single_node;
mod split_brain;
mod sql_guard;
mod sqllogictest;
mod status;
mod stopping;
mod support;
mod totals;
mod types;
mod uninterruptible;
mod unusual_requests;
mod wait_pragma;
