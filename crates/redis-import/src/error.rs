//! Errors of `redis import`.

use std::io;

use crate::address::{AddressError, Endpoint};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Address(#[from] AddressError),
    /// A flag, or the file that it names, is invalid.
    #[error("{0}")]
    Flag(String),
    #[error("cannot connect to {server}: {cause}")]
    Connect { server: Endpoint, cause: io::Error },
    #[error("{server}: {cause}")]
    Connection { server: Endpoint, cause: io::Error },
    /// The server replied with an error.
    #[error("{server}: {command} failed: {reply}")]
    Refused { server: Endpoint, command: String, reply: String },
    /// The server is of the wrong kind, or its reply cannot be used.
    #[error("{server}: {why}")]
    Unsuitable { server: Endpoint, why: String },
    /// The errors from each of several alternative addresses.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Multiple(Vec<Error>),
    /// A failure of the target during the copy.
    #[error(transparent)]
    Target(Box<Error>),
    #[error(
        "the import stopped at the maximum of {maximum} {what}; select fewer keys with --pattern"
    )]
    TooMany { maximum: usize, what: &'static str },
}

impl Error {
    /// Returns whether the error ends the whole import, rather than one shard's scan.
    pub(crate) fn is_fatal(&self) -> bool {
        matches!(self, Self::Target(_) | Self::TooMany { .. })
    }

    pub(crate) fn is_timeout(&self) -> bool {
        match self {
            Self::Connect { cause, .. } | Self::Connection { cause, .. } => {
                cause.kind() == io::ErrorKind::TimedOut
            }
            _ => false,
        }
    }
}
