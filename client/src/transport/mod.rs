//! Connection to one server, on the async runtime of the caller.

pub(crate) mod clock;
pub(crate) mod connection;
pub(crate) mod dial;
pub(crate) mod horizon;
pub(crate) mod waiting;
