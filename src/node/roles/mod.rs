//! Roles of the servers: the rules, the leader that applies them, and the handover before a stop.

pub(super) mod handover;
pub(super) mod health;
pub(super) mod manager;
pub mod rules;
