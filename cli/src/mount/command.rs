//! `dqlite mount`: checks the options, and runs as the keeper, as a worker or as a health check.

use super::arguments::Arguments;
use super::databases::Databases;
use super::health;
use super::process::{keeper, worker};
use crate::output::{Outcome, failed, printable};
use crate::serve::notify::notify;
use crate::serve::raise_descriptor_limit;

/// Executes the command.
pub fn run(arguments: &Arguments) -> Outcome {
    if arguments.check {
        return health::probe(arguments);
    }
    abort_at_panic();
    if arguments.worker {
        return worker::run(arguments);
    }
    if let Err(problem) = arguments.validate().and_then(|()| Databases::new(arguments)) {
        failed(false, &printable(&problem));
        return Outcome::Unusable;
    }
    raise_descriptor_limit();
    match keeper::run(arguments) {
        Ok(()) => Outcome::Good,
        Err(problem) => {
            let problem = printable(&problem);
            notify(&format!("STATUS=Failed: {problem}"));
            failed(false, &problem)
        }
    }
}

/// Ends the process at a panic, so that another one takes over. Unwinding would leave a request unanswered.
fn abort_at_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}
