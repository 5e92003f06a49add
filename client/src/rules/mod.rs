//! Makes the decisions about retries and failures that this crate's two clients have in common.
//!
//! The SQL client sends statements and is async. The [page client], which runs its own SQLite and exchanges
//! database pages with the cluster, uses blocking sockets. So they cannot share I/O code, but they must treat
//! failures in the same way. The code here therefore uses no sockets and no clock: received bytes, errors and
//! the current time are passed in as arguments. This also makes it easy to test.
//!
//! | module | decides |
//! |---|---|
//! | `framing` | where a response ends in the received bytes |
//! | `retry` | whether and when a failed call is retried |
//! | `silence` | when to check for a new leader while a server does not respond |
//! | `outcome` | what the result of an SQL statement is after its response was lost |
//! | `page_commit` | whether a commit of pages is sent again, and whether it may have succeeded |
//! | `certificate` | how TLS certificate failures are reported |
//!
//! [page client]: ../../../docs/internals/glossary.md#page-client

pub mod certificate;
pub(crate) mod framing;
pub(crate) mod outcome;
#[cfg(target_os = "linux")]
pub(crate) mod page_commit;
pub(crate) mod retry;
pub(crate) mod silence;
