//! Protects a node against SQL that would crash its process, exhaust its memory or break replication.
//!
//! A node runs the SQL of its clients inside the process of the program that embeds this library. SQLite
//! assumes that its SQL comes from that program and can be trusted. So a client could change settings that
//! replication depends on, or open files on the server. It could also make SQLite recurse until the stack
//! overflows, which kills the whole process. These modules turn such statements into ordinary SQL errors.
//!
//! | module | job |
//! |---|---|
//! | [`authorizer`], [`pragma`] | refuse dangerous pragmas, and access to files |
//! | [`heap`] | limits the memory that SQLite allocates |
//! | [`expansion`] | predicts which statements take long to compile |
//! | [`stack`] | measures the remaining stack while SQLite compiles |
//! | [`nesting`], `chain` | estimate the stack that a statement needs, before SQLite sees it |
//! | [`schema_check`] | checks the nesting of the schema after a statement has changed it |
//! | [`schema_load`] | checks each stored CREATE statement again just before SQLite parses it |
//! | [`json_paths`] | limits the recursion of SQLite's JSON functions |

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
