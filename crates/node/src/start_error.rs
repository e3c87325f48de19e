//! Why a node did not start.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use tollkeeper_disk::DiskError;
use tollkeeper_frontends::SocketFileError;

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Operator: the node cannot listen on an address.
    #[error("cannot listen on {address} for {frontend}: {source}")]
    Listen {
        /// The frontend that needs the address.
        frontend: &'static str,
        /// The address.
        address: SocketAddr,
        /// The operating system's reason.
        source: io::Error,
    },
    /// Operator: the node cannot listen on a Unix socket.
    #[error("cannot listen on unix:{}: {source}", path.display())]
    Socket {
        /// The socket's file.
        path: PathBuf,
        /// What is wrong with it.
        source: SocketFileError,
    },
    /// Operator: a policy file cannot be read.
    #[error("cannot read policy {}: {source}", path.display())]
    ReadPolicy {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's reason.
        source: io::Error,
    },
    /// Operator: the file with the token for operator changes cannot be used.
    #[error("cannot use the token in --admin-token-file {}: {reason}", path.display())]
    Token {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// Operator: the certificates for TLS cannot be used.
    #[error("{0}")]
    Certificates(io::Error),
    /// Operator: the file with the password for Redis clients cannot be used.
    #[error("cannot use the password in --resp-password-file {}: {reason}", path.display())]
    Password {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// Operator: a setting of the HTTP frontends is not valid.
    #[error("{0}")]
    Http(String),
    /// Operator: the policy is not valid. The text shows where.
    #[error("{0}")]
    Policy(String),
    /// Operator: the data directory or a snapshot in it cannot be used.
    #[error("{0}")]
    Data(#[from] DiskError),
    /// Operator: the files are not what the command needs. The text says what to do.
    #[error("{0}")]
    Refused(String),
    /// Operator: the operating system refused something that the node needs.
    #[error("{resource}: {source}")]
    System {
        /// What the node needs.
        resource: &'static str,
        /// The operating system's reason.
        source: io::Error,
    },
}
