//! The data directories of C releases in `tests/conformance/datadir`, sound and damaged.

#![allow(clippy::unwrap_used)] // the tools outside of test functions panic too

mod damage;
mod fixtures;
#[allow(dead_code)]
#[path = "../sim/random.rs"]
mod random;
mod replay;

use std::path::Path;
use std::process::Command;
use std::sync::{PoisonError, RwLock, RwLockWriteGuard};

use tempfile::TempDir;

/// A child process holds the locks of all directories for a moment, so a test that takes a lock again and
/// again keeps the others from starting one.
static CHILDREN: RwLock<()> = RwLock::new(());

fn forbid_other_children() -> RwLockWriteGuard<'static, ()> {
    CHILDREN.write().unwrap_or_else(PoisonError::into_inner)
}

/// Unpacks the data directory of a fixture, when no test forbids it.
fn unpack(fixture: &Path) -> TempDir {
    let _allowed = CHILDREN.read().unwrap_or_else(PoisonError::into_inner);
    unpack_at_once(fixture)
}

fn unpack_at_once(fixture: &Path) -> TempDir {
    let archive = fixture.join("data.tar.zst");
    let directory = TempDir::new().unwrap();
    let done =
        Command::new("tar").arg("--zstd").arg("-xf").arg(archive).arg("-C").arg(directory.path()).status();
    assert!(done.is_ok_and(|status| status.success()), "tar and zstd must be installed (make deps)");
    directory
}
