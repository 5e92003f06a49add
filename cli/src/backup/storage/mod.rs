//! Stores the files of a continuous backup in a directory or in an S3 bucket.
//!
//! The rest of the backup code uses only the trait [`Storage`], and so works with both. [`at`] selects the
//! implementation from the location that the user gave.
//!
//! * `interface` defines the traits.
//! * `directory` implements them for a local or network file system.
//! * `s3` implements them for Amazon S3 and compatible servers.
//! * `temporary` creates private working directories in `TMPDIR`.

mod directory;
mod interface;
mod s3;
pub mod temporary;

use std::io;

use directory::DirectoryStorage;
#[cfg(test)]
pub use interface::ListedRange;
pub use interface::{ARCHIVED, LOCK, Notes, SET_NOTE, SET_NOTE_FILE, Storage, StorageEntry, WriterLock};
pub use s3::{PART_SIZE, PART_SIZE_MAX, PART_SIZE_MIN};

/// Returns the storage for `location`, which is the path of a directory or an `s3://` URL. Files larger than
/// `part_size` bytes are uploaded to a bucket in parts.
pub fn at(location: &str, part_size: u64) -> io::Result<Box<dyn Storage>> {
    match location.split_once("://") {
        Some(("s3", path)) => Ok(Box::new(s3::Bucket::from_environment(path, part_size)?)),
        None if location.get(..3).is_some_and(|scheme| scheme.eq_ignore_ascii_case("s3:")) => {
            Err(io::Error::other("a bucket is written s3://BUCKET/PREFIX. For a directory, begin with ./"))
        }
        None if !["", "-"].contains(&location) => Ok(Box::new(DirectoryStorage(location.into()))),
        _ => Err(io::Error::other("a continuous backup can be in a directory, or in s3://BUCKET/PREFIX")),
    }
}
