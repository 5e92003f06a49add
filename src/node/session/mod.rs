//! Sessions: the side of a node that talks to clients.

pub mod busy_polling;
pub mod gateway;
pub mod log_reader;
pub mod socket;
