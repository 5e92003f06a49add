//! Estimates how much memory this process can still use, from `/proc` and from the limits of its cgroups.
//!
//! A transaction's changed pages are held in memory until the commit. On Linux, allocations do not fail when
//! memory runs out; the kernel kills the process instead. So nodes and clients ask this module before they
//! let a large transaction grow, and fail just that transaction if memory is short.
//!
//! The free memory is the minimum of what the machine has available and what each of the process's cgroups
//! (v1 or v2) has left. Caches that the kernel can reclaim count as free.

use std::fs;
use std::path::{Path, PathBuf};

/// Maximum ratio of a transaction's size to the memory that is still free. A transaction can so take four
/// fifths of the memory that was free before it.
const TAKEN_PER_FREE_MAX: u64 = 4;
/// Maximum size of a transaction in memory, in bytes, if the free memory is unknown or addresses have only 32
/// bits.
const FALLBACK_BYTES_MAX: u64 = 512 << 20;

/// Names of a cgroup's files, which differ between cgroup v1 and v2.
struct CgroupLayout {
    /// Directory of the root cgroup, relative to `/sys/fs/cgroup`.
    root: &'static str,
    limit: &'static str,
    usage: &'static str,
    /// Labels of the caches in `memory.stat`, which the kernel reclaims before it kills a process.
    cache: &'static [&'static str],
    /// File with the kernel's memory usage, if `memory.stat` does not say how much of that is reclaimable.
    /// All of it then counts as cache, because it is mostly dentries and inodes whenever it is large.
    kernel_usage: Option<&'static str>,
}

const VERSION_1: CgroupLayout = CgroupLayout {
    root: "memory",
    limit: "memory.limit_in_bytes",
    usage: "memory.usage_in_bytes",
    cache: &["total_active_file ", "total_inactive_file "],
    kernel_usage: Some("memory.kmem.usage_in_bytes"),
};
const VERSION_2: CgroupLayout = CgroupLayout {
    root: "",
    limit: "memory.max",
    usage: "memory.current",
    cache: &["active_file ", "inactive_file ", "slab_reclaimable "],
    kernel_usage: None,
};

/// A cgroup that has a memory limit.
struct MemoryCgroup {
    path: PathBuf,
    version: &'static CgroupLayout,
    limit_bytes: u64,
}

impl MemoryCgroup {
    /// Returns this process's cgroup and its ancestors, as far as they have limits. In a container, the
    /// process's own cgroup may appear as the root.
    fn all() -> Vec<MemoryCgroup> {
        MemoryCgroup::listed(
            &fs::read_to_string("/proc/self/cgroup").unwrap_or_default(),
            Path::new("/sys/fs/cgroup"),
        )
    }

    fn listed(lines: &str, directory: &Path) -> Vec<MemoryCgroup> {
        let path_of = |wanted: &str| {
            let fields = lines.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
            fields
                .filter(|(names, _)| names.split(',').any(|name| name == wanted))
                .map(|(_, path)| path)
                .next()
        };
        let (version, path) =
            path_of("memory").map_or((&VERSION_2, path_of("")), |path| (&VERSION_1, Some(path)));
        let root = directory.join(version.root);
        let own = root.join(path.unwrap_or_default());
        let group = |path: &Path| {
            Some(MemoryCgroup {
                path: path.to_owned(),
                version,
                limit_bytes: read_number(&path.join(version.limit))?,
            })
        };
        own.ancestors().take_while(|path| path.starts_with(&root)).filter_map(group).collect()
    }

    /// Returns the memory that the processes of the cgroup use, without reclaimable caches, in bytes.
    fn held_bytes(&self) -> Option<u64> {
        let figures = fs::read_to_string(self.path.join("memory.stat")).ok()?;
        let figure = |label| figures.lines().find_map(|line| line.strip_prefix(label)?.parse::<u64>().ok());
        let kernel_bytes = self.version.kernel_usage.and_then(|name| read_number(&self.path.join(name)));
        let cache_bytes = self.version.cache.iter().copied().filter_map(figure).chain(kernel_bytes).sum();
        Some(read_number(&self.path.join(self.version.usage))?.saturating_sub(cache_bytes))
    }

    /// Returns the swap space that the cgroup may still use, in bytes, or `None` if it has no limit for swap.
    fn swap_left_bytes(&self) -> Option<u64> {
        let number = |name| read_number(&self.path.join(name));
        let both = || Some(number("memory.memsw.limit_in_bytes")?.saturating_sub(self.limit_bytes));
        let limit = number("memory.swap.max").or_else(both)?;
        Some(limit.saturating_sub(number("memory.swap.current").unwrap_or(0)))
    }
}

/// Returns the total memory of the machine in bytes, or the smallest limit of this process's cgroups if that
/// is less.
pub fn available_memory() -> Option<u64> {
    let limits = MemoryCgroup::all().into_iter().map(|group| group.limit_bytes);
    read_bytes("/proc/meminfo", "MemTotal:").into_iter().chain(limits).min()
}

/// Returns whether a transaction that holds `taken_bytes` in memory may grow further. `counts_swap` says
/// whether free swap space counts as free memory.
pub fn lets_grow(taken_bytes: u64, counts_swap: bool) -> bool {
    let free = free_bytes(counts_swap).filter(|_| usize::BITS > 32);
    taken_bytes <= free.map_or(FALLBACK_BYTES_MAX, |free| free.saturating_mul(TAKEN_PER_FREE_MAX))
}

/// Returns whether `size_bytes` of memory or swap space are still free. Returns true if the kernel does not
/// say.
pub fn has_room(size_bytes: u64) -> bool {
    free_bytes(true).is_none_or(|free| size_bytes <= free)
}

/// Returns the free memory in bytes, or a cautious guess if it is unknown or addresses have only 32 bits.
pub fn usable_bytes() -> u64 {
    free_bytes(false).filter(|_| usize::BITS > 32).unwrap_or(FALLBACK_BYTES_MAX)
}

/// Returns the free memory in bytes, if the kernel tells it. `counts_swap` adds the free swap space.
pub fn free_bytes(counts_swap: bool) -> Option<u64> {
    let own_bytes = read_bytes("/proc/self/status", "VmRSS:")?;
    let swap_bytes = read_bytes("/proc/meminfo", "SwapFree:").filter(|_| counts_swap).unwrap_or(0);
    let left = |group: MemoryCgroup| {
        let held_bytes = group.held_bytes().unwrap_or(0).max(own_bytes);
        let swap_bytes = group.swap_left_bytes().map_or(swap_bytes, |left| left.min(swap_bytes));
        group.limit_bytes.saturating_sub(held_bytes).saturating_add(swap_bytes)
    };
    let machine = read_bytes("/proc/meminfo", "MemAvailable:")? + swap_bytes;
    MemoryCgroup::all().into_iter().map(left).chain([machine]).min()
}

fn read_number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

fn read_bytes(path: &str, label: &str) -> Option<u64> {
    field_bytes(&fs::read_to_string(path).ok()?, label)
}

/// Returns the value in bytes of the line with this label, in a file such as `/proc/meminfo`, whose unit is
/// 1024 bytes.
fn field_bytes(text: &str, label: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    line.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_of_the_machine_is_read_in_bytes() {
        assert_eq!(field_bytes("MemTotal:       16384 kB\nMemFree: 1 kB\n", "MemTotal:"), Some(16 << 20));
        assert_eq!(field_bytes("MemFree: 1 kB\n", "MemTotal:"), None);
        assert!(available_memory().is_some_and(|bytes| bytes > 64 << 20));
        assert!(free_bytes(false).is_some_and(|free| Some(free) < available_memory()));
    }

    #[test]
    fn a_group_of_either_version_holds_what_is_no_cache() {
        let directory = tempfile::tempdir().unwrap();
        for (name, content) in [
            ("pod/memory.max", "1000\n"),
            ("pod/memory.current", "900\n"),
            ("pod/memory.stat", "anon 400\ninactive_file 300\nactive_file 150\nslab_reclaimable 50\n"),
            ("pod/box/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "2000\n"),
            ("memory/memory.usage_in_bytes", "830\n"),
            ("memory/memory.kmem.usage_in_bytes", "30\n"),
            ("memory/memory.stat", "inactive_file 1\ntotal_inactive_file 100\n"),
        ] {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        let figures = |lines| -> Vec<_> {
            let groups = MemoryCgroup::listed(lines, directory.path());
            groups.iter().map(|group| (group.limit_bytes, group.held_bytes())).collect()
        };
        assert_eq!(figures("0::/pod/box\n"), [(1000, Some(400))]);
        assert_eq!(figures("4:cpu,memory:/docker/1\n0::/pod/box\n"), [(2000, Some(700))]);
    }
}
