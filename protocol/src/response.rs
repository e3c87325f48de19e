//! Messages from a server to a client. Reservation responses are in [`crate::reservation`].
//!
//! A decoded response borrows from its frame. Decoders ignore trailing bytes, so that later
//! versions can add fields. Each `encode` method appends one frame or batch item to a buffer.

mod batch;
mod change;
mod check;
mod connection;
mod error;
mod prepare;
mod provenance;
pub(crate) mod reservation;
mod subject;

use alloc::vec::Vec;

use crate::codec::Reader;
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Envelope, Op};

use reservation::FollowUpAnswer;

pub use batch::{BatchAnswer, BatchResponse};
pub use change::{ReleaseAnswer, RenewAnswer, SetAnswer};
pub use check::{Answer, AnswerWriter, LimitNumbers, NO_TIME, Numbers, Rendered, Terse, UNLIMITED};
pub use connection::{GoAway, HelloAnswer, Maxima, PingAnswer, SessionAnswer};
pub use error::{Detail, ErrorAnswer};
pub use prepare::{LimitInfo, PrepareAnswer, Slot, StaticHeader, encode_prepare_answer};
pub use provenance::Provenance;
pub use subject::Subject;

/// Any response other than that to `USAGE`, which is in [`crate::usage`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Response<'a> {
    /// The response to `HELLO`.
    Hello(HelloAnswer<'a>),
    /// The response to `PING`.
    Ping(PingAnswer<'a>),
    /// The response to `PREPARE`.
    Prepare(PrepareAnswer<'a>),
    /// The response to `CHECK`, `PEEK`, their inline forms, or `RESERVE`.
    Check(Answer<'a>),
    /// The response to `SET`, `ADJUST`, their inline forms, or `REPORT`.
    Set(SetAnswer),
    /// The response to `RELEASE`.
    Release(ReleaseAnswer),
    /// The response to `RENEW`.
    Renew(RenewAnswer),
    /// The response to `PROLONG`, `SETTLE` or `CANCEL`.
    FollowUp(FollowUpAnswer<'a>),
    /// The response to `SESSION`.
    Session(SessionAnswer),
    /// The response to `BATCH`.
    Batch(BatchAnswer<'a>),
    /// An unsolicited notice that the server will close the connection.
    GoAway(GoAway<'a>),
    /// The response to any request that failed. With call id 0 the error is unsolicited, and the
    /// server closes the connection.
    Error(ErrorAnswer<'a>),
}

impl<'a> Response<'a> {
    /// Decodes the response in a frame or batch item.
    ///
    /// # Errors
    ///
    /// Fails if the message is not a valid response. The connection should not be used after that.
    #[inline]
    pub fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(message.body, message.offset);
        if message.op == Op::ERROR {
            return ErrorAnswer::decode(&mut reader).map(Self::Error);
        }
        if !message.op.is_answer() {
            return Err(message.unsupported_op());
        }

        match message.op.request() {
            Op::CHECK | Op::PEEK | Op::CHECK_INLINE | Op::PEEK_INLINE | Op::RESERVE => {
                Answer::decode(&mut reader, message.flags).map(Self::Check)
            }
            Op::BATCH => BatchAnswer::decode(&mut reader).map(Self::Batch),
            Op::HELLO => HelloAnswer::decode(&mut reader).map(Self::Hello),
            Op::PING => PingAnswer::decode(&mut reader).map(Self::Ping),
            Op::PREPARE => PrepareAnswer::read(&mut reader).map(Self::Prepare),
            Op::SET | Op::SET_INLINE | Op::ADJUST | Op::ADJUST_INLINE | Op::REPORT => {
                SetAnswer::decode(&mut reader).map(Self::Set)
            }
            Op::RELEASE => ReleaseAnswer::decode(&mut reader).map(Self::Release),
            Op::RENEW => RenewAnswer::decode(&mut reader).map(Self::Renew),
            Op::PROLONG | Op::SETTLE | Op::CANCEL => {
                FollowUpAnswer::decode(&mut reader).map(Self::FollowUp)
            }
            Op::SESSION => SessionAnswer::decode(&mut reader).map(Self::Session),
            Op::GOAWAY => GoAway::decode(&mut reader).map(Self::GoAway),
            _ => Err(message.unsupported_op()),
        }
    }

    /// Appends the response to `out`. `request` selects the opcode for the variants that answer
    /// more than one op.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(
        &self,
        request: Op,
        envelope: Envelope,
        out: &mut Vec<u8>,
    ) -> Result<(), EncodeError> {
        match self {
            Self::Hello(answer) => answer.encode(envelope, out),
            Self::Ping(answer) => answer.encode(envelope, out),
            Self::Prepare(answer) => answer.encode(envelope, out),
            Self::Check(answer) => answer.encode(request, envelope, out),
            Self::FollowUp(answer) => answer.encode(request, envelope, out),
            Self::Set(answer) => {
                answer.encode(request, envelope, out);
                Ok(())
            }
            Self::Release(answer) => {
                answer.encode(envelope, out);
                Ok(())
            }
            Self::Renew(answer) => {
                answer.encode(envelope, out);
                Ok(())
            }
            Self::Session(answer) => {
                answer.encode(envelope, out);
                Ok(())
            }
            Self::Batch(answer) => answer.encode(envelope, out),
            Self::GoAway(answer) => answer.encode(out),
            Self::Error(answer) => answer.encode(envelope, out),
        }
    }
}
