//! Messages from a client to a server. Reservation requests are in [`crate::reservation`].
//!
//! A decoded request borrows from its frame and does not allocate. Decoding validates lengths and
//! ranges, but does not resolve names or handles. Each `encode` method appends one frame or batch
//! item to a buffer.

mod batch;
mod change;
mod check;
mod connection;
mod fields;
mod inline;
pub(crate) mod reservation;

use alloc::vec::Vec;

use crate::codec::Writer;
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Envelope, Flags, Op};
use crate::limits::FRAME_BYTES_MAX;

use reservation::{FollowUp, Reserve};

pub use batch::{Batch, BatchRequest, decode_item};
pub use change::{Adjust, AdjustInline, Release, Renew, Report, Set, SetInline};
pub use check::Check;
pub use connection::{Hello, MAGIC, Ping, Prepare};
pub use fields::{Form, Intent, NO_LIMIT, Reply, RequestId};
pub(crate) use fields::{body_reader, index_or_none};
pub use inline::{CheckInline, InlineLimit, InlineQuota};

/// Any request other than `USAGE` and `WAIT`, which are in [`crate::usage`] and [`crate::wait`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Request<'a> {
    /// A `HELLO` request.
    Hello(Hello<'a>),
    /// A `PING` request.
    Ping(Ping<'a>),
    /// A `PREPARE` request.
    Prepare(Prepare<'a>),
    /// A `CHECK` or `PEEK` request.
    Check(Check<'a>),
    /// A `CHECK_INLINE` or `PEEK_INLINE` request.
    CheckInline(CheckInline<'a>),
    /// A `SET` request.
    Set(Set<'a>),
    /// A `SET_INLINE` request.
    SetInline(SetInline<'a>),
    /// An `ADJUST` request.
    Adjust(Adjust<'a>),
    /// An `ADJUST_INLINE` request.
    AdjustInline(AdjustInline<'a>),
    /// A `REPORT` request.
    Report(Report<'a>),
    /// A `RELEASE` request.
    Release(Release),
    /// A `RENEW` request.
    Renew(Renew),
    /// A `RESERVE` request.
    Reserve(Reserve<'a>),
    /// A `PROLONG`, `SETTLE` or `CANCEL` request.
    FollowUp(FollowUp<'a>),
    /// A `SESSION` request, which opens a session for [`RequestId`]s. It has no body.
    Session,
    /// A `BATCH` request.
    Batch(Batch<'a>),
}

impl<'a> Request<'a> {
    /// Decodes and validates the request in a frame. For a batch item, use [`decode_item`].
    ///
    /// # Errors
    ///
    /// Returns the error to send to the client. Later frames can still be read, except after a
    /// `HELLO` with the wrong magic.
    #[inline]
    pub fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        Ok(match message.op {
            Op::CHECK => Self::Check(Check::decode(message, Intent::Charge)?),
            Op::PEEK => Self::Check(Check::decode(message, Intent::Peek)?),
            Op::CHECK_INLINE => Self::CheckInline(CheckInline::decode(message, Intent::Charge)?),
            Op::PEEK_INLINE => Self::CheckInline(CheckInline::decode(message, Intent::Peek)?),
            Op::BATCH => Self::Batch(Batch::decode(message)?),
            Op::HELLO => Self::Hello(Hello::decode(message)?),
            Op::PING => Self::Ping(Ping::decode(message)?),
            Op::PREPARE => Self::Prepare(Prepare::decode(message)?),
            Op::SET => Self::Set(Set::decode(message)?),
            Op::SET_INLINE => Self::SetInline(SetInline::decode(message)?),
            Op::ADJUST => Self::Adjust(Adjust::decode(message)?),
            Op::ADJUST_INLINE => Self::AdjustInline(AdjustInline::decode(message)?),
            Op::REPORT => Self::Report(Report::decode(message)?),
            Op::RELEASE => Self::Release(Release::decode(message)?),
            Op::RENEW => Self::Renew(Renew::decode(message)?),
            Op::RESERVE => Self::Reserve(Reserve::decode(message)?),
            Op::PROLONG | Op::SETTLE | Op::CANCEL => Self::FollowUp(FollowUp::decode(message)?),
            Op::SESSION => {
                body_reader(message)?.finish()?;
                Self::Session
            }
            _ => return Err(message.unsupported_op()),
        })
    }

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        match self {
            Self::Hello(request) => request.encode(envelope, out),
            Self::Ping(request) => request.encode(envelope, out),
            Self::Prepare(request) => request.encode(envelope, out),
            Self::Check(request) => request.encode(envelope, out),
            Self::CheckInline(request) => request.encode(envelope, out),
            Self::Set(request) => request.encode(envelope, out),
            Self::SetInline(request) => request.encode(envelope, out),
            Self::Adjust(request) => request.encode(envelope, out),
            Self::AdjustInline(request) => request.encode(envelope, out),
            Self::Report(request) => request.encode(envelope, out),
            Self::Release(request) => request.encode(envelope, out),
            Self::Renew(request) => request.encode(envelope, out),
            Self::Reserve(request) => request.encode(envelope, out),
            Self::FollowUp(request) => request.encode(envelope, out),
            Self::Session => {
                let writer = Writer::begin(out, envelope, Op::SESSION, Flags::default());
                writer.finish(FRAME_BYTES_MAX)
            }
            Self::Batch(request) => request.encode(envelope, out),
        }
    }
}
