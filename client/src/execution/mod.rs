//! Executes the SQL statements of all client APIs, and retries them safely after a failover.
//!
//! Applications can send SQL through a `Database`, a `Transaction`, a `Connection` or the C API. All four
//! need the same delicate logic: reconnect to the new leader, and retry a statement only if it has certainly
//! not been committed. This module implements that logic once.
//!
//! * `call` has [`Call`], which runs one API call with its deadline and its retries.
//! * `session` has [`Session`], the state of a logical SQLite connection, which outlives the socket to any
//!   one leader.
//! * `memory` tracks the settings and temporary tables of a session, to restore them or to report their loss.
//! * `batch` splits SQL text with several statements into requests and transactions.
//! * `user` has [`User`], which lists the few ways in which the four APIs behave differently.

mod batch;
mod call;
mod memory;
mod session;
mod user;

pub(crate) use call::Call;
pub(crate) use session::{Session, TransactionState};
pub(crate) use user::User;
