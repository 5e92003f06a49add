//! Refuses to start a node without TLS where nobody has asked for that.
//!
//! Without TLS, anyone who can connect to a node has full access. A node that has merely lost its certificate
//! options, for example in an edit of its settings, would work as usual, and nobody would notice. So a node
//! with TLS leaves the file `tls-in-use` in its data directory, and later starts without TLS fail.
//! `dqlite serve` also fails on any address that other machines can reach. A host application may listen
//! there without our TLS, because it may protect its connections by itself.

use super::{Error, NodeSettings, StartObstacle};
use crate::net::addr::BindAddress;
use crate::net::listen::BoundSocket;
use crate::store::DataDirectory;

/// Where a node may run without TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlainText {
    /// On a loopback address, if the node has never had TLS. This is the default of `dqlite serve`.
    OnLoopback,
    /// On any address, if the node has never had TLS. This is the rule for host applications.
    UnlessMarked,
    /// On any address, and also after a start with TLS. This is `dqlite serve --insecure`.
    Always,
}

/// Fails if the node has no TLS, but needs it for its `socket` or its `directory`.
pub(super) fn check(
    settings: &NodeSettings,
    socket: &BoundSocket,
    directory: &DataDirectory,
) -> Result<(), Error> {
    if settings.tls.is_some() || settings.plain_text == PlainText::Always {
        return Ok(());
    }
    let is_served = settings.plain_text == PlainText::OnLoopback;
    let cause = match (directory.encryption_mark(), socket.address()) {
        (Some(mark), _) if !is_served => format!(
            "this node had TLS at an earlier start, and now has no certificate. Give it its certificate and \
             key. To give full access to anyone who can connect, delete the file {} instead",
            mark.display()
        ),
        (Some(_), _) => "this node had TLS at an earlier start, and now has no certificate".into(),
        (None, BindAddress::Tcp(address)) if is_served && !address.ip().to_canonical().is_loopback() => {
            format!("this node has no certificate, but other machines can reach it at {address}")
        }
        (None, _) => return Ok(()),
    };
    Err(Error::failed(cause).because(StartObstacle::NoCertificate))
}
