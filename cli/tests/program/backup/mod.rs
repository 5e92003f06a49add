//! `dqlite backup` and `dqlite restore --at`, with nodes of this process and a mock of S3 on the loopback
//! device. No run sees the environment of the tests, and none asks a real metadata service.

mod all_databases;
mod bucket;
mod deletion;
mod directory;
mod mock;
mod restore_all;
