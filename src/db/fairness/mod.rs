//! Keeps long SQL statements from delaying short ones.
//!
//! A node serves all its clients on the few worker threads of a tokio runtime. A statement runs directly on
//! the worker that read its request, because moving it to a thread pool would cost two thread switches even
//! for a single-row read. But a call into SQLite blocks its thread, so a few long statements could stall all
//! other clients.
//!
//! * [`budget`] notices when a statement has run for 1 ms, and moves the worker's other tasks to another
//!   thread.
//! * [`turns`] makes long statements take turns, so that one processor stays free for other work.
//!
//! Both rely on SQLite's progress callback. SQLite does not call it during a single slow bytecode
//! instruction, or while it compiles a statement. Either can take minutes, and we then call the statement and
//! its thread *stuck*. Three more modules deal with stuck threads:
//!
//! * [`spare_worker`] keeps a spare worker that takes over when all other workers are stuck.
//! * `confinement` reserves one processor for short statements, by removing it from the CPU affinity mask of
//!   each stuck thread.
//! * [`watchdog`] interrupts a stuck statement whose result nobody needs any more.

pub mod budget;
mod confinement;
pub mod spare_worker;
pub mod turns;
pub mod watchdog;
