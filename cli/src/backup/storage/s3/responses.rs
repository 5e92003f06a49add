//! Parses the XML responses of an S3 server, and turns its error responses into messages for the user.
//!
//! A continuous backup runs unattended, so it must know which errors are worth a retry.
//! [`S3ErrorResponse::failure`] classifies each error response as transient, such as `SlowDown`, or as
//! permanent, such as `AccessDenied`. For common errors it also adds advice on how to fix the cause.
//!
//! A proxy or gateway in front of the server may reply with a page of its own, even with the status 200. So
//! [`document`] accepts a response only if it has the expected root element. Otherwise such a page could pass
//! for the listing of an empty bucket.

use std::io::{self, ErrorKind};

use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::backup::storage::interface::{ARCHIVED, StorageEntry};

/// Maximum number of characters of a server's text that a message quotes.
const SHOWN_MAX: usize = 300;

/// The reason why a request to S3 failed.
#[derive(Debug)]
pub enum S3Failure {
    /// A problem that may go away, so the request should be retried.
    Transient(String),
    /// A problem that a retry will not fix. The error kind is `NotFound` for a missing object,
    /// `AlreadyExists` for a failed precondition, `PermissionDenied` for a missing permission, [`ARCHIVED`]
    /// for an archived object, `Unsupported` for a request that the server does not implement, and
    /// `InvalidInput` for any other bad request.
    Permanent(io::Error),
}

impl From<io::Error> for S3Failure {
    fn from(error: io::Error) -> S3Failure {
        S3Failure::Permanent(error)
    }
}

/// Parses an XML response that must have the root element `root`. Any other response, such as the page of a
/// gateway, is a transient failure.
pub fn document<T: DeserializeOwned>(root: &str, text: &str) -> Result<T, S3Failure> {
    let parsed = text.contains(&format!("<{root}")).then(|| quick_xml::de::from_str(text).ok()).flatten();
    parsed.ok_or_else(|| {
        S3Failure::Transient(format!("the response is not an S3 {root} document: {}", shown(text)))
    })
}

/// Prepares a server's text for a message: shortens it, joins it into one line, and removes control
/// characters, which a terminal would interpret.
pub fn shown(text: &str) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
    words.flat_map(|word| std::iter::once(' ').chain(word.chars())).skip(1).take(SHOWN_MAX).collect()
}

/// One page of the response to ListObjectsV2.
#[derive(Deserialize, Default)]
#[serde(default, rename_all = "PascalCase")]
pub struct S3Listing {
    contents: Vec<ListedObject>,
    common_prefixes: Vec<ListedObject>,
    is_truncated: Option<bool>,
    next_continuation_token: String,
    encoding_type: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedObject {
    #[serde(alias = "Prefix")]
    key: String,
    #[serde(default)]
    size: u64,
    #[serde(default)]
    last_modified: String,
}

impl S3Listing {
    /// Parses one page. Fails if the page is truncated but has no continuation token, because the rest of the
    /// files could then not be listed.
    pub fn parse(text: &str) -> Result<S3Listing, S3Failure> {
        let page: S3Listing = document("ListBucketResult", text)?;
        if page.is_truncated == Some(true) && page.next_continuation_token.is_empty() {
            return Err(io::Error::other("the server lists only some files: it lacks ListObjectsV2").into());
        }
        Ok(page)
    }

    /// Returns the objects on this page, named without the prefix. Leaves out the placeholder object that
    /// some tools create for the prefix itself.
    pub fn entries(&self) -> Vec<StorageEntry> {
        let entry = |ListedObject { key, size, last_modified }: &ListedObject| {
            let modified_ms = last_modified.parse().map_or(0, jiff::Timestamp::as_millisecond).max(0) as u64;
            Some(StorageEntry { name: self.name(key)?, size: *size, modified_ms })
        };
        self.contents.iter().filter_map(entry).collect()
    }

    /// Returns the names of the subdirectories on this page, which S3 calls common prefixes.
    pub fn folders(&self) -> Vec<String> {
        self.common_prefixes.iter().filter_map(|folder| self.name(folder.key.strip_suffix('/')?)).collect()
    }

    fn name(&self, key: &str) -> Option<String> {
        let is_encoded = self.encoding_type == "url";
        let key = if is_encoded { percent_decode_str(key).decode_utf8_lossy() } else { key.into() };
        key.rsplit('/').next().filter(|name| !name.is_empty()).map(str::to_owned)
    }

    /// Returns the continuation token for the next page, or `None` if this is the last page.
    pub fn next_token(self) -> Option<String> {
        Some(self.next_continuation_token)
            .filter(|token| !token.is_empty() && self.is_truncated != Some(false))
    }
}

/// The body of an error response.
#[derive(Deserialize, Default)]
#[serde(default, rename_all = "PascalCase")]
pub struct S3ErrorResponse {
    pub code: String,
    message: String,
    /// The region of the bucket, if the request was signed for a different region.
    pub region: Option<String>,
}

impl S3ErrorResponse {
    /// Parses an error response. If `text` is not an S3 error document, the whole text becomes the message.
    pub fn parse(text: &str) -> S3ErrorResponse {
        document("Error", text)
            .unwrap_or_else(|_| S3ErrorResponse { message: text.into(), ..S3ErrorResponse::default() })
    }

    /// Returns whether the server has rejected the credentials in a way that fresh credentials may fix.
    pub fn is_about_credentials(&self) -> bool {
        matches!(&*self.code, "ExpiredToken" | "InvalidToken" | "TokenRefreshRequired" | "InvalidAccessKeyId")
    }

    /// Classifies this error response with the HTTP `status`, and builds a message from the server's text and
    /// our advice. `source` names where the credentials come from.
    pub fn failure(&self, status: u16, source: &str) -> S3Failure {
        let advice = match (status, &*self.code) {
            (_, "ExpiredToken" | "TokenRefreshRequired") => {
                format!(
                    "The credentials from {source} have expired. Set new ones, and start this command again"
                )
            }
            (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidToken") => {
                format!("Check the credentials from {source}")
            }
            (_, "AccessDenied") => {
                format!(
                    "The credentials from {source} need the right to list, read, write and delete objects"
                )
            }
            (_, "InvalidObjectState") => {
                "The object is in an archive storage class. Restore it first, for example with `aws s3api \
                 restore-object`"
                    .into()
            }
            (_, "RequestTimeTooSkewed" | "RequestExpired") => "Set the clock of this machine".into(),
            (_, "NoSuchBucket") => "Create the bucket first, or check AWS_ENDPOINT_URL".into(),
            (_, "EntityTooLarge") | (413, _) => "A lower --part-size makes smaller requests".into(),
            (300..400, _) => "A redirect is not followed: check AWS_ENDPOINT_URL and AWS_REGION".into(),
            _ => String::new(),
        };
        let message = Some(shown(&self.message)).filter(|message| !message.is_empty());
        let message = message.as_deref().unwrap_or("no reason given").trim_end_matches('.');
        let answer = shown(&format!("{status} {}", self.code));
        let text = format!("the server answers {answer}: {message}. {advice}");
        let text = text.trim_end_matches([' ', '.']).to_owned();
        let kind = match (status, &*self.code) {
            (_, "NoSuchKey" | "NoSuchUpload") => ErrorKind::NotFound,
            (403, "AccessDenied") => ErrorKind::PermissionDenied,
            (_, "InvalidObjectState") => ARCHIVED,
            (412, _) => ErrorKind::AlreadyExists,
            (501, _) | (_, "NotImplemented") => ErrorKind::Unsupported,
            (301 | 308, _) => ErrorKind::Other,
            // These may succeed on a retry. For example, the body was corrupted in transit, or the request
            // conflicted with another request.
            (_, "BadDigest" | "XAmzContentSHA256Mismatch" | "IncompleteBody" | "RequestTimeout")
            | (_, "ConditionalRequestConflict" | "OperationAborted" | "InternalError" | "SlowDown")
            | (300..400 | 408 | 429 | 500.., _) => return S3Failure::Transient(text),
            (400, _) => ErrorKind::InvalidInput,
            _ => ErrorKind::Other,
        };
        S3Failure::Permanent(io::Error::new(kind, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_has_the_text_of_the_server_and_says_whether_to_try_again() {
        let answer = |status, code: &str| {
            let text = format!("<Error><Code>{code}</Code><Message>A &amp; B.</Message><Key>k</Key></Error>");
            S3ErrorResponse::parse(&text).failure(status, "the environment")
        };
        let permanent = |status, code| match answer(status, code) {
            S3Failure::Permanent(error) => error,
            S3Failure::Transient(text) => panic!("{text}"),
        };
        assert_eq!(
            permanent(400, "ExpiredToken").to_string(),
            "the server answers 400 ExpiredToken: A & B. The credentials from the environment have expired. \
             Set new ones, and start this command again"
        );
        assert_eq!(permanent(404, "NoSuchBucket").kind(), ErrorKind::Other);
        assert_eq!(permanent(404, "NoSuchKey").kind(), ErrorKind::NotFound);
        assert_eq!(permanent(409, "Other").to_string(), "the server answers 409 Other: A & B");
        for (status, code) in [(503, "SlowDown"), (400, "RequestTimeout"), (302, ""), (200, "InternalError")]
        {
            assert!(matches!(answer(status, code), S3Failure::Transient(_)), "{status} {code}");
        }
        let page = S3ErrorResponse::parse("<html>No\n\x1b[2Jentry</html>").failure(404, "");
        let S3Failure::Permanent(error) = page else { panic!("{page:?}") };
        assert_eq!(error.to_string(), "the server answers 404: <html>No [2Jentry</html>");
        assert_eq!(error.kind(), ErrorKind::Other, "only S3 knows that an object is missing");
    }

    #[test]
    fn lists_are_unescaped_and_nothing_else_is_a_list() {
        let list = |inner: &str| S3Listing::parse(&format!("<ListBucketResult>{inner}</ListBucketResult>"));
        let names = |page: &S3Listing| {
            page.entries().into_iter().map(|entry| (entry.name, entry.size)).collect::<Vec<_>>()
        };
        let page = list(
            "<Contents><Key>a&amp;b/</Key></Contents><CommonPrefixes><Prefix>p</Prefix></CommonPrefixes>\
             <Contents><Key>a&amp;b/c&#39;%41</Key><Size>7</Size></Contents>\
             <IsTruncated>true</IsTruncated><NextContinuationToken>a&amp;b/c</NextContinuationToken>",
        );
        let page = page.unwrap();
        assert_eq!(names(&page), [("c'%41".to_owned(), 7)]);
        assert_eq!(page.next_token().unwrap(), "a&b/c");
        let page = list("<EncodingType>url</EncodingType><Contents><Key>a%2Fb%41</Key></Contents>").unwrap();
        assert_eq!(names(&page), [("bA".to_owned(), 0)]);
        assert!(list("<IsTruncated>true</IsTruncated>").is_err());
        assert!(S3Listing::parse("<html>Back in a minute</html>").is_err());
        assert!(S3Listing::parse("<ListBucketResult><Contents><Key>a</Key></Contents>").is_err(), "cut off");
    }
}
