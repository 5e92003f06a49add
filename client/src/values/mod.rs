//! Plain data: values, rows, errors and SQL text. Nothing here knows a server.

mod batch;
mod decode;
mod error;
mod params;
mod row;
mod server;
pub mod sql;
mod statement;
mod types;
mod value;

pub use batch::{Batch, BatchError, BatchResult};
pub use error::{Cause, Error, MigrationError, SqlError};
pub use params::{NamedParams, Params};
pub use row::{ColumnIndex, Executed, Row};
pub use server::Server;
#[cfg(feature = "serde_json")]
pub use types::json::Json;
pub use value::{Cell, ToValue, Value};

pub(crate) use batch::Received;
pub(crate) use error::CallError;
pub(crate) use row::{RowBatch, at_most_one};
pub(crate) use statement::{BEGIN, Origin, Statement, Want, refuse_nul};
pub(crate) use value::refuse_nul_values;
