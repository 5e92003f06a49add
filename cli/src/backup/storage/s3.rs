//! Files of a continuous backup in a bucket of S3, or of a server with its protocol, such as MinIO or Ceph.
//!
//! The program needs four of its requests: PUT, GET, DELETE and ListObjectsV2. Each is signed with "Signature
//! Version 4", which covers a SHA-256 of the content, so that the server refuses what has changed on its way.
//! The server shows an object when all of it has arrived.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Seek};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use ring::{digest, hmac};
use ureq::http::request::Builder;
use ureq::{Agent, AsSendBody, Body, http};

use crate::backup::archive::{milliseconds, utc};
use crate::backup::storage::Storage;
use crate::backup::storage::https;
use crate::files::remove;

/// Number of times that a request is sent. The pauses between them begin with a second and double, which is
/// half a minute in all.
const ATTEMPTS_MAX: u32 = 6;
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// Time for which a server may neither take nor send anything.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Limit for the pages of a list, which have 1000 names each.
const LIST_PAGES_MAX: u32 = 10_000;

/// Key with which requests are signed.
struct Credentials {
    key_id: String,
    secret: String,
    /// Proof that a temporary key is valid.
    session_token: Option<String>,
    region: String,
}

/// Objects of a bucket whose keys begin with a prefix.
pub struct Bucket {
    agent: Agent,
    credentials: Credentials,
    /// `http` or `https`.
    scheme: String,
    host: String,
    /// Path of the bucket on the server. Ends with a slash.
    path: String,
    /// Beginning of all keys. Is empty or ends with a slash.
    prefix: String,
}

/// Reason why a request had no success.
enum Failure {
    /// Problem that may pass.
    Temporary(String),
    Permanent(io::Error),
}

/// Request without its content.
#[derive(Clone, Copy)]
struct S3Request<'a> {
    method: &'a str,
    path: &'a str,
    /// Parameters in the order of their names, encoded.
    query: &'a str,
}

impl Bucket {
    /// Returns the objects of `BUCKET/PREFIX`, with the settings that other programs for S3 use, too.
    pub fn from_environment(path: &str) -> io::Result<Bucket> {
        let setting = |names: &[&str]| {
            let mut values = names.iter().filter_map(|name| std::env::var(name).ok());
            values.find(|value| !value.is_empty())
        };
        let needed = |name| {
            setting(&[name])
                .ok_or_else(|| io::Error::other(format!("the environment variable {name} is not set")))
        };
        let credentials = Credentials {
            key_id: needed("AWS_ACCESS_KEY_ID")?,
            secret: needed("AWS_SECRET_ACCESS_KEY")?,
            session_token: setting(&["AWS_SESSION_TOKEN"]),
            region: setting(&["AWS_REGION", "AWS_DEFAULT_REGION"]).unwrap_or_else(|| "us-east-1".into()),
        };
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let mut prefix = prefix.trim_matches('/').to_owned();
        if bucket.is_empty() {
            return Err(io::Error::other("it has no bucket: s3://BUCKET/PREFIX is needed"));
        }
        if !prefix.is_empty() {
            prefix.push('/');
        }
        let endpoint = setting(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{}.amazonaws.com", credentials.region));
        let Some((scheme @ ("http" | "https"), server)) = endpoint.split_once("://") else {
            return Err(io::Error::other(format!("AWS_ENDPOINT_URL is no URL: {endpoint}")));
        };
        let (host, path) = server.split_once('/').unwrap_or((server, ""));
        let path = format!("/{path}/{bucket}/").replace("//", "/");
        let certificates = setting(&["AWS_CA_BUNDLE"]).map(PathBuf::from);
        let agent = https::agent(certificates, SILENCE_MAX)?;
        Ok(Bucket { agent, credentials, scheme: scheme.into(), host: host.into(), path, prefix })
    }

    /// Sends a request, with the content of a file or none, and returns that of the answer from this byte on.
    fn send(&self, request: S3Request, content: Option<&Path>, begin: u64) -> Result<Body, Failure> {
        let mut content = content.map(File::open).transpose().map_err(Failure::Permanent)?;
        let hash = hash(content.as_mut()).map_err(Failure::Permanent)?;
        let time = basic_time(SystemTime::now());
        let mut url = format!("{}://{}{}", self.scheme, self.host, request.path);
        if !request.query.is_empty() {
            url = format!("{url}?{}", request.query);
        }
        let mut message = http::Request::builder()
            .method(request.method)
            .uri(url)
            .header("host", &self.host)
            .header("x-amz-content-sha256", &hash)
            .header("x-amz-date", &time)
            .header("authorization", self.credentials.authorization(&self.host, request, &time, &hash));
        if let Some(token) = &self.credentials.session_token {
            message = message.header("x-amz-security-token", token);
        }
        if begin > 0 {
            message = message.header("range", format!("bytes={begin}-"));
        }
        let answer = match content {
            Some(file) => self.run(message, file),
            None => self.run(message, ()),
        };
        let answer = answer.map_err(|error| Failure::Temporary(format!("{}: {error}", self.host)))?;
        let (status, mut body) = (answer.status(), answer.into_body());
        if status.is_success() {
            return Ok(body);
        }
        Err(refusal(status.as_u16(), &body.read_to_string().unwrap_or_default()))
    }

    fn run(&self, message: Builder, content: impl AsSendBody) -> Result<http::Response<Body>, ureq::Error> {
        self.agent.run(message.body(content)?)
    }

    /// Repeats an action that fails for a reason that may pass.
    fn persist<T>(&self, mut action: impl FnMut() -> Result<T, Failure>) -> io::Result<T> {
        let mut pause = FIRST_PAUSE;
        for _ in 1..ATTEMPTS_MAX {
            match action() {
                Ok(done) => return Ok(done),
                Err(Failure::Permanent(error)) => return Err(error),
                Err(Failure::Temporary(problem)) => {
                    eprintln!("Trying again in {} s: {problem}", pause.as_secs());
                }
            }
            std::thread::sleep(pause);
            pause *= 2;
        }
        action().map_err(|failure| match failure {
            Failure::Temporary(problem) => io::Error::other(format!("{problem}, {ATTEMPTS_MAX} times")),
            Failure::Permanent(error) => error,
        })
    }

    /// Returns the path of an object in a URL.
    fn object(&self, name: &str) -> String {
        format!("{}{}", self.path, encode(&format!("{}{name}", self.prefix), "/"))
    }
}

impl Storage for Bucket {
    fn work_directory(&self) -> io::Result<PathBuf> {
        let location = format!("{}{}{}", self.host, self.path, self.prefix);
        let number = &hex(digest::digest(&digest::SHA256, location.as_bytes()).as_ref())[..16];
        let path = std::env::temp_dir().join(format!("dqlite-backup-{number}"));
        match DirBuilder::new().mode(0o700).create(&path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        // In a directory for all users, somebody else may have created it.
        let found = fs::symlink_metadata(&path)?;
        if !found.is_dir() || found.uid() != rustix::process::geteuid().as_raw() {
            return Err(io::Error::other(format!("{} belongs to another user", path.display())));
        }
        Ok(path)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let (mut names, mut token) = (Vec::new(), String::new());
        for _ in 0..LIST_PAGES_MAX {
            let query = format!("{token}delimiter=%2F&list-type=2&prefix={}", encode(&self.prefix, ""));
            let request = S3Request { method: "GET", path: &self.path, query: &query };
            let page = self.persist(|| {
                let mut answer = self.send(request, None, 0)?;
                answer.read_to_string().map_err(|error| Failure::Temporary(error.to_string()))
            })?;
            let keys = page.split("<Key>").skip(1).filter_map(|rest| rest.split("</Key>").next());
            names.extend(keys.filter_map(|key| Some(key.rsplit('/').next()?.to_owned())));
            match element(&page, "NextContinuationToken") {
                Some(next) => token = format!("continuation-token={}&", encode(next, "")),
                None => return Ok(names),
            }
        }
        Err(io::Error::other("it has too many files"))
    }

    fn open(&self, name: &str) -> io::Result<File> {
        let path = std::env::temp_dir().join(format!("dqlite-restore-{}", std::process::id()));
        // Only this process may have the file, and nobody may have made it before.
        remove(&path);
        let mut file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
        remove(&path);
        let request = S3Request { method: "GET", path: &self.object(name), query: "" };
        self.persist(|| {
            let begin = file.stream_position().map_err(Failure::Permanent)?;
            let answer = self.send(request, None, begin)?;
            let copied = io::copy(&mut answer.into_reader(), &mut file);
            copied.map_err(|error| Failure::Temporary(format!("{name} is interrupted: {error}")))
        })?;
        file.rewind()?;
        Ok(file)
    }

    fn add(&self, file: &Path, name: &str) -> io::Result<()> {
        let request = S3Request { method: "PUT", path: &self.object(name), query: "" };
        self.persist(|| self.send(request, Some(file), 0))?;
        remove(file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let request = S3Request { method: "DELETE", path: &self.object(name), query: "" };
        self.persist(|| self.send(request, None, 0)).map(drop)
    }
}

impl Credentials {
    /// Returns the header that signs a request. Its other headers are those of [`Bucket::send`].
    fn authorization(&self, host: &str, request: S3Request, time: &str, hash: &str) -> String {
        let S3Request { method, path, query } = request;
        let mut headers = format!("host:{host}\nx-amz-content-sha256:{hash}\nx-amz-date:{time}\n");
        let mut names = "host;x-amz-content-sha256;x-amz-date".to_owned();
        if let Some(token) = &self.session_token {
            headers.push_str(&format!("x-amz-security-token:{token}\n"));
            names.push_str(";x-amz-security-token");
        }
        let signed = format!("{method}\n{path}\n{query}\n{headers}\n{names}\n{hash}");
        let signed = hex(digest::digest(&digest::SHA256, signed.as_bytes()).as_ref());
        let (day, region) = (&time[..8], &self.region);
        let scope = format!("{day}/{region}/s3/aws4_request");
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{signed}");
        let sign = |key: &[u8], text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
        };
        let first = format!("AWS4{}", self.secret).into_bytes();
        let signature =
            [day, region, "s3", "aws4_request", &text].iter().fold(first, |key, text| sign(&key, text));
        let (id, signature) = (&self.key_id, hex(&signature));
        format!("AWS4-HMAC-SHA256 Credential={id}/{scope}, SignedHeaders={names}, Signature={signature}")
    }
}

/// Returns what an answer means that is no success.
fn refusal(status: u16, answer: &str) -> Failure {
    let code = element(answer, "Code").unwrap_or_default();
    let message = element(answer, "Message").unwrap_or("no reason given");
    let advice = match code {
        "ExpiredToken" | "RequestExpired" => {
            "The credentials have expired. Set new ones, and start this command again"
        }
        "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidToken" => {
            "Check the credentials in AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN"
        }
        "AccessDenied" => "The credentials need the right to list, read, write and delete objects",
        "NoSuchBucket" => "Create the bucket first, or check AWS_ENDPOINT_URL",
        _ => "",
    };
    let text = format!("the server answers {status} {code}: {}. {advice}", message.trim_end_matches('.'));
    let text = text.trim_end_matches([' ', '.']).to_owned();
    match (status, code) {
        (_, "NoSuchKey") => Failure::Permanent(io::Error::new(io::ErrorKind::NotFound, text)),
        (408 | 429 | 500.., _) | (_, "RequestTimeout") => Failure::Temporary(text),
        _ => Failure::Permanent(io::Error::other(text)),
    }
}

/// Returns the content of the first XML element with this name.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    rest.split_once(&format!("</{name}>")).map(|(content, _)| content)
}

/// Returns the SHA-256 of a file, which is then at its beginning again, or of nothing.
fn hash(file: Option<&mut File>) -> io::Result<String> {
    let mut context = digest::Context::new(&digest::SHA256);
    if let Some(file) = file {
        let mut buffer = vec![0; 1 << 16];
        loop {
            match file.read(&mut buffer)? {
                0 => break,
                size => context.update(&buffer[..size]),
            }
        }
        file.rewind()?;
    }
    Ok(hex(context.finish().as_ref()))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Encodes a text for a URL, except for the characters that are `kept`.
fn encode(text: &str, kept: &str) -> String {
    let encode = |byte: u8| match char::from(byte) {
        plain if plain.is_ascii_alphanumeric() || "-._~".contains(plain) || kept.contains(plain) => {
            plain.into()
        }
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}

/// Returns a time as in `20270131T140507Z`.
fn basic_time(time: SystemTime) -> String {
    let text = utc(milliseconds(time)).replace(['-', ':'], "").replace(' ', "T");
    format!("{}Z", text.split('.').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_signed_as_in_the_example_of_aws() {
        let credentials = Credentials {
            key_id: "AKIAIOSFODNN7EXAMPLE".into(),
            secret: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".into(),
            session_token: None,
            region: "us-east-1".into(),
        };
        let request = S3Request { method: "GET", path: "/", query: "max-keys=2&prefix=J" };
        let header = credentials.authorization(
            "examplebucket.s3.amazonaws.com",
            request,
            "20130524T000000Z",
            &hash(None).unwrap(),
        );
        let signature = "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7";
        assert!(header.ends_with(&format!(", Signature={signature}")), "{header}");
    }

    #[test]
    fn a_refusal_says_what_to_do_and_whether_to_try_again() {
        let answer = |status, code: &str| {
            refusal(status, &format!("<Error><Code>{code}</Code><Message>The reason.</Message></Error>"))
        };
        let permanent = |status, code| match answer(status, code) {
            Failure::Permanent(error) => error,
            Failure::Temporary(text) => panic!("{text}"),
        };
        assert_eq!(
            permanent(400, "ExpiredToken").to_string(),
            "the server answers 400 ExpiredToken: The reason. The credentials have expired. Set new ones, \
             and start this command again"
        );
        assert!(permanent(404, "NoSuchBucket").to_string().contains("Create the bucket first"));
        assert_eq!(permanent(404, "NoSuchKey").kind(), io::ErrorKind::NotFound);
        assert_eq!(permanent(409, "Other").to_string(), "the server answers 409 Other: The reason");
        assert!(matches!(answer(503, "SlowDown"), Failure::Temporary(_)));
        assert!(matches!(answer(400, "RequestTimeout"), Failure::Temporary(_)));
    }

    #[test]
    fn names_and_times_are_encoded_as_the_signature_needs_them() {
        assert_eq!(encode("a b/ü+~", "/"), "a%20b/%C3%BC%2B~");
        assert_eq!(encode("a/b", ""), "a%2Fb");
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1_369_353_600_250);
        assert_eq!(basic_time(time), "20130524T000000Z");
    }
}
