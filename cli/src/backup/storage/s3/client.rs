//! Signs and sends the requests that a continuous backup makes to an S3 bucket.
//!
//! Each request is signed in its headers with AWS Signature Version 4. The signature covers a SHA-256 hash of
//! the body, so the server rejects an upload that was corrupted in transit.
//!
//! A backup runs for months, and must survive short outages and expiring credentials. [`S3Client::send`]
//! repeats a request at once if the server says that the bucket is in a different region, or that the
//! credentials have expired. For other transient failures, callers wrap their requests in [`with_retries`],
//! which retries with exponential backoff for about half a minute.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use reqsign_aws_v4::EMPTY_STRING_SHA256;
use reqsign_core::StaticEnv;
use reqsign_core::hash::base64_encode;
use ring::digest;
use ureq::http::{self, HeaderValue, Method, Response};
use ureq::{Body, SendBody};

use super::credentials::Credentials;
use super::http::Http;
use super::profile::AwsConfig;
use super::responses::{S3ErrorResponse, S3Failure, S3Listing};
use super::settings::{BucketSettings, is_region};

/// Maximum number of attempts for a request. The pause between attempts starts at one second and doubles, so
/// the pauses add up to 31 seconds.
const ATTEMPTS_MAX: u32 = 6;
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// Timeout for a server that neither accepts nor sends any data.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// A body larger than this many bytes is sent with `Expect: 100-continue`, so that the server can refuse the
/// request before the body is transferred.
const EXPECT_SIZE: u64 = 1 << 20;
/// Maximum number of pages in a listing. Each page has up to 1000 names.
const LIST_PAGES_MAX: u32 = 10_000;

/// An S3 client for the objects under one key prefix.
#[derive(Clone)]
pub struct S3Client {
    pub settings: BucketSettings,
    http: Http,
    credentials: Arc<Credentials>,
    /// The region of the bucket. Starts as the configured region, and is corrected if the server names a
    /// different one.
    region: Arc<Mutex<String>>,
}

/// A request for the object `name`, or for the bucket itself if `name` is empty.
pub struct S3Request<'a> {
    method: Method,
    name: &'a str,
    pub query: Vec<(&'static str, String)>,
    pub headers: Vec<(&'static str, String)>,
    pub content: Option<&'a RequestBody<'a>>,
}

impl<'a> S3Request<'a> {
    /// Creates a request without query parameters, extra headers or a body.
    pub fn new(method: Method, name: &'a str) -> S3Request<'a> {
        S3Request { method, name, query: Vec::new(), headers: Vec::new(), content: None }
    }
}

/// The server's response to a PUT request.
pub struct StoredObject {
    /// The ETag of the object.
    pub tag: String,
    /// The id of the new version, if the bucket has versioning.
    pub version: Option<String>,
}

/// The place from which the body of a request is read.
pub enum BodySource<'a> {
    Memory(&'a [u8]),
    /// A range of a file.
    File {
        file: &'a File,
        offset: u64,
        size: u64,
    },
}

impl BodySource<'_> {
    fn reader(&self) -> io::Result<Box<dyn Read + '_>> {
        match *self {
            BodySource::Memory(bytes) => Ok(Box::new(bytes)),
            BodySource::File { mut file, offset, size } => {
                file.seek(SeekFrom::Start(offset))?;
                Ok(Box::new(file.take(size)))
            }
        }
    }
}

/// The body of a request, with its size and checksums.
pub struct RequestBody<'a> {
    source: BodySource<'a>,
    size: u64,
    sha256: String,
    /// The value for `Content-MD5`. A bucket with Object Lock requires a checksum, and MD5 is the only
    /// accepted checksum that all S3 servers know.
    md5: String,
}

impl<'a> RequestBody<'a> {
    /// Reads `source` once to compute its size and checksums.
    pub fn new(source: BodySource<'a>) -> io::Result<RequestBody<'a>> {
        let mut sha256 = digest::Context::new(&digest::SHA256);
        let mut md5 = md5::Context::new();
        let mut size = 0;
        let mut reader = BufReader::with_capacity(1 << 16, source.reader()?);
        while let bytes @ [_, ..] = reader.fill_buf()? {
            sha256.update(bytes);
            md5.consume(bytes);
            let count = bytes.len();
            reader.consume(count);
            size += count as u64;
        }
        drop(reader);
        Ok(RequestBody {
            source,
            size,
            sha256: hex::encode(sha256.finish()),
            md5: base64_encode(&md5.finalize().0),
        })
    }
}

impl S3Client {
    /// Creates a client for `path`, which has the form `BUCKET/PREFIX`. Sends no request yet.
    pub fn new(path: &str, env: &StaticEnv) -> Result<S3Client> {
        let config = AwsConfig::read(env)?;
        let settings = BucketSettings::new(path, &config)?;
        let http = Http::new(env, config.get("ca_bundle").map(PathBuf::from), SILENCE_MAX)?;
        let credentials = Arc::new(Credentials::new(&config, settings.is_aws(), &http)?);
        Ok(S3Client { region: Mutex::new(settings.region.clone()).into(), settings, http, credentials })
    }

    /// Returns a client whose prefix is extended by the subdirectory `name`.
    pub fn folder(&self, name: &str) -> S3Client {
        let mut client = self.clone();
        client.settings.prefix += &format!("{name}/");
        client
    }

    /// Sends a request, and returns the response if its status is a success. Repeats the request once if the
    /// server names a different region, and once if fresh credentials may help. Other retries are left to
    /// [`with_retries`].
    pub fn send(&self, request: &S3Request) -> Result<Response<Body>, S3Failure> {
        let mut may_move = true;
        let mut may_renew = true;
        loop {
            let region = self.region.lock().clone();
            let answer = self.exchange(request, &region)?;
            let status = answer.status();
            if status.is_success() {
                return Ok(answer);
            }
            let named = header(&answer, "x-amz-bucket-region");
            let refusal = S3ErrorResponse::parse(&text(answer).unwrap_or_default());
            let named = named.or(refusal.region.clone()).filter(|named| is_region(named) && *named != region);
            match named {
                Some(named) if may_move && matches!(status.as_u16(), 301 | 307 | 400) => {
                    may_move = false;
                    *self.region.lock() = named;
                }
                _ if may_renew && refusal.is_about_credentials() && self.credentials.note_refusal() => {
                    may_renew = false;
                }
                _ => return Err(self.failure(&refusal, status.as_u16())),
            }
        }
    }

    /// Lists everything directly under the prefix, and returns what `pick` extracts from each page. Retries
    /// transient failures.
    pub fn list<T>(&self, pick: fn(&S3Listing) -> Vec<T>) -> io::Result<Vec<T>> {
        Ok(self.list_from(None, pick, |_| false)?.0)
    }

    /// Works like [`S3Client::list`], but starts after the name `after`, and stops after a page whose last
    /// item `is_enough` accepts. Also returns whether there are more pages.
    pub fn list_from<T>(
        &self,
        after: Option<&str>,
        pick: fn(&S3Listing) -> Vec<T>,
        is_enough: impl Fn(&T) -> bool,
    ) -> io::Result<(Vec<T>, bool)> {
        let mut entries = Vec::new();
        let mut start = after.map(|name| ("start-after", format!("{}{name}", self.settings.prefix)));
        for _ in 0..LIST_PAGES_MAX {
            let mut request = S3Request::new(Method::GET, "");
            let prefix = self.settings.prefix.clone();
            request.query = vec![("list-type", "2".into()), ("delimiter", "/".into()), ("prefix", prefix)];
            request.query.extend(start);
            let page = with_retries(|| S3Listing::parse(&text(self.send(&request)?)?))?;
            entries.extend(pick(&page));
            match page.next_token() {
                Some(_) if entries.last().is_some_and(&is_enough) => return Ok((entries, true)),
                Some(token) => start = Some(("continuation-token", token)),
                None => return Ok((entries, false)),
            }
        }
        Err(io::Error::other("it has too many files"))
    }

    /// Sends a GET request for an object.
    ///
    /// If a policy allows listing only one prefix, a server may reply "access denied" for an object that
    /// merely does not exist. This method then lists the prefix to tell the two cases apart, and fails with
    /// `NotFound` if the object is missing.
    pub fn get(&self, request: &S3Request) -> Result<Response<Body>, S3Failure> {
        match self.send(request) {
            Err(S3Failure::Permanent(error)) if error.kind() == ErrorKind::PermissionDenied => {
                if self.list(S3Listing::entries)?.iter().all(|entry| entry.name != request.name) {
                    return Err(io::Error::new(ErrorKind::NotFound, error).into());
                }
                // The object exists, but may have been created after the first request. Try once more.
                self.send(request)
            }
            answer => answer,
        }
    }

    /// Classifies an error response. See [`S3ErrorResponse::failure`].
    pub fn failure(&self, refusal: &S3ErrorResponse, status: u16) -> S3Failure {
        refusal.failure(status, &self.credentials.name)
    }

    /// Sends a PUT request, and returns the ETag of the stored object. A response without an ETag is a
    /// transient failure, because a gateway can also reply with the status 200 without having stored
    /// anything.
    pub fn put(&self, request: &S3Request) -> Result<String, S3Failure> {
        Ok(self.put_version(request)?.tag)
    }

    /// Works like [`S3Client::put`], and also returns the id of the new version.
    pub fn put_version(&self, request: &S3Request) -> Result<StoredObject, S3Failure> {
        let answer = self.send(request)?;
        let tag = header(&answer, "etag");
        let version = header(&answer, "x-amz-version-id");
        let kind = header(&answer, "content-type").unwrap_or_default();
        let page = text(answer)?;
        if let Some(tag) = tag
            && (page.is_empty() || !kind.starts_with("text/html"))
        {
            return Ok(StoredObject { tag, version });
        }
        let page = super::responses::shown(&page);
        let text = format!("the answer does not confirm that {} is stored: {page}", request.name);
        Err(S3Failure::Transient(text))
    }

    fn exchange(&self, request: &S3Request, region: &str) -> Result<Response<Body>, S3Failure> {
        let S3Request { method, name, query, headers, content } = request;
        let hash = content.map_or(EMPTY_STRING_SHA256, |content| &content.sha256);
        let mut message = http::Request::builder()
            .method(method)
            .uri(self.settings.url(region, name, query))
            .header("x-amz-content-sha256", hash);
        for (name, value) in headers {
            message = message.header(*name, value);
        }
        if let Some(content) = content {
            message = message.header("content-md5", &content.md5);
        }
        let (mut head, ()) = message.body(()).map_err(io::Error::other)?.into_parts();
        self.credentials.sign(&mut head, region)?;
        let Some(content) = content else { return self.http.send(http::Request::from_parts(head, ())) };
        // Add these headers after signing, because a proxy may change them.
        head.headers.insert("content-length", content.size.into());
        if content.size > EXPECT_SIZE {
            head.headers.insert("expect", HeaderValue::from_static("100-continue"));
        }
        self.http.send(http::Request::from_parts(head, SendBody::from_reader(&mut content.source.reader()?)))
    }
}

/// Returns the value of the response header `name`, if it is present and valid text.
pub fn header(answer: &Response<Body>, name: &str) -> Option<String> {
    Some(answer.headers().get(name)?.to_str().ok()?.to_owned())
}

/// Reads the body of a response as text. Fails if the body is larger than 10 MB.
pub fn text(answer: Response<Body>) -> Result<String, S3Failure> {
    let content = answer.into_body().read_to_vec();
    let content =
        content.map_err(|error| S3Failure::Transient(format!("an answer is interrupted: {error}")))?;
    Ok(String::from_utf8_lossy(&content).into_owned())
}

/// Runs `action`, and retries it with exponential backoff after a transient failure, for up to
/// [`ATTEMPTS_MAX`] attempts in total.
pub fn with_retries<T>(mut action: impl FnMut() -> Result<T, S3Failure>) -> io::Result<T> {
    let mut pause = FIRST_PAUSE;
    for _ in 1..ATTEMPTS_MAX {
        match action() {
            Ok(done) => return Ok(done),
            Err(S3Failure::Permanent(error)) => return Err(error),
            Err(S3Failure::Transient(problem)) => {
                eprintln!("Trying again in {} s: {problem}", pause.as_secs())
            }
        }
        std::thread::sleep(pause);
        pause *= 2;
    }
    action().map_err(|failure| match failure {
        S3Failure::Transient(problem) => io::Error::other(format!("{problem} (tried {ATTEMPTS_MAX} times)")),
        S3Failure::Permanent(error) => error,
    })
}
