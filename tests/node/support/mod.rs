//! Nodes and clusters in this process, and clients for them. The tests of the program include it too.

mod client;
mod cluster;
mod node;
#[path = "../../sim/random.rs"]
mod random;
#[path = "../../../src/node/testing/wait.rs"]
mod wait;

pub use client::*;
pub use cluster::*;
pub use dqlite::internals::node::RawNode;
pub use dqlite::internals::wire::failure::{
    CODE_LEADERSHIP_LOST, CODE_NOT_FOUND, CODE_NOT_LEADER, CODE_PARSE,
};
pub use dqlite::internals::wire::request::Request;
pub use dqlite::internals::wire::response::Response;
pub use dqlite::internals::wire::result_code;
pub use node::*;
pub use random::Random;
pub use std::time::{Duration, Instant};
pub use tempfile::TempDir;
pub use wait::{max_wait, patience, wait_until};

/// Waits until a text contains all these parts, and returns it.
#[track_caller]
pub fn wait_for_text(parts: &[&str], mut read: impl FnMut() -> String) -> String {
    wait_until(&format!("{parts:?}"), || match read() {
        text if parts.iter().all(|part| text.contains(part)) => Ok(text),
        text => Err(text),
    })
}

/// Checks that a call has failed with these words.
#[track_caller]
pub fn assert_error<T>(result: Result<T, impl ToString>, words: &str) {
    let text = result.err().expect("the call fails").to_string();
    assert!(text.contains(words), "{words:?} is not in: {text}");
}
