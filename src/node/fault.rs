//! Halts a node after an internal error or a disk failure, without terminating the process.
//!
//! After a panic, the node's state may be inconsistent. After a failed write or sync, nobody knows what is on
//! the disk. A node that continued could break Raft's guarantees, so it must stop (fail-stop): it no longer
//! votes, writes, acknowledges entries or answers clients. But the node is a library inside another program,
//! such as LXD, and that program should keep running.
//!
//! So the node's threads catch their panics and record each failure in a shared [`FailStop`]. The `FailStop`
//! keeps the reason of the first failure and notifies its subscribers, and `dqlite_node_stop` returns that
//! reason. With `DQLITE_ABORT_ON_PANIC=1` in the environment, the process aborts instead, as it does with [C
//! dqlite], Canonical's original implementation.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

use super::report::NodeRecords;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use tokio::sync::watch;

/// Records the first fault of a node, and notifies subscribers of it.
#[derive(Default)]
pub struct FailStop {
    reason: watch::Sender<Option<String>>,
    records: Arc<NodeRecords>,
}

impl FailStop {
    /// Creates the state of a node that has had no fault. `records` holds the node's journal of recent
    /// events.
    pub fn new(records: Arc<NodeRecords>) -> FailStop {
        FailStop { reason: watch::Sender::default(), records }
    }

    /// Logs a fault, and records it if it is the first.
    ///
    /// Before the first fault is logged, the recent events of the journal are logged again at the error
    /// level, because the log filter may have hidden them at their own levels. Aborts the process if the
    /// environment contains `DQLITE_ABORT_ON_PANIC=1`.
    pub fn raise(&self, reason: String) {
        if self.reason().is_none() {
            for event in self.records.journal.events() {
                tracing::error!(at = %event.time, "before the fault: {}", event.text);
            }
            self.records.journal.keep("error", format!("this node has stopped working: {reason}"));
        }
        tracing::error!(%reason, "node fenced");
        if std::env::var_os("DQLITE_ABORT_ON_PANIC").is_some_and(|v| v == "1") {
            std::process::abort();
        }
        self.reason.send_if_modified(|first| {
            let is_first = first.is_none();
            first.get_or_insert(reason);
            is_first
        });
    }

    /// Returns the reason of the first fault, or `None` if the node has had no fault.
    pub fn reason(&self) -> Option<String> {
        self.reason.borrow().clone()
    }

    /// Returns a receiver that is notified of the first fault.
    pub fn subscribe(&self) -> watch::Receiver<Option<String>> {
        self.reason.subscribe()
    }

    /// Runs `body` and catches a panic in it. The panic is recorded as a fault of the thread named `thread`,
    /// and does not reach the caller.
    pub fn guard(&self, thread: &str, body: impl FnOnce()) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(body)) {
            let text = panic_text(&*panic).unwrap_or("panic without a text");
            self.raise(format!("internal error on thread {thread}: {text}"));
        }
    }
}

/// Returns the message of a caught panic, if its payload is a string.
pub fn panic_text(panic: &(dyn Any + Send)) -> Option<&str> {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    /// Environment variable of a child process that runs a single test.
    const CHILD: &str = "DQLITE_FAULT_TEST_CHILD";

    #[test]
    fn a_panic_fences_the_node_and_only_the_first_reason_counts() {
        let fence = FailStop::default();
        fence.guard("one", || {});
        assert_eq!(fence.reason(), None);
        fence.guard("two", || panic!("broken"));
        fence.guard("three", || panic!("broken, too"));
        fence.raise("later".into());
        assert_eq!(fence.reason().unwrap(), "internal error on thread two: broken");
    }

    #[test]
    fn the_environment_may_ask_for_the_end_of_the_process() {
        if std::env::var_os(CHILD).is_some() {
            FailStop::default().raise("broken".into());
            return;
        }
        let test = "node::fault::tests::the_environment_may_ask_for_the_end_of_the_process";
        for (value, signal) in [("1", Some(6)), ("0", None), ("", None)] {
            let mut child = Command::new(std::env::current_exe().unwrap());
            child.args(["--exact", test]).env(CHILD, "1").env("DQLITE_ABORT_ON_PANIC", value);
            let output = child.output().unwrap();
            assert_eq!(output.status.signal(), signal, "DQLITE_ABORT_ON_PANIC={value}");
            assert_eq!(output.status.success(), signal.is_none(), "DQLITE_ABORT_ON_PANIC={value}");
        }
    }
}
