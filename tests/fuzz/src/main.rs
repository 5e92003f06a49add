//! Program for libFuzzer. `FUZZ_TARGET=` selects what gets the inputs, so that all targets are compiled once.

#![no_main]
// A find is a panic.
#![allow(clippy::unwrap_used)]

mod conversation;
mod databases;
mod files;
#[path = "../../vfs/support/mod.rs"]
mod vfs_support;
mod wire;

use std::sync::LazyLock;

/// Function that gets an input.
type Target = fn(&[u8]);

const TARGETS: [(&str, Target); 9] = [
    ("requests", wire::requests),
    ("responses", wire::responses),
    ("messages", wire::messages),
    ("data-directory", files::data_directory),
    ("server-lists", files::server_lists),
    ("conversation", conversation::run),
    ("pages", conversation::pages),
    ("handshake", conversation::handshake),
    ("databases", databases::run),
];

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let name = std::env::var("FUZZ_TARGET").unwrap_or_default();
    let found = TARGETS.iter().find(|(known, _)| *known == name);
    found.unwrap_or_else(|| panic!("FUZZ_TARGET must be one of {:?}", TARGETS.map(|(name, _)| name))).1
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| TARGET(bytes));
