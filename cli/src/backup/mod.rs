//! Backups: single copies of a database, and continuous backups with their places.

mod archive;
pub mod command;
mod continuous;
mod copy;
mod inspect;
mod partial;
mod signals;
pub mod state;
mod storage;
mod time;
