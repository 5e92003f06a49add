//! Lists of servers, in memory and in files.

pub mod files;
pub mod store;
pub mod yaml;
