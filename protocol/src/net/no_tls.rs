//! Replaces the module `tls` when the library is built without the Cargo feature `tls`.
//!
//! The stub has the same interface, so that callers need no conditional compilation. Loading a certificate
//! always fails with an explanatory error. [`Tls`] is an enum without variants, so no value of it can exist,
//! and the other methods can never be called.

use std::io;
use std::path::Path;
use std::time::SystemTime;

use tokio::net::TcpStream;

use super::grants::{ConnectionGrant, Grants, RightsFindings};
use super::stream::{ShownCertificate, Stream};
use crate::wire::rights::Rights;

/// Placeholder for the TLS configuration. No value of this type can exist.
#[derive(Debug)]
pub enum Tls {}

/// Placeholder for the certificate of an open connection. No value of this type can exist.
#[derive(Debug, Clone)]
pub enum TrustWatch {}

impl TrustWatch {
    /// Completes when the certificate is no longer trusted.
    pub async fn withdrawn(self, _: &Rights) {
        match self {}
    }
}

impl Tls {
    /// Always fails, because this build has no TLS.
    pub fn load(_: &Path, _: &Path) -> Result<Tls, String> {
        Err("this library was built without TLS: see the feature `tls` in its documentation".into())
    }

    /// Always fails, because this build has no TLS.
    pub fn load_for_node(certificate: &Path, key: &Path) -> Result<Tls, String> {
        Tls::load(certificate, key)
    }

    /// Returns the rights that the node grants to the names in certificates.
    pub fn grants(&self) -> &Grants {
        match *self {}
    }

    /// Applies changed files to open connections.
    pub fn apply_to_open_connections(&self) -> Option<String> {
        match *self {}
    }

    /// Returns messages about rights that do not have the intended effect.
    pub fn rights_findings(&self) -> RightsFindings {
        match *self {}
    }

    /// Returns a checksum of the rights that were set with `--allow` or through the API.
    pub fn allow_digest(&self) -> String {
        match *self {}
    }

    /// Returns when this side's certificate expires.
    pub fn expires_at(&self) -> Option<SystemTime> {
        match *self {}
    }

    /// Removes the cluster's DNS name from the description of a peer's certificate.
    pub fn omit_cluster_name(&self, _: &mut ShownCertificate) {
        match *self {}
    }

    /// Returns a warning if this side's certificate is not valid or expires soon.
    pub fn warning(&self, _: SystemTime) -> Option<String> {
        match *self {}
    }

    /// Returns why the certificate, key or rights file on disk is not in use.
    pub fn unusable_file(&self) -> Option<String> {
        match *self {}
    }

    /// Performs the server side of a handshake.
    pub async fn accept(&self, _: Stream) -> io::Result<(Stream, ConnectionGrant)> {
        match *self {}
    }

    /// Performs the client side of a handshake.
    pub async fn connect(&self, _: TcpStream, _: &str) -> io::Result<Stream> {
        match *self {}
    }
}
