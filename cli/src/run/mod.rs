//! `dqlite run`: starts a program with the preloaded library, and on request under a lock.

pub mod command;
mod inherited;
mod launch;
pub mod lock;
mod preload;
