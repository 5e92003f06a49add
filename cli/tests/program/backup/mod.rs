//! `dqlite backup` and `dqlite restore --at`, with nodes of this process and a mock of S3 on the loopback
//! device. No run sees the environment of the tests, and none asks a real metadata service.

mod bucket;
mod deletion;
mod directory;
mod many;
mod mock;
mod restore_all;
