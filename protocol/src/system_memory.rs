//! Memory of the machine and of this process, as the kernel reports it.

use std::fs;
use std::path::Path;

/// Largest ratio between the size of a transaction and the memory that it leaves free.
const TAKEN_PER_FREE_MAX: u64 = 4;
/// Largest transaction in memory if the kernel tells nothing, or addresses have 32 bits, in bytes.
const BLIND_BYTES_MAX: u64 = 512 << 20;

/// Returns the memory of the machine in bytes, or the smallest limit of the control groups of this process.
pub fn available_memory() -> Option<u64> {
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let path = groups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    let limits = Path::new("/sys/fs/cgroup").join(path);
    let limits = limits.ancestors().take_while(|group| group.starts_with("/sys/fs/cgroup"));
    let limits =
        limits.filter_map(|group| fs::read_to_string(group.join("memory.max")).ok()?.trim().parse().ok());
    read_bytes("/proc/meminfo", "MemTotal:").into_iter().chain(limits).min()
}

/// Whether a transaction that has this many bytes in memory may take more. The kernel refuses no allocation,
/// but ends the process when the memory is used up.
pub fn lets_grow(taken_bytes: u64) -> bool {
    let free = free_bytes().filter(|_| usize::BITS > 32);
    taken_bytes <= free.map_or(BLIND_BYTES_MAX, |free| free.saturating_mul(TAKEN_PER_FREE_MAX))
}

fn free_bytes() -> Option<u64> {
    let below_limit = available_memory()?.saturating_sub(read_bytes("/proc/self/status", "VmRSS:")?);
    Some(below_limit.min(read_bytes("/proc/meminfo", "MemAvailable:")?))
}

fn read_bytes(path: &str, label: &str) -> Option<u64> {
    field_bytes(&fs::read_to_string(path).ok()?, label)
}

/// Reads the line with this label, whose unit is 1024 bytes.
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
        assert!(free_bytes().is_some_and(|free| Some(free) < available_memory()));
    }
}
