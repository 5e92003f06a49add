//! Implements the SQL client's connection to a single server, on the async runtime of the caller.
//!
//! This layer sends requests and reads responses. It does not choose the server and does not retry a failed
//! request: the higher layers `routing` and `execution` do that.
//!
//! * `connection` speaks the client protocol, and caches prepared statements.
//! * `dial` opens the byte stream, with TCP, TLS or a connect callback that the application supplies.
//! * `fencing` finds the token that a process under `dqlite run --lock` sends.
//! * `waiting` serves synchronous callers, such as the C API. It waits for a response in a blocking read,
//!   which needs fewer system calls than waiting through the async runtime.
//! * `seen_index` tracks the highest log index that the client has seen, so that reads from followers never
//!   go back in time.
//! * `clock` computes deadlines and sleeps between retries.

mod clock;
mod connection;
mod dial;
mod fencing;
mod seen_index;
mod waiting;

pub use dial::{Dialer, Transport};
pub use waiting::WaitingStream;

pub(crate) use clock::deadline_after;
pub(crate) use connection::{ServerConnection, rows_in};
pub(crate) use seen_index::{FreshnessTracker, HighestSeen};
