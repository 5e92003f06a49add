//! Guards against SQL that would crash the host, exhaust its memory or break replication.

pub mod authorizer;
mod chain;
pub mod expansion;
pub mod heap;
pub mod json_paths;
pub mod nesting;
pub mod pragma;
pub mod schema_check;
pub mod schema_load;
pub mod stack;
