//! Fairness between statements: long ones must not delay short ones.

pub mod budget;
mod confinement;
pub mod reserve;
pub mod turns;
pub mod watchdog;
