//! Stores the files of a continuous backup in Amazon S3, or on a compatible server such as MinIO or Ceph.
//!
//! [`Bucket`] maps each file of a backup to an object under a key prefix. A new file is prepared in `TMPDIR`
//! and then uploaded. S3 makes an object visible only when the upload is complete, so readers never see a
//! partial file. To read a file, `Bucket` downloads the whole object into a temporary file, and resumes the
//! download if it is interrupted.
//!
//! | module | job |
//! |---|---|
//! | `client` | signs and sends requests, and retries them |
//! | `responses` | parses the server's XML responses, and classifies its errors |
//! | `upload` | uploads a file, in several parts if it is large |
//! | `lease` | makes sure that only one process writes to a backup |
//! | `http` | HTTP, TLS and proxies |
//! | `settings` | builds the URL of a bucket |
//! | `credential_source` | chooses where the credentials come from |
//! | `credentials` | fetches and refreshes the credentials |
//! | `profile` | reads the AWS configuration files |
//! | `ini` | parses the syntax of those files |

mod client;
mod credential_source;
mod credentials;
mod http;
mod ini;
mod lease;
mod profile;
mod responses;
mod settings;
mod upload;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ureq::http::{Method, StatusCode};

use super::interface::{ListedRange, Notes, Storage, StorageEntry, WriterLock};
use super::temporary;
use crate::error::into_io;
use crate::files::remove;
use crate::output::progress::ProgressLine;
use client::{S3Client, S3Request, header, with_retries};
pub use lease::notes_in_lease;
use responses::{S3Failure, S3Listing};
pub use upload::{PART_SIZE, PART_SIZE_MAX, PART_SIZE_MIN};

/// Number of bytes by which a download must advance to count as making progress.
const DOWNLOAD_STEP: u64 = 1 << 20;

/// The objects of a bucket under one key prefix.
pub struct Bucket {
    client: Arc<S3Client>,
    /// Files larger than this many bytes are uploaded in parts.
    part_size: u64,
}

impl Bucket {
    /// Returns the storage for `path`, which has the form `BUCKET/PREFIX`. Takes the endpoint and the
    /// credentials from the environment and the AWS configuration files, as the AWS CLI does.
    pub fn from_environment(path: &str, part_size: u64) -> io::Result<Bucket> {
        let client = S3Client::new(path, &profile::environment()).map_err(into_io)?;
        Ok(Bucket { client: Arc::new(client), part_size })
    }

    /// Downloads the object `name` into `file`. If an earlier attempt has already written part of the object,
    /// requests only the rest.
    fn receive_rest(
        &self,
        name: &str,
        file: &mut File,
        progress: &mut ProgressLine,
    ) -> Result<(), S3Failure> {
        let begin = file.stream_position()?;
        let mut request = S3Request::new(Method::GET, name);
        if begin > 0 {
            request.headers.push(("range", format!("bytes={begin}-")));
        }
        let answer = self.client.get(&request)?;
        let is_rest = header(&answer, "content-range")
            .is_some_and(|range| range.starts_with(&format!("bytes {begin}-")));
        if !is_rest {
            // Start over, because a server may ignore the range and send the whole object.
            file.set_len(0)?;
            file.rewind()?;
            if answer.status() == StatusCode::PARTIAL_CONTENT {
                return Err(S3Failure::Transient(format!("the server sends a wrong part of {name}")));
            }
        }
        let mut done = file.stream_position()?;
        let total = done.saturating_add(answer.body().content_length().unwrap_or(0));
        let mut body = answer.into_body().into_reader();
        let mut receive = || -> io::Result<()> {
            while let size @ 1.. = io::copy(&mut body.by_ref().take(DOWNLOAD_STEP), file)? {
                done += size;
                progress.update(done, total);
            }
            Ok(())
        };
        match receive() {
            Ok(()) => Ok(()),
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                Err(temporary::unwritable(error).into())
            }
            Err(error) => Err(S3Failure::Transient(format!("{name} is interrupted: {error}"))),
        }
    }
}

impl Storage for Bucket {
    fn work_directory(&self) -> io::Result<PathBuf> {
        let path = temporary::directory_of(self.client.settings.identity().as_bytes());
        temporary::create_private(&path)?;
        Ok(path)
    }

    fn lock(
        &self,
        work: &File,
        waiting: &dyn Fn(&str),
        set_notes: Option<&Notes>,
    ) -> io::Result<Box<dyn WriterLock>> {
        Ok(Box::new(lease::acquire(Arc::clone(&self.client), work, waiting, set_notes)?))
    }

    fn folder(&self, name: &str) -> Box<dyn Storage> {
        Box::new(Bucket { client: Arc::new(self.client.folder(name)), part_size: self.part_size })
    }

    fn notes(&self) -> BTreeMap<String, String> {
        lease::read_notes(&self.client)
    }

    fn list(&self) -> io::Result<Vec<StorageEntry>> {
        self.client.list(S3Listing::entries)
    }

    fn list_range(&self, after: Option<&str>, until: Option<&str>) -> io::Result<ListedRange> {
        let is_enough = |entry: &StorageEntry| until.is_some_and(|until| *entry.name > *until);
        let (entries, has_more) = self.client.list_from(after, S3Listing::entries, is_enough)?;
        Ok(ListedRange { entries, has_more })
    }

    fn global_name(&self) -> String {
        self.client.settings.global_name()
    }

    fn is_remote(&self) -> bool {
        true
    }

    fn folders(&self) -> io::Result<Vec<String>> {
        self.client.list(S3Listing::folders)
    }

    fn open(&self, name: &str) -> io::Result<File> {
        let mut file = tempfile::tempfile().map_err(temporary::unwritable)?;
        let mut progress = ProgressLine::if_slow(&format!("downloading {name}"));
        // A download of many gigabytes may be interrupted often. So an attempt that gets further than all
        // earlier attempts does not count as a failure. The size of the object limits their number.
        let mut furthest = 0;
        let mut is_complete = false;
        while !is_complete {
            is_complete = with_retries(|| match self.receive_rest(name, &mut file, &mut progress) {
                Err(S3Failure::Transient(problem)) if file.stream_position()? >= furthest + DOWNLOAD_STEP => {
                    furthest = file.stream_position()?;
                    eprintln!("Trying again: {problem}");
                    Ok(false)
                }
                received => received.map(|()| true),
            })?;
        }
        file.rewind()?;
        Ok(file)
    }

    fn add(&self, file: &Path, name: &str) -> io::Result<()> {
        upload::upload(&self.client, &File::open(file)?, name, self.part_size)?;
        remove(file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match with_retries(|| self.client.send(&S3Request::new(Method::DELETE, name))) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}
