//! The one path of SQL statements. `Database`, `Transaction`, `Connection` and the C client each make a
//! [`Call`] on a [`Session`], and differ by their [`User`].

mod batch;
mod call;
mod memory;
mod session;
mod user;

pub(crate) use call::Call;
pub(crate) use session::{Session, TransactionState};
pub(crate) use user::User;
