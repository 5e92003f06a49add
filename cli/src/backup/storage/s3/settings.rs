//! Builds the URLs for the objects of a backup at `s3://BUCKET/PREFIX`.
//!
//! Such a location does not say which server has the bucket. If the environment or the AWS profile configures
//! an endpoint, as for MinIO or Ceph, requests go there (see [`AwsConfig::endpoint`]). Otherwise they go to
//! AWS, and the host name depends on the region and on the settings for FIPS, dual stack (IPv6) and Transfer
//! Acceleration.
//!
//! The name of the bucket is either part of the host name or the start of the path. By default, AWS gets the
//! first form, and other servers get the second. For example, the object `s3://data/shop/format` is in the
//! bucket `data`, and has one of these URLs:
//!
//! ```text
//! https://data.s3.us-east-1.amazonaws.com/shop/format
//! https://minio.example:9000/data/shop/format
//! ```

use std::net::IpAddr;

use anyhow::{Context, Result, bail};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqsign_core::Env;
use ureq::http::Uri;

use super::profile::{AwsConfig, is_true};

/// The region that is assumed if none is configured.
pub const DEFAULT_REGION: &str = "us-east-1";
/// The characters that are percent-encoded in the query of a URL, as Signature Version 4 requires.
const IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const IN_PATH: &AsciiSet = &IN_QUERY.remove(b'/');

/// The address of a bucket, and the key prefix of a backup in that bucket.
#[derive(Clone)]
pub struct BucketSettings {
    bucket: String,
    /// The prefix of all keys. It is either empty or ends with a slash.
    pub prefix: String,
    /// The configured region. The server may later name a different region.
    pub region: String,
    /// The configured endpoint, or `None` for the standard AWS endpoint of the region.
    endpoint: Option<Uri>,
    /// The part of the AWS host name before the region, such as `s3`. `None` for Transfer Acceleration, whose
    /// host name has no region.
    aws_service: Option<&'static str>,
    /// Whether to use the AWS host name that also has IPv6 addresses.
    is_dual_stack: bool,
    /// Whether the name of the bucket is part of the host name, and not of the path.
    is_virtual_hosted: bool,
}

/// Returns whether `text` is plausible as the name of a region, and so is safe to put into a host name.
pub fn is_region(text: &str) -> bool {
    (1..64).contains(&text.len()) && text.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_".contains(&c))
}

impl BucketSettings {
    /// Determines the settings for `path`, which has the form `BUCKET/PREFIX`.
    pub fn new(path: &str, config: &AwsConfig) -> Result<BucketSettings> {
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        if bucket.is_empty() {
            bail!("it has no bucket: s3://BUCKET/PREFIX is needed");
        }
        let prefix = prefix.trim_matches('/');
        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        let region = config.region().unwrap_or_else(|| DEFAULT_REGION.into());
        if !is_region(&region) {
            bail!("{region:?} is no region: check AWS_REGION");
        }
        let endpoint = config.endpoint("s3")?.as_deref().map(parse_endpoint).transpose()?;
        let is_address = |host: &str| host.starts_with('[') || host.parse::<IpAddr>().is_ok();
        let profile = config.profile();
        let style = config.env.var("AWS_S3_ADDRESSING_STYLE");
        // By default, put the bucket into the host name only if it is a single DNS label. With a dot, the
        // host name would not match the TLS certificate of AWS.
        let is_label = bucket.bytes().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-');
        let is_virtual_hosted = match style.as_deref().or(profile.of_s3("addressing_style")) {
            None | Some("auto") => endpoint.is_none() && is_label,
            Some("virtual") => !endpoint.as_ref().and_then(Uri::host).is_some_and(is_address),
            Some("path") => false,
            Some(other) => {
                bail!("the addressing style is {other:?}, not auto, path or virtual");
            }
        };
        let is_on = |name| profile.of_s3(name).is_some_and(is_true);
        let is_dual_stack = is_on("use_dualstack_endpoint") || config.is_on("use_dualstack_endpoint");
        let is_accelerated = endpoint.is_none() && is_on("use_accelerate_endpoint");
        let aws_service = match (is_accelerated, config.is_on("use_fips_endpoint")) {
            (false, false) => Some("s3"),
            (false, true) => Some("s3-fips"),
            (true, false) if is_virtual_hosted => None,
            (true, _) => {
                bail!(
                    "use_accelerate_endpoint cannot be combined with a FIPS endpoint or with path-style \
                     addressing"
                )
            }
        };
        let bucket = bucket.into();
        Ok(BucketSettings { bucket, prefix, region, endpoint, aws_service, is_dual_stack, is_virtual_hosted })
    }

    /// Returns whether the server belongs to AWS.
    pub fn is_aws(&self) -> bool {
        let is_aws = |host: &str| {
            [".amazonaws.com", ".amazonaws.com.cn", ".api.aws"].iter().any(|end| host.ends_with(end))
        };
        self.endpoint.as_ref().is_none_or(|endpoint| endpoint.host().is_some_and(is_aws))
    }

    /// Returns the URL scheme, and the host and path of the server without a trailing slash.
    fn server(&self, region: &str) -> (&str, String) {
        let Some(endpoint) = &self.endpoint else {
            let country = if region.starts_with("cn-") { ".cn" } else { "" };
            let stack = if self.is_dual_stack { ".dualstack" } else { "" };
            let host = match self.aws_service {
                Some(service) => format!("{service}{stack}.{region}"),
                None => format!("s3-accelerate{stack}"),
            };
            return ("https", format!("{host}.amazonaws.com{country}"));
        };
        let host = endpoint.authority().map_or("", |authority| authority.as_str());
        (endpoint.scheme_str().unwrap_or("https"), format!("{host}{}", endpoint.path().trim_end_matches('/')))
    }

    /// Returns a text that identifies the server, the bucket and the prefix. The name of the local work
    /// directory is derived from this text.
    pub fn identity(&self) -> String {
        format!("{}/{}/{}", self.server(&self.region).1, self.bucket, self.prefix)
    }

    /// Returns `s3://BUCKET/PREFIX` for AWS, whose bucket names are unique. For another server, returns the
    /// same with `@HOST` after the bucket.
    pub fn global_name(&self) -> String {
        let server = if self.is_aws() { String::new() } else { format!("@{}", self.server(&self.region).1) };
        format!("s3://{}{server}/{}", self.bucket, self.prefix).trim_end_matches('/').into()
    }

    /// Returns the URL of the object `name`, or of the bucket if `name` is empty. A name that starts with
    /// `../` refers to the parent of the prefix.
    pub fn url(&self, region: &str, name: &str, query: &[(&str, String)]) -> String {
        let (scheme, server) = self.server(region);
        let bucket = utf8_percent_encode(&self.bucket, IN_QUERY);
        let mut url = match self.is_virtual_hosted {
            true => format!("{scheme}://{bucket}.{server}/"),
            false => format!("{scheme}://{server}/{bucket}/"),
        };
        if !name.is_empty() {
            let above = self.prefix.trim_end_matches('/').trim_end_matches(|c| c != '/');
            let key = match name.strip_prefix("../") {
                Some(name) => format!("{above}{name}"),
                None => format!("{}{name}", self.prefix),
            };
            url.extend(utf8_percent_encode(&key, IN_PATH));
        }
        for (number, (name, value)) in query.iter().enumerate() {
            let separator = if number == 0 { '?' } else { '&' };
            url += &format!("{separator}{name}={}", utf8_percent_encode(value, IN_QUERY));
        }
        url
    }
}

fn parse_endpoint(text: &str) -> Result<Uri> {
    if text.contains('@') {
        bail!("AWS_ENDPOINT_URL must not contain a user or a password");
    }
    let is_whole = |uri: &Uri| {
        matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some() && uri.query().is_none()
    };
    let uri = text.trim().parse().ok().filter(is_whole);
    uri.with_context(|| format!("AWS_ENDPOINT_URL is no URL, as in https://HOST:PORT: {text:?}"))
}

#[cfg(test)]
mod tests {
    use reqsign_core::StaticEnv;

    use super::*;
    use crate::error::render;

    fn url(path: &str, variables: &[(&str, &str)]) -> Result<String> {
        let envs = variables.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        let settings = BucketSettings::new(path, &AwsConfig::read(&StaticEnv { home_dir: None, envs })?)?;
        Ok(settings.url(&settings.region, "x", &[]))
    }

    #[test]
    fn aws_gets_virtual_hosted_addresses_and_other_servers_get_paths() {
        let endpoint = ("AWS_ENDPOINT_URL", "http://h:9/s3/");
        let style = ("AWS_S3_ADDRESSING_STYLE", "virtual");
        let cases: [(_, &[_], _); 5] = [
            ("b/a b/ü+~/", &[], "https://b.s3.us-east-1.amazonaws.com/a%20b/%C3%BC%2B~/x"),
            ("b.c", &[("AWS_REGION", "eu-west-1")], "https://s3.eu-west-1.amazonaws.com/b.c/x"),
            ("b", &[("AWS_DEFAULT_REGION", "cn-north-1")], "https://b.s3.cn-north-1.amazonaws.com.cn/x"),
            ("b/p", &[endpoint], "http://h:9/s3/b/p/x"),
            ("b/p", &[endpoint, style], "http://b.h:9/s3/p/x"),
        ];
        for (path, variables, expected) in cases {
            assert_eq!(url(path, variables).unwrap(), expected);
        }
        for wrong in [("AWS_ENDPOINT_URL", "h:9"), ("AWS_REGION", "a/b"), ("AWS_S3_ADDRESSING_STYLE", "x")] {
            assert!(url("b", &[wrong]).is_err(), "{wrong:?}");
        }
        assert!(
            !render(&url("b", &[("AWS_ENDPOINT_URL", "http://u:secret@h")]).unwrap_err()).contains("secret")
        );
    }
}
