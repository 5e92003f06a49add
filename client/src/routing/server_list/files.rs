//! Reads and atomically replaces the small text files in which clients and nodes keep the addresses of
//! servers, such as `cluster.yaml`.
//!
//! A process needs these files to find its cluster after a restart, so a crash must not leave one half
//! written. [`replace`] therefore writes the new content to a file with the suffix `-tmp`, syncs that file,
//! renames it over the old file, and syncs the directory. [`read`] refuses files above a size limit, so that
//! a wrong path cannot exhaust the memory.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Maximum size of a file in bytes. It matches the limit for a server's response (`ANSWER_SIZE_MAX` in
/// `dqlite_protocol`), so a file can list about as many servers as a response.
const SERVER_FILE_SIZE_MAX: u64 = 4 << 20;

/// Failure to read, parse or write a file with server addresses.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The content of the file is invalid.
    #[error("{}:{line}: {problem}", path.display())]
    Content {
        /// Path of the file.
        path: PathBuf,
        /// Number of the invalid line. The first line has number 1.
        line: usize,
        /// Description of the error.
        problem: &'static str,
    },
    /// The file cannot be read or written.
    #[error("{}: {error}", path.display())]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// Error of the operating system.
        error: io::Error,
    },
}

/// Reads a file. Returns `None` if it does not exist or is empty.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>, FileError> {
    let mut content = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(SERVER_FILE_SIZE_MAX + 1).read_to_end(&mut content));
    match read {
        Ok(0) => Ok(None),
        Ok(size) if size as u64 > SERVER_FILE_SIZE_MAX => {
            Err(FileError::Content { path: path.to_owned(), line: 1, problem: "the file is too large" })
        }
        Ok(_) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(FileError::Io { path: path.to_owned(), error }),
    }
}

/// Atomically replaces the content of a file with `text`, unless the file already has that content. The new
/// file gets the permissions `mode`.
pub fn replace(path: &Path, text: &str, mode: u32) -> Result<(), FileError> {
    if fs::read(path).is_ok_and(|current| current == text.as_bytes()) {
        return Ok(());
    }
    let mut temporary = path.as_os_str().to_owned();
    temporary.push("-tmp");
    crate::host::occupy_standard_descriptors();
    let written = || {
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
    };
    written().map_err(|error| FileError::Io { path: path.to_owned(), error })
}
