//! Leader of a cluster, as a client finds and remembers it.

pub mod census;
pub mod locator;
pub mod search;
