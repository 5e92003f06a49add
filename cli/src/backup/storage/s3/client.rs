//! Requests to S3. Each is signed in its headers with Signature Version 4, which covers a SHA-256 of the
//! content, so that the server refuses what has changed on its way.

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

use super::answers::{Failure, Listing, Refusal};
use super::credentials::Credentials;
use super::http::Http;
use super::profile::AwsConfig;
use super::settings::{Settings, is_region};

/// Number of times that a request is sent. The pauses between them begin with a second and double, which is
/// half a minute in all.
const ATTEMPTS_MAX: u32 = 6;
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// Time for which a server may neither take nor send anything.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Size in bytes above which the server may refuse a request before it gets the content.
const EXPECT_SIZE: u64 = 1 << 20;
/// Limit for the pages of a list, which have 1000 names each.
const LIST_PAGES_MAX: u32 = 10_000;

/// Client for the objects of one place.
#[derive(Clone)]
pub struct Client {
    pub settings: Settings,
    http: Http,
    credentials: Arc<Credentials>,
    /// Region of the bucket, as far as it is known.
    region: Arc<Mutex<String>>,
}

/// Request about an object, or about the bucket if the name is empty.
pub struct Request<'a> {
    method: Method,
    name: &'a str,
    pub query: Vec<(&'static str, String)>,
    pub headers: Vec<(&'static str, String)>,
    pub content: Option<&'a Content<'a>>,
}

impl<'a> Request<'a> {
    /// Returns a request without parameters and content.
    pub fn new(method: Method, name: &'a str) -> Request<'a> {
        Request { method, name, query: Vec::new(), headers: Vec::new(), content: None }
    }
}

/// Bytes that a request sends.
pub enum Source<'a> {
    Memory(&'a [u8]),
    /// Part of a file.
    File {
        file: &'a File,
        offset: u64,
        size: u64,
    },
}

impl Source<'_> {
    fn reader(&self) -> io::Result<Box<dyn Read + '_>> {
        match *self {
            Source::Memory(bytes) => Ok(Box::new(bytes)),
            Source::File { mut file, offset, size } => {
                file.seek(SeekFrom::Start(offset))?;
                Ok(Box::new(file.take(size)))
            }
        }
    }
}

/// Content of a request, with its checksums.
pub struct Content<'a> {
    source: Source<'a>,
    size: u64,
    sha256: String,
    /// Checksum that a bucket with Object Lock demands. Of those that it accepts, all servers know this one.
    md5: String,
}

impl<'a> Content<'a> {
    /// Computes the checksums.
    pub fn new(source: Source<'a>) -> io::Result<Content<'a>> {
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
        Ok(Content {
            source,
            size,
            sha256: hex::encode(sha256.finish()),
            md5: base64_encode(&md5.finalize().0),
        })
    }
}

impl Client {
    /// Returns a client for `BUCKET/PREFIX`.
    pub fn new(path: &str, env: &StaticEnv) -> Result<Client> {
        let config = AwsConfig::read(env)?;
        let settings = Settings::new(path, &config)?;
        let http = Http::new(env, config.get("ca_bundle").map(PathBuf::from), SILENCE_MAX)?;
        let credentials = Arc::new(Credentials::new(&config, settings.is_aws(), &http)?);
        Ok(Client { region: Mutex::new(settings.region.clone()).into(), settings, http, credentials })
    }

    /// Returns a client for a folder of the place.
    pub fn folder(&self, name: &str) -> Client {
        let mut client = self.clone();
        client.settings.prefix += &format!("{name}/");
        client
    }

    /// Sends a request, and returns the answer if it is a success. Sends it again at once if the server names
    /// another region, or if there may be newer credentials.
    pub fn send(&self, request: &Request) -> Result<Response<Body>, Failure> {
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
            let refusal = Refusal::parse(&text(answer).unwrap_or_default());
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

    /// Lists the place, and returns what `pick` finds on the pages.
    pub fn list<T>(&self, pick: fn(&Listing) -> Vec<T>) -> io::Result<Vec<T>> {
        let mut entries = Vec::new();
        let mut token = None;
        for _ in 0..LIST_PAGES_MAX {
            let mut request = Request::new(Method::GET, "");
            let prefix = self.settings.prefix.clone();
            request.query = vec![("list-type", "2".into()), ("delimiter", "/".into()), ("prefix", prefix)];
            request.query.extend(token.map(|token| ("continuation-token", token)));
            let page = persist(|| Listing::parse(&text(self.send(&request)?)?))?;
            entries.extend(pick(&page));
            match page.next_token() {
                Some(next) => token = Some(next),
                None => return Ok(entries),
            }
        }
        Err(io::Error::other("it has too many files"))
    }

    /// Sends a GET for an object. If a policy allows the list only for one prefix, a server may deny access
    /// to an object that is merely missing. Then the list tells which it is.
    pub fn get(&self, request: &Request) -> Result<Response<Body>, Failure> {
        match self.send(request) {
            Err(Failure::Permanent(error)) if error.kind() == ErrorKind::PermissionDenied => {
                if self.list(Listing::entries)?.iter().all(|entry| entry.name != request.name) {
                    return Err(io::Error::new(ErrorKind::NotFound, error).into());
                }
                // It may have been created since.
                self.send(request)
            }
            answer => answer,
        }
    }

    /// Returns what a refusal means.
    pub fn failure(&self, refusal: &Refusal, status: u16) -> Failure {
        refusal.failure(status, &self.credentials.name)
    }

    /// Sends a PUT, and returns the ETag of what was stored. Only S3 has one: the page of a gateway may have
    /// the status 200, too.
    pub fn put(&self, request: &Request) -> Result<String, Failure> {
        let answer = self.send(request)?;
        let tag = header(&answer, "etag");
        let kind = header(&answer, "content-type").unwrap_or_default();
        let page = text(answer)?;
        if let Some(tag) = tag
            && (page.is_empty() || !kind.starts_with("text/html"))
        {
            return Ok(tag);
        }
        let page = super::answers::shown(&page);
        let text = format!("the answer does not confirm that {} is stored: {page}", request.name);
        Err(Failure::Transient(text))
    }

    fn exchange(&self, request: &Request, region: &str) -> Result<Response<Body>, Failure> {
        let Request { method, name, query, headers, content } = request;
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
        // These are not signed, because a proxy may change them.
        head.headers.insert("content-length", content.size.into());
        if content.size > EXPECT_SIZE {
            head.headers.insert("expect", HeaderValue::from_static("100-continue"));
        }
        self.http.send(http::Request::from_parts(head, SendBody::from_reader(&mut content.source.reader()?)))
    }
}

/// Returns a header of an answer.
pub fn header(answer: &Response<Body>, name: &str) -> Option<String> {
    Some(answer.headers().get(name)?.to_str().ok()?.to_owned())
}

/// Returns the content of an answer, which may have 10 MB.
pub fn text(answer: Response<Body>) -> Result<String, Failure> {
    let content = answer.into_body().read_to_vec();
    let content =
        content.map_err(|error| Failure::Transient(format!("an answer is interrupted: {error}")))?;
    Ok(String::from_utf8_lossy(&content).into_owned())
}

/// Retries an action that fails for a reason that may pass.
pub fn persist<T>(mut action: impl FnMut() -> Result<T, Failure>) -> io::Result<T> {
    let mut pause = FIRST_PAUSE;
    for _ in 1..ATTEMPTS_MAX {
        match action() {
            Ok(done) => return Ok(done),
            Err(Failure::Permanent(error)) => return Err(error),
            Err(Failure::Transient(problem)) => eprintln!("Trying again in {} s: {problem}", pause.as_secs()),
        }
        std::thread::sleep(pause);
        pause *= 2;
    }
    action().map_err(|failure| match failure {
        Failure::Transient(problem) => io::Error::other(format!("{problem}, {ATTEMPTS_MAX} times")),
        Failure::Permanent(error) => error,
    })
}
