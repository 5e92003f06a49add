//! Replacement for the module `tls` in a library without the feature of this name: no certificate can be
//! loaded, so there are no encrypted connections.

use std::io;
use std::path::Path;
use std::time::SystemTime;

use tokio::net::TcpStream;

use super::grants::{Findings, Grant, Grants};
use super::stream::{ShownCertificate, Stream};

/// Certificate of this side, which does not exist.
#[derive(Debug)]
pub enum Tls {}

impl Tls {
    /// Returns an error.
    pub fn load(_: &Path, _: &Path) -> Result<Tls, String> {
        Err("this library was built without TLS: see the feature `tls` in its documentation".into())
    }

    /// Returns an error.
    pub fn load_for_node(certificate: &Path, key: &Path) -> Result<Tls, String> {
        Tls::load(certificate, key)
    }

    /// Returns the rights of the names in certificates.
    pub fn grants(&self) -> &Grants {
        match *self {}
    }

    /// Returns the rights that have no effect.
    pub fn rights_findings(&self) -> Findings {
        match *self {}
    }

    /// Returns a checksum of the rights that the program has given.
    pub fn allow_digest(&self) -> String {
        match *self {}
    }

    /// Returns when the certificate expires.
    pub fn expires_at(&self) -> Option<SystemTime> {
        match *self {}
    }

    /// Removes the name of the cluster from a certificate.
    pub fn omit_cluster_name(&self, _: &mut ShownCertificate) {
        match *self {}
    }

    /// Returns a warning about the certificate.
    pub fn warning(&self, _: SystemTime) -> Option<String> {
        match *self {}
    }

    /// Returns why a file is not in use.
    pub fn unusable_file(&self) -> Option<String> {
        match *self {}
    }

    /// Performs the handshake with a client or server that has connected.
    pub async fn accept(&self, _: Stream) -> io::Result<(Stream, Grant)> {
        match *self {}
    }

    /// Performs the handshake with a server to which this side has connected.
    pub async fn connect(&self, _: TcpStream, _: &str) -> io::Result<Stream> {
        match *self {}
    }
}
