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
//! | `answers` | parses the server's XML responses, and classifies its errors |
//! | `upload` | uploads a file, in several parts if it is large |
//! | `lease` | makes sure that only one process writes to a backup |
//! | `http` | HTTP, TLS and proxies |
//! | `settings` | builds the URL of a bucket |
//! | `identity`, `credentials` | choose the source of the credentials; fetch and refresh them |
//! | `profile`, `ini` | read the AWS configuration files; parse their syntax |

mod answers;
mod client;
mod credentials;
mod http;
mod identity;
mod ini;
mod lease;
mod profile;
mod settings;
mod upload;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ureq::http::{Method, StatusCode};

use super::interface::{Entry, Lock, Notes, Storage};
use super::temporary;
use crate::error::into_io;
use crate::files::remove;
use answers::{Failure, Listing};
use client::{Client, Request, header, persist};
pub use upload::{PART_SIZE, PART_SIZE_MAX, PART_SIZE_MIN};

/// The objects of a bucket under one key prefix.
pub struct Bucket {
    client: Arc<Client>,
    /// Files larger than this many bytes are uploaded in parts.
    part_size: u64,
}

impl Bucket {
    /// Returns the storage for `path`, which has the form `BUCKET/PREFIX`. Takes the endpoint and the
    /// credentials from the environment and the AWS configuration files, as the AWS CLI does.
    pub fn from_environment(path: &str, part_size: u64) -> io::Result<Bucket> {
        let client = Client::new(path, &profile::environment()).map_err(into_io)?;
        Ok(Bucket { client: Arc::new(client), part_size })
    }

    /// Downloads the object `name` into `file`. If an earlier attempt has already written part of the object,
    /// requests only the rest.
    fn receive_rest(&self, name: &str, file: &mut File) -> Result<(), Failure> {
        let begin = file.stream_position()?;
        let mut request = Request::new(Method::GET, name);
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
                return Err(Failure::Transient(format!("the server sends a wrong part of {name}")));
            }
        }
        match io::copy(&mut answer.into_body().into_reader(), file) {
            Ok(_) => Ok(()),
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                Err(temporary::unwritable(error).into())
            }
            Err(error) => Err(Failure::Transient(format!("{name} is interrupted: {error}"))),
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
    ) -> io::Result<Box<dyn Lock>> {
        Ok(Box::new(lease::acquire(Arc::clone(&self.client), work, waiting, set_notes)?))
    }

    fn folder(&self, name: &str) -> Box<dyn Storage> {
        Box::new(Bucket { client: Arc::new(self.client.folder(name)), part_size: self.part_size })
    }

    fn notes(&self) -> BTreeMap<String, String> {
        lease::read_notes(&self.client).unwrap_or_default()
    }

    fn list(&self) -> io::Result<Vec<Entry>> {
        self.client.list(Listing::entries)
    }

    fn folders(&self) -> io::Result<Vec<String>> {
        self.client.list(Listing::folders)
    }

    fn open(&self, name: &str) -> io::Result<File> {
        let mut file = tempfile::tempfile().map_err(temporary::unwritable)?;
        persist(|| self.receive_rest(name, &mut file))?;
        file.rewind()?;
        Ok(file)
    }

    fn add(&self, file: &Path, name: &str) -> io::Result<()> {
        upload::upload(&self.client, &File::open(file)?, name, self.part_size)?;
        remove(file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        match persist(|| self.client.send(&Request::new(Method::DELETE, name))) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}
