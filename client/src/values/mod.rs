//! Plain data: values, rows, errors and SQL text. Nothing here knows a server.

mod decode;
pub(crate) mod error;
pub(crate) mod params;
pub(crate) mod row;
pub(crate) mod server;
pub mod sql;
pub(crate) mod statement;
pub(crate) mod types;
pub(crate) mod value;
