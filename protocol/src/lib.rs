#![doc = include_str!("../SPEC.md")]
#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
#![no_std]
#![forbid(unsafe_code)]
#![warn(missing_docs)]

extern crate alloc;
#[cfg(feature = "client")]
extern crate std;

// The modules are in reading order. The blank lines keep rustfmt from sorting them.
pub mod limits;

pub mod status;

pub mod header;

pub mod framing;

pub mod permit;

pub mod request;

pub mod response;

pub mod reservation;

pub mod usage;

pub mod trailer;

pub mod wait;

pub mod error;

pub mod codec;
mod decimal;

#[cfg(feature = "client")]
pub mod client;

pub use error::{DecodeError, EncodeError, FrameError};
pub use framing::{Assembler, Frame, Message, next_frame};
pub use header::{Envelope, Flags, Header, Op};
pub use permit::{Permit, PermitId};
pub use request::{Form, Intent, Reply, Request, RequestId};
pub use reservation::ReservationId;
pub use response::Response;
pub use status::{Capabilities, Code, Decision, ReservationState, Retry};
