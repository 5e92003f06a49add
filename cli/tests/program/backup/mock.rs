//! Mock of S3 with the bucket `b`, which has Object Lock. It is also a proxy to itself. Signatures are not
//! checked: MinIO does that in tests/system/cli/continuous.py.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::Arc;

use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use tokio_rustls::rustls::{ServerConfig, ServerConnection, StreamOwned};

/// Request without its content.
#[derive(Debug, Clone, Default)]
pub struct Request {
    pub method: String,
    pub path: String,
    pub query: BTreeMap<String, String>,
    headers: BTreeMap<String, String>,
}

impl Request {
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }
}

pub struct Answer {
    pub status: u16,
    pub headers: Vec<(&'static str, String)>,
    pub content: Vec<u8>,
    /// Number of bytes of the content after which the connection is closed. The request is not read then.
    pub cut: Option<usize>,
}

impl Answer {
    pub fn new(status: u16, content: impl Into<Vec<u8>>) -> Answer {
        Answer { status, headers: Vec::new(), content: content.into(), cut: None }
    }

    pub fn error(status: u16, code: &str) -> Answer {
        Answer::new(status, format!("<Error><Code>{code}</Code><Message>Text of {code}.</Message></Error>"))
    }

    pub fn with(mut self, name: &'static str, value: impl Into<String>) -> Answer {
        self.headers.push((name, value.into()));
        self
    }
}

type Hook = Box<dyn FnMut(&Request, &Objects) -> Option<Answer> + Send>;
type Objects = BTreeMap<String, Vec<u8>>;

#[derive(Default)]
pub struct State {
    pub objects: Objects,
    parts: BTreeMap<u32, Vec<u8>>,
    pub seen: Vec<Request>,
    pub ignores_conditions: bool,
    /// If the bucket has versioning, the ids of the versions of the lease. The last one is the current one.
    pub lease_versions: Option<Vec<String>>,
    hook: Option<Hook>,
}

pub struct Mock {
    pub url: String,
    pub state: Arc<Mutex<State>>,
}

fn tag(content: &[u8]) -> String {
    format!("\"{:x}\"", md5::compute(content))
}

impl Mock {
    pub fn start(tls: Option<ServerConfig>) -> Mock {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url =
            format!("http{}://{}", if tls.is_some() { "s" } else { "" }, listener.local_addr().unwrap());
        let mock = Mock { url, state: Arc::default() };
        let state = Arc::clone(&mock.state);
        let tls = tls.map(Arc::new);
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let state = Arc::clone(&state);
                let tls = tls.clone();
                std::thread::spawn(move || match tls {
                    Some(tls) => serve(StreamOwned::new(ServerConnection::new(tls).unwrap(), socket), &state),
                    None => serve(socket, &state),
                });
            }
        });
        mock
    }

    /// Lets a function answer requests in place of the bucket.
    pub fn hook(&self, hook: impl FnMut(&Request, &Objects) -> Option<Answer> + Send + 'static) {
        self.state.lock().hook = Some(Box::new(hook));
    }

    pub fn count(&self, is_counted: impl Fn(&Request) -> bool) -> usize {
        self.state.lock().seen.iter().filter(|request| is_counted(request)).count()
    }
}

fn read_request(from: &mut impl BufRead) -> io::Result<Request> {
    let mut lines = from.lines();
    let first = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??;
    let words: Vec<&str> = first.split(' ').collect();
    let decoded = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    // A proxy gets the whole URL.
    let target = words[1].strip_prefix("http://").map_or(words[1], |rest| &rest[rest.find('/').unwrap()..]);
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let query = query.split('&').filter_map(|pair| pair.split_once('='));
    let query = query.map(|(name, value)| (name.to_owned(), decoded(value))).collect();
    let mut request = Request { method: words[0].into(), path: decoded(path), query, ..Request::default() };
    for line in lines {
        let Some((name, value)) = line?.split_once(": ").map(|(a, b)| (a.to_lowercase(), b.to_owned()))
        else {
            break;
        };
        request.headers.insert(name, value);
    }
    Ok(request)
}

fn serve(socket: impl Read + Write, state: &Mutex<State>) -> io::Result<()> {
    let mut socket = BufReader::new(socket);
    loop {
        let request = read_request(&mut socket)?;
        let hooked = {
            let State { objects, seen, hook, .. } = &mut *state.lock();
            seen.push(request.clone());
            hook.as_mut().and_then(|hook| hook(&request, objects))
        };
        if request.header("expect") == "100-continue" {
            socket.get_mut().write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
        }
        let mut content = vec![0; request.header("content-length").parse().unwrap_or(0)];
        // The client is in the middle of a large request when a refusal closes the connection.
        let size = if hooked.as_ref().is_some_and(|answer| answer.cut.is_some()) { 9999 } else { usize::MAX };
        content.truncate(size);
        socket.read_exact(&mut content)?;
        let answer = hooked.unwrap_or_else(|| state.lock().answer(&request, content));
        let mut head =
            format!("HTTP/1.1 {} Mock\r\ncontent-length: {}\r\n", answer.status, answer.content.len());
        answer.headers.iter().for_each(|(name, value)| head += &format!("{name}: {value}\r\n"));
        let sent = &answer.content[..answer.cut.unwrap_or(usize::MAX).min(answer.content.len())];
        socket.get_mut().write_all(&[head.as_bytes(), b"\r\n", sent].concat())?;
        socket.get_mut().flush()?;
        if answer.cut.is_some() {
            return Ok(());
        }
    }
}

impl State {
    fn answer(&mut self, request: &Request, content: Vec<u8>) -> Answer {
        let key = match request.header("host").starts_with("b.") {
            true => request.path.strip_prefix('/'),
            false => request.path.strip_prefix("/b/"),
        };
        let key = key.unwrap_or_default().to_owned();
        let query = &request.query;
        let checksum = || reqsign_core::hash::base64_encode(&md5::compute(&content).0);
        let old = self.objects.get(&key).map(|old| tag(old));
        let wanted = request.header("if-match");
        let is_new = request.header("if-none-match") == "*";
        let is_unmet = is_new && old.is_some() || !wanted.is_empty() && old.as_deref() != Some(wanted);
        match &*request.method {
            _ if !request.header("authorization").contains("Signature=") => {
                Answer::error(403, "AccessDenied")
            }
            "GET" if key.is_empty() => self.list(request),
            "GET" => self.objects.get(&key).map_or(Answer::error(404, "NoSuchKey"), |found| {
                Answer::new(200, found.clone()).with("etag", tag(found))
            }),
            "PUT" if request.header("content-md5") != checksum() => Answer::error(400, "InvalidRequest"),
            "PUT" if is_unmet && !self.ignores_conditions => Answer::error(412, "PreconditionFailed"),
            "PUT" => {
                let mut answer = Answer::new(200, "").with("etag", tag(&content));
                if let Some(versions) = self.lease_versions.as_mut().filter(|_| key.ends_with("/writer")) {
                    versions.push(self.seen.len().to_string());
                    answer = answer.with("x-amz-version-id", self.seen.len().to_string());
                }
                match query.get("partNumber") {
                    Some(number) => self.parts.insert(number.parse().unwrap(), content),
                    None => self.objects.insert(key, content),
                };
                answer
            }
            "POST" if query.contains_key("uploads") => Answer::new(
                200,
                "<InitiateMultipartUploadResult><UploadId>a&amp;+</UploadId></InitiateMultipartUploadResult>",
            ),
            "POST" if query["uploadId"] == "a&+" => {
                let list = String::from_utf8(content).unwrap();
                let parts = std::mem::take(&mut self.parts).into_values();
                let parts = parts.filter(|part| list.contains(tag(part).trim_matches('"')));
                self.objects.insert(key, parts.collect::<Vec<_>>().concat());
                Answer::new(
                    200,
                    "<CompleteMultipartUploadResult><Key>k</Key></CompleteMultipartUploadResult>",
                )
            }
            "DELETE" if query.contains_key("versionId") => {
                let versions = self.lease_versions.as_mut().unwrap();
                assert_ne!(versions.last(), Some(&query["versionId"]));
                versions.retain(|version| *version != query["versionId"]);
                Answer::new(204, "").with("x-amz-version-id", &query["versionId"])
            }
            _ => {
                self.objects.remove(&key);
                Answer::new(204, "")
            }
        }
    }

    /// Lists two objects at a time. The token for the next page is the last key, as in Ceph.
    fn list(&self, request: &Request) -> Answer {
        let prefix = &request.query["prefix"];
        let after = request.query.get("continuation-token");
        let is_listed = |key: &String| key.strip_prefix(prefix).is_some_and(|name| !name.contains('/'));
        let mut objects = self.objects.iter().filter(|(key, _)| is_listed(key) && Some(*key) > after);
        let mut list = String::new();
        let mut last = String::new();
        for (key, content) in objects.by_ref().take(2) {
            last = key.replace('&', "&amp;").replace('<', "&lt;");
            list += &format!("<Contents><Key>{last}</Key><Size>{}</Size></Contents>", content.len());
        }
        let folder = |key: &String| Some(key.strip_prefix(prefix)?.split_once('/')?.0.to_owned());
        for name in BTreeSet::from_iter(self.objects.keys().filter(|_| after.is_none()).filter_map(folder)) {
            let folder = format!("{prefix}{name}/").replace('&', "&amp;").replace('<', "&lt;");
            list += &format!("<CommonPrefixes><Prefix>{folder}</Prefix></CommonPrefixes>");
        }
        if objects.next().is_some() {
            list += &format!(
                "<IsTruncated>true</IsTruncated><NextContinuationToken>{last}</NextContinuationToken>"
            );
        }
        Answer::new(200, format!("<ListBucketResult>{list}</ListBucketResult>"))
    }
}
