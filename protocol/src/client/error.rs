//! The errors of the client.

use alloc::boxed::Box;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;

use crate::error::{DecodeError, EncodeError};
use crate::response::{Detail, ErrorAnswer};
use crate::status::Code;

/// The cause of an I/O error if one side does not trust the certificate of the other.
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

/// Why a request failed. Each variant says who must act.
#[derive(Debug)]
pub enum ClientError {
    /// The caller: an argument is too long or too large.
    BadArgument(EncodeError),
    /// The caller: the handle has no slot of this name or index.
    UnknownSlot {
        /// What was given.
        slot: String,
        /// The slots of the handle.
        slots: Vec<String>,
    },
    /// The server answered with an error. Its code says who must act.
    Refused(Box<ServerError>),
    /// The operator: too many requests are waiting. This one was not sent.
    Busy,
    /// The operator: nothing answers at this address. The request was not sent.
    Unreachable {
        /// The address.
        addr: String,
        /// Why.
        source: std::io::Error,
    },
    /// The operator: the connection was lost before the answer. The request may have been charged.
    Lost {
        /// The address.
        addr: String,
    },
    /// The operator: no answer came in time. The request may have been charged.
    TimedOut {
        /// How long the client waited.
        after: Duration,
    },
    /// The authors of the server: the answer cannot be decoded.
    BadAnswer(DecodeError),
    /// The authors of the server: the answer belongs to a different kind of request.
    WrongAnswer,
    /// The client's runtime has stopped.
    Closed,
}

/// An error that the server answered with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerError {
    /// What is wrong.
    pub code: Code,
    /// For people.
    pub message: String,
    /// When to try again, if the server knows.
    pub retry_after: Option<Duration>,
    /// `BAD_ATTRIBUTE`: the limit (may be empty), the attribute, and the value that was sent, if
    /// any.
    pub attribute: Option<(String, String, Option<Vec<u8>>)>,
    /// `NOT_LEADER`: the number of the node that leads, see [`ServerInfo::node`].
    ///
    /// [`ServerInfo::node`]: super::ServerInfo::node
    pub leader: Option<u64>,
    /// `STALE_HANDLE`: the body of the new answer to PREPARE.
    pub(super) layout: Option<Vec<u8>>,
}

impl ServerError {
    /// Whether the handle must be prepared again.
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

    /// The code of the server's error, if the server answered with one.
    pub(super) fn code(&self) -> Option<Code> {
        match self {
            Self::Refused(error) => Some(error.code),
            _ => None,
        }
    }

    /// Whether there is no decision, so that
    /// [`Description::without_decision`](super::Description::without_decision) applies.
    pub fn is_unavailable(&self) -> bool {
        match self {
            Self::Refused(error) => error.code.is_unavailable(),
            Self::BadArgument(_) | Self::UnknownSlot { .. } => false,
            _ => true,
        }
    }

    /// Whether TLS failed because one side does not trust the certificate of the other.
    pub fn is_untrusted(&self) -> bool {
        matches!(self, Self::Unreachable { source, .. } if UntrustedCertificate::from_io_error(source).is_some())
    }

    /// Whether the request certainly charged nothing.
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

    /// Copies the error, so that several callers can get it.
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

/// Copies an I/O error, so that several callers can get it. Only the kind and the text are kept.
pub(super) fn duplicate_io_error(error: &std::io::Error) -> std::io::Error {
    match (error.raw_os_error(), UntrustedCertificate::from_io_error(error)) {
        (Some(number), _) => std::io::Error::from_raw_os_error(number),
        (_, Some(untrusted)) => std::io::Error::new(error.kind(), untrusted.clone()),
        _ => std::io::Error::new(error.kind(), error.to_string()),
    }
}
