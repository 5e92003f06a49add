//! Connection to one server, on the async runtime of the caller.

mod clock;
mod connection;
mod dial;
mod horizon;
mod waiting;

pub use dial::{Dialer, Transport};
pub use waiting::WaitingStream;

pub(crate) use clock::deadline_after;
pub(crate) use connection::{ServerConnection, rows_in};
pub(crate) use horizon::{Horizon, Sight};
