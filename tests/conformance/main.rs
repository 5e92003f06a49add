//! Recorded connections and messages of C releases. `tests/store` has the tests of their data directories.

#![allow(clippy::incompatible_msrv, reason = "tests have the Rust of the workspace")]
#![allow(clippy::unwrap_used)] // the tools outside of test functions panic too

mod raft_rpc;
mod recode;
mod replay;
mod wire;
mod wire_differences;
