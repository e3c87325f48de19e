//! The error for a node that cannot start.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use tollkeeper_disk::DiskError;
use tollkeeper_frontends::SocketFileError;

/// The reason why a node cannot start. In every case the operator must act.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot listen on {address} for {frontend}: {source}")]
    Listen { frontend: &'static str, address: SocketAddr, source: io::Error },
    #[error("cannot listen on unix:{}: {source}", path.display())]
    Socket { path: PathBuf, source: SocketFileError },
    #[error("cannot read policy {}: {source}", path.display())]
    ReadPolicy { path: PathBuf, source: io::Error },
    #[error("cannot use the token in --admin-token-file {}: {reason}", path.display())]
    Token { path: PathBuf, reason: String },
    /// The TLS certificates are unusable.
    #[error("{0}")]
    Certificates(io::Error),
    #[error("cannot use the password in --resp-password-file {}: {reason}", path.display())]
    Password { path: PathBuf, reason: String },
    /// A setting of the HTTP frontends is invalid.
    #[error("{0}")]
    Http(String),
    /// The policy is invalid. The message shows where.
    #[error("{0}")]
    Policy(String),
    /// The data directory, or a snapshot in it, is unusable.
    #[error("{0}")]
    Data(#[from] DiskError),
    /// The files or settings do not allow the command to run. The message says what to do.
    #[error("{0}")]
    Refused(String),
    /// The operating system refused a resource that the node needs.
    #[error("{resource}: {source}")]
    System { resource: &'static str, source: io::Error },
}
