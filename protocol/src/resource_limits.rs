//! Reads the resource limits of this process, which `ulimit` sets.
//!
//! A sandbox can deny the system call that reports a limit. The `getrlimit` of `rustix` assumes that the call
//! cannot fail, and then returns uninitialised memory as the limit. A node could so turn away all clients for
//! a lack of descriptors. The crate `rlimit` reports the failure, and this module treats it as "no limit".

pub use rlimit::{Resource, increase_nofile_limit};

/// Returns the soft limit of `resource`, or `None` if there is no limit or the system does not report it.
pub fn soft_limit(resource: Resource) -> Option<u64> {
    let (soft, _hard) = resource.get().ok()?;
    (soft != rlimit::INFINITY).then_some(soft)
}
