//! Small text files that name servers. They are read up to a limit, and replaced atomically: the new content
//! is written to a file with the suffix `-tmp`, synced and renamed.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Largest file of a `dqlite_server` in bytes. It can list as many servers as an answer of
/// `ANSWER_SIZE_MAX`.
const SERVER_FILE_SIZE_MAX: u64 = 4 << 20;

/// File that cannot be used.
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
        /// Error of the system.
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

/// Replaces a file if its content changes. A new file gets the permissions `mode`.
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
