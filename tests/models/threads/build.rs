//! Copies the files under test from the library, so that the library needs no wrappers for loom. Two things
//! change in a copy: the paths of its imports, and the planted reorderings, which are off unless chosen.

use std::path::Path;
use std::{env, fs};

const FILES: [&str; 3] = ["db/lane.rs", "db/read_leases.rs", "db/replication/leadership.rs"];

const PATHS: [(&str, &str); 13] = [
    ("use crate::config::", "use crate::stubs::"),
    ("use crate::vfs::", "use crate::stubs::"),
    ("use crate::wire::", "use crate::stubs::"),
    ("use super::fairness::budget::", "use crate::stubs::"),
    ("use super::page_locks::", "use crate::stubs::"),
    ("use super::", "use crate::stubs::"),
    ("std::sync::atomic::", "loom::sync::atomic::"),
    ("parking_lot::", "crate::wrappers::"),
    ("rustix::time::", "crate::wrappers::"),
    ("tokio::runtime::", "crate::wrappers::"),
    ("tokio::sync::", "crate::wrappers::"),
    ("tokio::time::", "crate::wrappers::"),
    // An included file cannot have inner documentation.
    ("//!", "//"),
];

/// A file, a text that occurs once in it, and its replacement, in which `$` stands for that text.
const PLANTS: [(&str, &str, &str); 8] = [
    (
        "read_leases.rs",
        "database.leases.count.store(holders.all.len() + 1, Ordering::Release);",
        "if !crate::has(crate::Reordering::HolderCountedLate) { $ }",
    ),
    (
        "read_leases.rs",
        "let end = promised.end;",
        "$ let early = crate::has(crate::Reordering::PeriodReadEarly)
            .then(|| resources.leadership.current_period());",
    ),
    (
        "read_leases.rs",
        "resources.leadership.current_period() != promised.period",
        "early.map_or_else(|| $, |period| period != promised.period)",
    ),
    (
        "leadership.rs",
        "self.lease_until_ms.store(lease_until_ms, Ordering::Release);",
        "if crate::has(crate::Reordering::LeaseStoredRelaxed) {
            self.lease_until_ms.store(lease_until_ms, Ordering::Relaxed);
        } else { $ }",
    ),
    ("leadership.rs", "self.publish(false, 0);", "if !crate::has(crate::Reordering::LeaseEndedLate) { $ }"),
    (
        "leadership.rs",
        "self.period.send_modify(|period| *period += 1);",
        "$ if crate::has(crate::Reordering::LeaseEndedLate) { self.publish(false, 0); }",
    ),
    (
        "lane.rs",
        "arrival.await;",
        "if crate::has(crate::Reordering::ListensAfterCheck) { self.arrival.notified().await; } else { $ }",
    ),
    (
        "lane.rs",
        "state.queue.retain(|w| w.number != self.number);",
        "if crate::has(crate::Reordering::LeavesQueueLate) { drop(state); state = self.lane.state.lock(); }
        $",
    ),
];

fn main() {
    let copies = env::var("OUT_DIR").expect("cargo sets it");
    for file in FILES {
        let source = Path::new("../../../src").join(file);
        println!("cargo::rerun-if-changed={}", source.display());
        let name = source.file_name().expect("it is a file");
        let mut text = fs::read_to_string(&source).expect("the file is in the repository");
        for (path, replacement) in PATHS {
            text = text.replace(path, replacement);
        }
        for (_, original, replacement) in PLANTS.iter().filter(|(planted_in, ..)| name == *planted_in) {
            let count = text.matches(original).count();
            assert_eq!(count, 1, "src/{file} has changed, so PLANTS must follow: {original}");
            text = text.replace(original, &replacement.replace('$', original));
        }
        fs::write(Path::new(&copies).join(name), text).expect("cargo has made the folder");
    }
}
