//! Rules that the SQL client and the page client share. They have no socket and no clock: bytes, errors and
//! the time come in as arguments.

pub mod certificate;
pub(crate) mod framing;
pub(crate) mod outcome;
#[cfg(target_os = "linux")]
pub(crate) mod page_commit;
pub(crate) mod retry;
pub(crate) mod silence;
