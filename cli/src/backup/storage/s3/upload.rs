//! Upload of a file to S3: in one request, or as a multipart upload, which has no limit of 5 GB and retries
//! only a part after a failure.

use std::fs::File;
use std::io::{self, ErrorKind};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use ureq::http::Method;

use super::answers::{Failure, Refusal, document};
use super::client::{Client, Content, Request, Source, header, persist, text};

/// Usual size of a part in bytes. A file up to this size is sent whole.
pub const PART_SIZE: u64 = 64 << 20;
/// Limits of S3 for the size of a part, and for their number.
pub const PART_SIZE_MIN: u64 = 5 << 20;
pub const PART_SIZE_MAX: u64 = 5 << 30;
const PARTS_MAX: u64 = 10_000;

#[derive(Deserialize)]
struct Begun {
    #[serde(rename = "UploadId")]
    id: String,
}

#[derive(Serialize)]
struct CompleteMultipartUpload {
    #[serde(rename = "Part")]
    parts: Vec<Part>,
}

#[derive(Serialize)]
struct Part {
    #[serde(rename = "PartNumber")]
    number: u64,
    #[serde(rename = "ETag")]
    tag: String,
}

/// Stores a file under this name.
pub fn upload(client: &Client, file: &File, name: &str, part_size: u64) -> io::Result<()> {
    let size = file.metadata()?.len();
    if size <= part_size {
        let content = Content::new(Source::File { file, offset: 0, size })?;
        let mut request = Request::new(Method::PUT, name);
        request.content = Some(&content);
        return persist(|| client.put(&request)).map(drop);
    }
    let nothing = Content::new(Source::Memory(&[]))?;
    let mut request = Request::new(Method::POST, name);
    request.query = vec![("uploads", String::new())];
    request.content = Some(&nothing);
    let Begun { id } = persist(|| document("InitiateMultipartUploadResult", &text(client.send(&request)?)?))?;
    let upload = Upload { client, name, id };
    let stored = upload.send_parts(file, size, part_size).and_then(|parts| upload.complete(parts, size));
    if stored.is_err() {
        // The parts would cost money. If this fails, too, a rule of the bucket has to remove them.
        let _ = client.send(&upload.request(Method::DELETE));
    }
    stored
}

/// Returns offset and size of each part of a file. Parts are larger than wanted if they would be too many.
fn parts(size: u64, wanted_size: u64) -> impl Iterator<Item = (u64, u64)> {
    let part_size = wanted_size.max(size.div_ceil(PARTS_MAX));
    let offsets = (0..size.div_ceil(part_size)).map(move |number| number * part_size);
    offsets.map(move |offset| (offset, part_size.min(size - offset)))
}

/// Multipart upload that has begun.
struct Upload<'a> {
    client: &'a Client,
    name: &'a str,
    id: String,
}

impl Upload<'_> {
    fn request(&self, method: Method) -> Request<'_> {
        let mut request = Request::new(method, self.name);
        request.query.push(("uploadId", self.id.clone()));
        request
    }

    fn send_parts(&self, file: &File, size: u64, part_size: u64) -> io::Result<Vec<Part>> {
        let send = |(number, (offset, size)): (u64, _)| {
            let content = Content::new(Source::File { file, offset, size })?;
            let mut request = self.request(Method::PUT);
            request.query.push(("partNumber", number.to_string()));
            request.content = Some(&content);
            Ok(Part { number, tag: persist(|| self.client.put(&request))? })
        };
        (1..).zip(parts(size, part_size)).map(send).collect()
    }

    fn complete(&self, parts: Vec<Part>, size: u64) -> io::Result<()> {
        let list = quick_xml::se::to_string(&CompleteMultipartUpload { parts }).map_err(io::Error::other)?;
        let content = Content::new(Source::Memory(list.as_bytes()))?;
        let mut request = self.request(Method::POST);
        request.headers.push(("content-type", "application/xml".into()));
        request.content = Some(&content);
        let completed = persist(|| {
            // The status is sent before the work is done, so an error may follow a 200.
            let answer = text(self.client.send(&request)?)?;
            match Refusal::parse(&answer) {
                refusal if !refusal.code.is_empty() => Err(self.client.failure(&refusal, 200)),
                _ => document::<IgnoredAny>("CompleteMultipartUploadResult", &answer).map(drop),
            }
        });
        match completed {
            // An earlier attempt has completed it, and its answer was lost.
            Err(error)
                if error.kind() == ErrorKind::NotFound && self.size().is_ok_and(|is| is == Some(size)) =>
            {
                Ok(())
            }
            completed => completed,
        }
    }

    /// Returns the size of the stored object.
    fn size(&self) -> Result<Option<u64>, Failure> {
        let answer = self.client.send(&Request::new(Method::HEAD, self.name))?;
        Ok(header(&answer, "content-length").and_then(|size| size.parse().ok()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_cover_a_file_of_any_size_within_the_limits_of_s3() {
        for size in [PART_SIZE + 1, 3 * PART_SIZE, 6 << 30, 5 << 40] {
            let parts: Vec<_> = parts(size, PART_SIZE).collect();
            assert!(parts.len() as u64 <= PARTS_MAX, "{size}");
            let follow =
                |end, (offset, size): &(u64, u64)| (*offset == end && *size > 0).then_some(end + size);
            assert_eq!(parts.iter().try_fold(0, follow), Some(size));
            let is_allowed = |(_, size): &(u64, u64)| (PART_SIZE_MIN..=PART_SIZE_MAX).contains(size);
            assert!(parts.iter().rev().skip(1).all(is_allowed), "{size}");
        }
    }
}
