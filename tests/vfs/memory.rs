//! Memory of the VFS: its budget, and its return to the allocator and the operating system.

use dqlite::internals::config::{PAGE_SIZE, RETURNED_BYTES_MIN};
use dqlite::internals::vfs;
use rusqlite::ffi::SQLITE_NOMEM;

use crate::support::{Bench, int};

#[test]
fn a_transaction_beyond_the_memory_budget_fails_and_a_small_one_does_not() {
    let bench = Bench::new();
    let writer = bench.connect();
    bench.vfs.memory_budget().set_limit(1 << 20);
    bench.commit(&writer, "CREATE TABLE t(a)");
    let error = bench.write(&writer, "INSERT INTO t VALUES(zeroblob(3000000))").unwrap_err();
    assert_eq!((error.code, bench.depth()), (SQLITE_NOMEM, 0));
    bench.commit(&writer, "INSERT INTO t VALUES(1)");
    assert_eq!(int(&writer, "SELECT count(*) FROM t"), 1);
}

/// Whether this process runs only one test. Otherwise runs `test` in such a process, with `settings` for the
/// allocator in its environment.
fn is_alone(test: &str, settings: &[(&str, &str)]) -> bool {
    if std::env::var_os("VFS_TEST_IS_ALONE").is_some() {
        return true;
    }
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    for name in ["GLIBC_TUNABLES", "MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_"] {
        command.env_remove(name);
    }
    command
        .args(["--exact", &format!("memory::{test}")])
        .env("VFS_TEST_IS_ALONE", "1")
        .envs(settings.iter().copied());
    let output = String::from_utf8(command.output().unwrap().stdout).unwrap();
    assert!(output.contains(" 1 passed"), "{output}");
    false
}

#[test]
fn the_node_is_told_once_when_much_was_freed_at_once() {
    if !is_alone("the_node_is_told_once_when_much_was_freed_at_once", &[]) {
        return;
    }
    let bench = Bench::new();
    let frames = vec![(1, bench.database.capture().pages[0].load()); RETURNED_BYTES_MIN / PAGE_SIZE];
    let told = || [vfs::take_many_freed(), vfs::take_many_freed()];
    for (freed, is_much) in [(&frames[1..], false), (&frames[..], true)] {
        bench.database.append(freed).unwrap();
        assert!(bench.database.checkpoint());
        assert_eq!(told(), [is_much, false], "{} pages", freed.len());
    }
    // A restore frees the frames and the one page of the main file.
    bench.database.append(&frames[1..]).unwrap();
    bench.database.restore(bench.database.capture()).unwrap();
    assert_eq!(told(), [true, false]);
    vfs::note_much_freed();
    assert_eq!(told(), [true, false]);
}

#[cfg(target_env = "gnu")]
mod glibc {
    use std::hint::black_box;

    use super::{is_alone, vfs};

    fn resident_bytes() -> usize {
        let pages = std::fs::read_to_string("/proc/self/statm").unwrap();
        pages.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * rustix::param::page_size()
    }

    /// Allocates 16 MiB in small blocks. Returns whether the process occupies half of that after `free`.
    fn keeps_memory(free: impl FnOnce(&mut Vec<Vec<u8>>)) -> bool {
        let before = resident_bytes();
        let mut blocks = black_box(vec![vec![1_u8; 64 << 10]; 256]);
        free(&mut blocks);
        resident_bytes() > before + (8 << 20)
    }

    #[test]
    fn the_end_of_a_heap_returns_by_itself_even_after_a_large_allocation() {
        if is_alone("glibc::the_end_of_a_heap_returns_by_itself_even_after_a_large_allocation", &[]) {
            vfs::limit_free_memory();
            drop(black_box(Vec::<u8>::with_capacity(24 << 20)));
            assert!(!keeps_memory(Vec::clear));
        }
    }

    #[test]
    fn a_setting_in_the_environment_stays_valid() {
        let tunables = ("GLIBC_TUNABLES", "glibc.malloc.trim_threshold=100000000");
        for setting in [tunables, ("MALLOC_TRIM_THRESHOLD_", "100000000")] {
            if is_alone("glibc::a_setting_in_the_environment_stays_valid", &[setting]) {
                vfs::limit_free_memory();
                assert!(keeps_memory(Vec::clear));
                return;
            }
        }
    }

    #[test]
    fn free_memory_between_used_blocks_returns_on_request() {
        if is_alone("glibc::free_memory_between_used_blocks_returns_on_request", &[]) {
            assert!(!keeps_memory(|blocks| {
                blocks.sort_by_key(|block| block.as_ptr());
                blocks.drain(1..255);
                vfs::return_memory();
            }));
        }
    }
}
