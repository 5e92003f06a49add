//! Backups: single copies of a database, and continuous backups with their places.

pub mod archive;
pub mod continuous;
pub mod copy;
pub mod state;
pub mod storage;
