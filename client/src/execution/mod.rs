//! Executes the SQL statements of all client APIs, and retries them safely after a failover.
//!
//! Applications can send SQL through a `Database`, a `Transaction`, a `Connection` or the C API. All four
//! need the same delicate logic: reconnect to the new leader, and retry a statement only if it has certainly
//! not been committed. This module implements that logic once.
//!
//! * `call` has [`SqlCall`], which runs one API call with its deadline and its retries.
//! * `session` has [`SqlSession`], the state of a logical SQLite connection, which outlives the socket to any
//!   one leader.
//! * `connection_state` tracks the settings and temporary tables of a session, to restore them or to report
//!   their loss.
//! * `batch` splits SQL text with several statements into requests and transactions.
//! * `api_kind` has [`ApiKind`], which lists the few ways in which the four APIs behave differently.

mod api_kind;
mod batch;
mod call;
mod connection_state;
mod session;

pub(crate) use api_kind::ApiKind;
pub(crate) use call::SqlCall;
pub(crate) use session::{ClientTransactionState, SqlSession};
