//! Saves and loads the list of a cluster's servers.
//!
//! The membership of a cluster changes over time, so the addresses in an application's configuration may all
//! be outdated when the application restarts. A client can therefore save the list of servers that it learns
//! from the leader, and start its next search for the leader from that list. Nodes keep their own lists with
//! the same code.
//!
//! * `store` defines the trait through which the client saves the list, with implementations for memory and
//!   for a file.
//! * `yaml` reads and writes the YAML file format of go-dqlite, Canonical's Go client.
//! * `files` reads small files, and replaces them atomically.

pub mod files;
pub mod store;
pub mod yaml;
