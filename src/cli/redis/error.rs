//! Why an import stops, or cannot read a server.

use std::io;

use super::address::{AddressError, Endpoint};

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Address(#[from] AddressError),
    /// A flag, or the file that it names, cannot be used.
    #[error("{0}")]
    Flag(String),
    #[error(transparent)]
    Credentials(#[from] crate::cli::connection::CredentialsError),
    #[error("cannot connect to {server}: {cause}")]
    Connect { server: Endpoint, cause: io::Error },
    #[error("{server}: {cause}")]
    Connection { server: Endpoint, cause: io::Error },
    #[error("{server}: {command} failed: {reply}")]
    Refused { server: Endpoint, command: String, reply: String },
    /// The server answers, but is not what the import needs.
    #[error("{server}: {why}")]
    Unsuitable { server: Endpoint, why: String },
    /// An error of each server that was tried.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Multiple(Vec<Error>),
    /// An error of the server to which the keys go.
    #[error(transparent)]
    Target(Box<Error>),
    #[error("the import has stopped at {maximum} {what}; choose fewer with --pattern")]
    TooMany { maximum: usize, what: &'static str },
}

impl Error {
    /// Whether it is useless to go on with another shard.
    pub(super) fn is_fatal(&self) -> bool {
        matches!(self, Self::Target(_) | Self::TooMany { .. })
    }

    pub(super) fn is_timeout(&self) -> bool {
        match self {
            Self::Connect { cause, .. } | Self::Connection { cause, .. } => {
                cause.kind() == io::ErrorKind::TimedOut
            }
            _ => false,
        }
    }
}
