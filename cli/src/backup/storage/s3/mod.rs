//! Files of a continuous backup in a bucket of S3, or of a server with its protocol, such as MinIO or Ceph.
//! The server shows an object when all of it has arrived.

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

/// Objects of a bucket whose keys begin with a prefix.
pub struct Bucket {
    client: Arc<Client>,
    /// Size in bytes above which a file is sent in parts.
    part_size: u64,
}

impl Bucket {
    /// Returns the objects of `BUCKET/PREFIX`, with the settings that other programs for S3 use, too.
    pub fn from_environment(path: &str, part_size: u64) -> io::Result<Bucket> {
        let client = Client::new(path, &profile::environment()).map_err(into_io)?;
        Ok(Bucket { client: Arc::new(client), part_size })
    }

    /// Receives the part of an object that the file lacks.
    fn receive_rest(&self, name: &str, file: &mut File) -> Result<(), Failure> {
        let begin = file.stream_position()?;
        let mut request = Request::new(Method::GET, name);
        request.headers.extend((begin > 0).then(|| ("range", format!("bytes={begin}-"))));
        let answer = self.client.get(&request)?;
        let is_rest = header(&answer, "content-range")
            .is_some_and(|range| range.starts_with(&format!("bytes {begin}-")));
        if !is_rest {
            // A server may ignore the range, and send everything.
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
