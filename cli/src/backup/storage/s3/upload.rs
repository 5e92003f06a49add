//! Uploads a file of a continuous backup to S3.
//!
//! A small file is sent in one PUT request. For a large file that would not work well: S3 limits a single
//! request to 5 GB, and any failure would restart the whole transfer. So a file above `--part-size` is sent
//! as a multipart upload, in which each part is retried on its own. Either way, the object becomes visible
//! only when it is complete.
//!
//! If a multipart upload fails, we abort it, because S3 would otherwise keep its parts and charge for them.

use std::fs::File;
use std::io::{self, ErrorKind};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use ureq::http::Method;

use super::client::{BodySource, RequestBody, S3Client, S3Request, header, text, with_retries};
use super::responses::{S3ErrorResponse, S3Failure, document};
use crate::output::progress::ProgressLine;

/// Default size of a part, in bytes. A file up to this size is sent in one request.
pub const PART_SIZE: u64 = 64 << 20;
/// The limits of S3 for the size of a part, and for the number of parts.
pub const PART_SIZE_MIN: u64 = 5 << 20;
pub const PART_SIZE_MAX: u64 = 5 << 30;
const PARTS_MAX: u64 = 10_000;

#[derive(Deserialize)]
struct InitiatedUpload {
    #[serde(rename = "UploadId")]
    id: String,
}

#[derive(Serialize)]
struct CompleteMultipartUpload {
    #[serde(rename = "Part")]
    parts: Vec<UploadedPart>,
}

#[derive(Serialize)]
struct UploadedPart {
    #[serde(rename = "PartNumber")]
    number: u64,
    #[serde(rename = "ETag")]
    tag: String,
}

/// Stores `file` as the object `name`. Uses a multipart upload if the file is larger than `part_size` bytes.
pub fn upload(client: &S3Client, file: &File, name: &str, part_size: u64) -> io::Result<()> {
    let size = file.metadata()?.len();
    let mut progress = ProgressLine::if_slow(&format!("uploading {name}"));
    if size <= part_size {
        let content = RequestBody::new(BodySource::File { file, offset: 0, size })?;
        let mut request = S3Request::new(Method::PUT, name);
        request.content = Some(&content);
        return with_retries(|| client.put(&request)).map(drop);
    }
    let nothing = RequestBody::new(BodySource::Memory(&[]))?;
    let mut request = S3Request::new(Method::POST, name);
    request.query = vec![("uploads", String::new())];
    request.content = Some(&nothing);
    let InitiatedUpload { id } =
        with_retries(|| document("InitiateMultipartUploadResult", &text(client.send(&request)?)?))?;
    let upload = MultipartUpload { client, name, id };
    let stored = upload
        .send_parts(file, size, part_size, &mut progress)
        .and_then(|parts| upload.complete(parts, size));
    if stored.is_err() {
        // Abort the upload, because its parts would cost money. If this fails too, a lifecycle rule of the
        // bucket has to remove them.
        let _ = client.send(&upload.request(Method::DELETE));
    }
    stored
}

/// Returns the offset and the size of each part of a file of `size` bytes. The parts are larger than
/// `wanted_size` if there would otherwise be more than [`PARTS_MAX`].
fn parts(size: u64, wanted_size: u64) -> impl Iterator<Item = (u64, u64)> {
    let part_size = wanted_size.max(size.div_ceil(PARTS_MAX));
    let offsets = (0..size.div_ceil(part_size)).map(move |number| number * part_size);
    offsets.map(move |offset| (offset, part_size.min(size - offset)))
}

/// A multipart upload that has been initiated.
struct MultipartUpload<'a> {
    client: &'a S3Client,
    name: &'a str,
    id: String,
}

impl MultipartUpload<'_> {
    fn request(&self, method: Method) -> S3Request<'_> {
        let mut request = S3Request::new(method, self.name);
        request.query.push(("uploadId", self.id.clone()));
        request
    }

    fn send_parts(
        &self,
        file: &File,
        total: u64,
        part_size: u64,
        progress: &mut ProgressLine,
    ) -> io::Result<Vec<UploadedPart>> {
        let send = |(number, (offset, size)): (u64, _)| {
            progress.update(offset, total);
            let content = RequestBody::new(BodySource::File { file, offset, size })?;
            let mut request = self.request(Method::PUT);
            request.query.push(("partNumber", number.to_string()));
            request.content = Some(&content);
            Ok(UploadedPart { number, tag: with_retries(|| self.client.put(&request))? })
        };
        (1..).zip(parts(total, part_size)).map(send).collect()
    }

    fn complete(&self, parts: Vec<UploadedPart>, size: u64) -> io::Result<()> {
        let list = quick_xml::se::to_string(&CompleteMultipartUpload { parts }).map_err(io::Error::other)?;
        let content = RequestBody::new(BodySource::Memory(list.as_bytes()))?;
        let mut request = self.request(Method::POST);
        request.headers.push(("content-type", "application/xml".into()));
        request.content = Some(&content);
        let completed = with_retries(|| {
            // The server sends the status before it assembles the parts, so the body of a 200 response can be
            // an error.
            let answer = text(self.client.send(&request)?)?;
            match S3ErrorResponse::parse(&answer) {
                refusal if !refusal.code.is_empty() => Err(self.client.failure(&refusal, 200)),
                _ => document::<IgnoredAny>("CompleteMultipartUploadResult", &answer).map(drop),
            }
        });
        match completed {
            // The upload is unknown, but an object of the right size exists. So an earlier attempt has
            // completed the upload, and its response was lost.
            Err(error)
                if error.kind() == ErrorKind::NotFound && self.size().is_ok_and(|is| is == Some(size)) =>
            {
                Ok(())
            }
            completed => completed,
        }
    }

    /// Asks the server for the size of the stored object.
    fn size(&self) -> Result<Option<u64>, S3Failure> {
        let answer = self.client.send(&S3Request::new(Method::HEAD, self.name))?;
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
