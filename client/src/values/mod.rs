//! Defines the plain data types of the SQL client: values, rows, statements and errors.
//!
//! This is the lowest layer of the client. It does no I/O, so every other layer can use it.
//!
//! | module | content |
//! |---|---|
//! | `value`, `params` | SQLite values, and the parameters of a statement |
//! | `row`, `decode` | the rows of a result, and their conversion to Rust types with `serde` |
//! | `types` | conversions for the date, JSON and UUID types of other crates |
//! | `statement`, `batch` | a statement that is ready to be sent, and a list of them for one transaction |
//! | `sql` | a classifier that tells what SQL text does, for example whether it writes |
//! | `error` | errors, which say whether a failed call may have committed |
//! | `server` | the id, address and role of a cluster member |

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
pub use value::{ToValue, Value, WireCell};

pub(crate) use batch::ReceivedResult;
pub(crate) use error::{RoundTripError, cannot_connect};
pub(crate) use row::{RowBatch, at_most_one};
pub(crate) use statement::{BEGIN, OutgoingStatement, StatementOrigin, Want, refuse_nul};
pub(crate) use value::refuse_nul_values;
