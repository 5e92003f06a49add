//! Provides the HTTP and HTTPS client with which a backup talks to S3 and to the services that issue
//! credentials.
//!
//! [`Http`] wraps the crate `ureq`. It trusts the system's CA certificates, or a CA bundle that the user
//! names. It uses the proxies from `http_proxy`, `https_proxy` and `all_proxy`, except for the hosts in
//! `no_proxy`.
//!
//! Redirects are never followed. A redirect can turn a PUT into a GET, and the success of that GET would make
//! the backup believe that a file was stored.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use reqsign_core::{Env, StaticEnv};
use tokio_rustls::rustls::crypto::ring;
use ureq::http::{Request, Response, Uri};
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{
    Buffers, ConnectProxyConnector, ConnectionDetails, Connector, NextTimeout, RustlsConnector, TcpConnector,
    Transport,
};
use ureq::{Agent, AsSendBody, Body, Error, Proxy, ProxyProtocol};

use super::responses::S3Failure;
use crate::foreign_messages;

/// Number of idle connections that are kept open. A backup of all databases writes up to that many databases
/// at a time.
const IDLE_CONNECTIONS_MAX: usize = 16;

/// The error that the environment variable with this name has an unusable proxy URL. Only the requests that
/// need this proxy fail.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0} names no HTTP proxy, as in http://HOST:PORT")]
struct InvalidProxy(String);

/// An HTTP client for any URL, which selects the proxy for each request.
#[derive(Debug, Clone)]
pub struct Http {
    direct: Agent,
    /// The agents that use the proxy for `http` and for `https` URLs. An element is `None` if no proxy is
    /// configured, and an error if the setting is invalid.
    proxied: [Option<Result<Agent, InvalidProxy>>; 2],
    /// The value of `no_proxy`: a comma-separated list of hosts that are reached directly.
    no_proxy: String,
}

impl Http {
    /// Creates a client that trusts the CA certificates in the file `certificates`, or else those of the
    /// system. A request fails if the server neither accepts nor sends data for `silence_max`.
    pub fn new(env: &StaticEnv, certificates: Option<PathBuf>, silence_max: Duration) -> Result<Http> {
        let tls = tls(certificates)?;
        let proxied = ["http_proxy", "https_proxy"].map(|name| {
            let (name, url) = in_any_case(env, name).or_else(|| in_any_case(env, "all_proxy"))?;
            let is_http =
                |proxy: &Proxy| matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https);
            let proxy = Proxy::new(&url).ok().filter(is_http);
            // Do not show the URL in the error, because it may contain a password.
            let proxy = proxy.ok_or(InvalidProxy(name));
            Some(proxy.map(|proxy| agent(&tls, Some(proxy), silence_max)))
        });
        let no_proxy = in_any_case(env, "no_proxy").map(|(_, hosts)| hosts).unwrap_or_default();
        Ok(Http { direct: agent(&tls, None, silence_max), proxied, no_proxy })
    }

    /// Sends a request, and returns the response whatever its status is. An untrusted certificate and an
    /// invalid proxy setting are permanent failures, and other errors are transient.
    pub fn send(&self, request: Request<impl AsSendBody>) -> Result<Response<Body>, S3Failure> {
        let uri = request.uri();
        let mut server = uri.authority().map(ToString::to_string).unwrap_or_default();
        let agent = match &self.proxied[usize::from(uri.scheme_str() == Some("https"))] {
            Some(agent) if !is_exempt(&self.no_proxy, uri) => {
                server += ", through the proxy";
                agent.as_ref().map_err(|problem| std::io::Error::other(problem.clone()))?
            }
            _ => &self.direct,
        };
        agent.run(request).map_err(|error| match format!("{server}: {error}") {
            text if foreign_messages::is_untrusted_certificate(&text) => {
                let advice =
                    "To trust this server, set AWS_CA_BUNDLE to a file with the certificate of its CA";
                std::io::Error::other(format!("{text}. {advice}")).into()
            }
            text => S3Failure::Transient(text),
        })
    }
}

/// Looks up the environment variable `name` in lower case and then in upper case. Returns the name that was
/// found, and its value.
fn in_any_case(env: &StaticEnv, name: &str) -> Option<(String, String)> {
    [name.to_owned(), name.to_uppercase()].into_iter().find_map(|name| Some((name.clone(), env.var(&name)?)))
}

/// Returns whether the host of `uri` matches `no_proxy`, a list of domains, addresses and networks that is
/// interpreted as curl does.
fn is_exempt(no_proxy: &str, uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_lowercase();
    let with_port = uri.port().map(|port| format!("{host}:{port}"));
    no_proxy.to_lowercase().split([',', ' ']).filter(|entry| !entry.is_empty()).any(|entry| {
        let domain = entry.trim_start_matches(['*', '.']);
        let mut names = [Some(&host), with_port.as_ref()].into_iter().flatten();
        entry == "*"
            || names.any(|name| name == domain || name.ends_with(&format!(".{domain}")))
            || is_in_network(&host, entry) == Some(true)
    })
}

fn is_in_network(host: &str, network: &str) -> Option<bool> {
    let (base, length) = network.split_once('/')?;
    let common = match (host.parse().ok()?, base.parse().ok()?) {
        (IpAddr::V4(host), IpAddr::V4(base)) => (host.to_bits() ^ base.to_bits()).leading_zeros(),
        (IpAddr::V6(host), IpAddr::V6(base)) => (host.to_bits() ^ base.to_bits()).leading_zeros(),
        _ => return None,
    };
    Some(common >= length.parse().ok()?)
}

fn tls(certificates: Option<PathBuf>) -> Result<TlsConfig> {
    let mut roots = Vec::new();
    if let Some(path) = certificates.or_else(|| openssl_probe::probe().cert_file) {
        let pem = std::fs::read(&path).with_context(|| path.display().to_string())?;
        for item in parse_pem(&pem) {
            if let PemItem::Certificate(found) = item.with_context(|| path.display().to_string())? {
                roots.push(found);
            }
        }
    }
    // Use the provider `ring`, which the `dqlite` library links anyway. Its module `net::tls` explains that
    // choice.
    #[allow(deprecated)]
    let provider = Arc::new(ring::default_provider());
    let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(provider);
    Ok(tls.root_certs(RootCerts::new_with_certs(&roots)).build())
}

fn agent(tls: &TlsConfig, proxy: Option<Proxy>, silence_max: Duration) -> Agent {
    let config = Agent::config_builder()
        .max_idle_connections(IDLE_CONNECTIONS_MAX)
        .max_idle_connections_per_host(IDLE_CONNECTIONS_MAX)
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(proxy)
        .tls_config(tls.clone())
        .user_agent(concat!("dqlite/", env!("CARGO_PKG_VERSION")))
        .timeout_resolve(Some(silence_max))
        .timeout_connect(Some(silence_max))
        .timeout_per_read(Some(silence_max))
        .timeout_per_write(Some(silence_max));
    let socket = ().chain(ConnectProxyConnector::default()).chain(TcpConnector::default());
    let connector = socket.chain(EarlyAnswers).chain(RustlsConnector::default());
    Agent::with_parts(config.build(), connector, DefaultResolver::default())
}

/// A connector whose connections still read the response after the server has closed the connection in the
/// middle of the request. S3 refuses a large upload in this way, and `ureq` would report only a broken pipe
/// instead of the server's reason.
#[derive(Debug)]
struct EarlyAnswers;

/// A connection that silently discards the rest of a request once the server has stopped reading, so that
/// `ureq` goes on to read the response.
#[derive(Debug)]
struct Listening<T> {
    inner: T,
    is_closed: bool,
}

impl<In: Transport> Connector<In> for EarlyAnswers {
    type Out = Listening<In>;

    fn connect(&self, _: &ConnectionDetails, inner: Option<In>) -> Result<Option<Self::Out>, Error> {
        Ok(inner.map(|inner| Listening { inner, is_closed: false }))
    }
}

impl<T: Transport> Transport for Listening<T> {
    fn buffers(&mut self) -> &mut dyn Buffers {
        self.inner.buffers()
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        if !self.is_closed {
            match self.inner.transmit_output(amount, timeout) {
                Err(Error::Io(e))
                    if matches!(e.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) =>
                {
                    self.is_closed = true;
                }
                sent => return sent,
            }
        }
        Ok(())
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.inner.await_input(timeout)
    }

    fn is_open(&mut self) -> bool {
        !self.is_closed && self.inner.is_open()
    }

    fn is_tls(&self) -> bool {
        self.inner.is_tls()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn hosts_are_exempt_from_the_proxy_by_domain_address_or_network() {
        let is_exempt = |list, url: &str| super::is_exempt(list, &url.parse().unwrap());
        for list in ["*", "Example.com", "a, .example.com", "*.example.com", "s3.example.com:9000"] {
            assert!(is_exempt(list, "https://s3.example.com:9000/b"), "{list}");
        }
        for list in ["", ",", "ample.com", "s3.example.com:9001", "10.0.0.0/8"] {
            assert!(!is_exempt(list, "https://s3.example.com:9000/b"), "{list}");
        }
        assert!(is_exempt("10.0.0.0/8", "http://10.1.2.3/") && !is_exempt("10.0.0.0/16", "http://10.1.2.3/"));
        assert!(is_exempt("::1", "http://[::1]:9000/"));
    }
}
