//! The client's error types.

use alloc::boxed::Box;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;

use crate::error::{DecodeError, EncodeError};
use crate::response::{Detail, ErrorAnswer};
use crate::status::Code;

/// A TLS failure in which one side rejected the other's certificate.
#[derive(Clone, Debug)]
pub(super) struct UntrustedCertificate(pub(super) String);

impl UntrustedCertificate {
    pub(super) fn from_io_error(error: &std::io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

impl fmt::Display for UntrustedCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl core::error::Error for UntrustedCertificate {}

/// The reason that a call failed. A denial is not an error.
#[derive(Debug)]
pub enum ClientError {
    /// The caller passed an argument that is too long or too large. Nothing was sent.
    BadArgument(EncodeError),
    /// The caller set a slot that the handle does not have. Nothing was sent.
    UnknownSlot {
        /// The name or index that was given.
        slot: String,
        /// The names of the handle's slots.
        slots: Vec<String>,
    },
    /// The server responded with an error. The error's code determines who must act.
    Refused(Box<ServerError>),
    /// Too many requests are already waiting, so this one was not sent. The operator must act.
    Busy,
    /// No connection could be established, so the request was not sent. The operator must act.
    Unreachable {
        /// The node's address.
        addr: String,
        /// Why the connection attempt failed.
        source: std::io::Error,
    },
    /// The connection was lost before the response arrived, so the request may have been charged.
    /// The operator must act.
    Lost {
        /// The node's address.
        addr: String,
    },
    /// No response arrived in time, so the request may have been charged. The operator must act.
    TimedOut {
        /// The timeout that elapsed.
        after: Duration,
    },
    /// The response could not be decoded. This indicates a bug in the server.
    BadAnswer(DecodeError),
    /// The response belongs to a different kind of request. This indicates a bug in the server.
    WrongAnswer,
    /// The runtime that the client runs on has shut down.
    Closed,
}

/// An error response from the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerError {
    /// The error code.
    pub code: Code,
    /// A human-readable explanation.
    pub message: String,
    /// How long to wait before retrying, if the server said so.
    pub retry_after: Option<Duration>,
    /// For `BAD_ATTRIBUTE`: the limit's name (which may be empty), the attribute's name, and the
    /// value that was sent, if any.
    pub attribute: Option<(String, String, Option<Vec<u8>>)>,
    /// For `NOT_LEADER`: the leader's node id, as in
    /// [`ServerInfo::node`](crate::client::ServerInfo::node).
    pub leader: Option<u64>,
    /// For `STALE_HANDLE`: the body of the current `PREPARE` response.
    pub(super) layout: Option<Vec<u8>>,
}

impl ServerError {
    pub(super) fn is_stale_handle(&self) -> bool {
        matches!(self.code, Code::StaleHandle | Code::UnknownHandle)
    }

    pub(super) fn from_wire(error: &ErrorAnswer<'_>) -> Self {
        let mut owned = Self {
            code: error.code,
            message: error.message.to_string(),
            retry_after: Some(error.retry_nanos)
                .filter(|nanos| *nanos > 0)
                .map(Duration::from_nanos),
            attribute: None,
            leader: None,
            layout: None,
        };

        match error.detail {
            Detail::Attribute { limit, attribute, found } => {
                owned.attribute =
                    Some((limit.to_string(), attribute.to_string(), found.map(<[u8]>::to_vec)));
            }
            Detail::Leader { node } => owned.leader = Some(node),
            Detail::Layout(body) => owned.layout = Some(body.to_vec()),
            _ => {}
        }
        owned
    }
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.code)?;
        if !self.message.is_empty() {
            write!(f, ": {}", self.message)?;
        }
        Ok(())
    }
}

impl core::error::Error for ServerError {}

impl ClientError {
    pub(super) fn refused(error: &ErrorAnswer<'_>) -> Self {
        Self::Refused(Box::new(ServerError::from_wire(error)))
    }

    pub(super) fn code(&self) -> Option<Code> {
        match self {
            Self::Refused(error) => Some(error.code),
            _ => None,
        }
    }

    /// Returns whether no decision was available, in which case
    /// [`Description::without_decision`](crate::client::Description::without_decision) applies.
    pub fn is_unavailable(&self) -> bool {
        match self {
            Self::Refused(error) => error.code.is_unavailable(),
            Self::BadArgument(_) | Self::UnknownSlot { .. } => false,
            _ => true,
        }
    }

    /// Returns whether TLS failed because one side does not trust the other's certificate.
    pub fn is_untrusted(&self) -> bool {
        matches!(self, Self::Unreachable { source, .. } if UntrustedCertificate::from_io_error(source).is_some())
    }

    /// Returns whether the request was certainly not charged.
    pub fn charged_nothing(&self) -> bool {
        match self {
            Self::Refused(error) => error.code.charged_nothing(),
            Self::BadArgument(_)
            | Self::UnknownSlot { .. }
            | Self::Busy
            | Self::Unreachable { .. } => true,
            _ => false,
        }
    }

    /// Copies the error. `Clone` cannot be derived, because `io::Error` does not implement it.
    pub(super) fn duplicate(&self) -> Self {
        match self {
            Self::BadArgument(error) => Self::BadArgument(*error),
            Self::UnknownSlot { slot, slots } => {
                Self::UnknownSlot { slot: slot.clone(), slots: slots.clone() }
            }
            Self::Refused(error) => Self::Refused(error.clone()),
            Self::Busy => Self::Busy,
            Self::Unreachable { addr, source } => {
                Self::Unreachable { addr: addr.clone(), source: duplicate_io_error(source) }
            }
            Self::Lost { addr } => Self::Lost { addr: addr.clone() },
            Self::TimedOut { after } => Self::TimedOut { after: *after },
            Self::BadAnswer(error) => Self::BadAnswer(*error),
            Self::WrongAnswer => Self::WrongAnswer,
            Self::Closed => Self::Closed,
        }
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BadArgument(error) => write!(f, "{error}"),
            Self::UnknownSlot { slot, slots } => {
                write!(f, "the handle has no slot `{slot}`; its slots are {}", slots.join(", "))
            }
            Self::Refused(error) => write!(f, "{error}"),
            Self::Busy => write!(f, "{} requests are already waiting", super::QUEUE_MAX),
            Self::Unreachable { addr, source } => write!(f, "cannot reach {addr}: {source}"),
            Self::Lost { addr } => {
                write!(f, "lost the connection to {addr}; the request may have been charged")
            }
            Self::TimedOut { after } => {
                write!(f, "no answer within {after:?}; the request may have been charged")
            }
            Self::BadAnswer(error) => write!(f, "cannot read the answer: {error}"),
            Self::WrongAnswer => write!(f, "the answer belongs to a different kind of request"),
            Self::Closed => write!(f, "the client has stopped"),
        }
    }
}

impl core::error::Error for ClientError {
    fn source(&self) -> Option<&(dyn core::error::Error + 'static)> {
        match self {
            Self::BadArgument(error) => Some(error),
            Self::Refused(error) => Some(&**error),
            Self::Unreachable { source, .. } => Some(source),
            Self::BadAnswer(error) => Some(error),
            _ => None,
        }
    }
}

impl From<EncodeError> for ClientError {
    fn from(error: EncodeError) -> Self {
        Self::BadArgument(error)
    }
}

/// Copies an I/O error. Of its source, only an OS error code or an `UntrustedCertificate` is
/// preserved; any other source is reduced to its message.
pub(super) fn duplicate_io_error(error: &std::io::Error) -> std::io::Error {
    match (error.raw_os_error(), UntrustedCertificate::from_io_error(error)) {
        (Some(number), _) => std::io::Error::from_raw_os_error(number),
        (_, Some(untrusted)) => std::io::Error::new(error.kind(), untrusted.clone()),
        _ => std::io::Error::new(error.kind(), error.to_string()),
    }
}
