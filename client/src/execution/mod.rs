//! The one path of SQL statements. `Database`, `Transaction`, `Connection` and the C client each make a
//! [`Call`](call::Call) on a [`Session`](session::Session), and differ by their [`User`](user::User).

mod batch;
pub(crate) mod call;
mod memory;
pub(crate) mod session;
pub(crate) mod user;
