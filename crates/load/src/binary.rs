//! Generates load in Tollkeeper's binary protocol.
//!
//! The request is encoded once. Each check copies it and patches in the call id and the key.

use std::io;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tollkeeper_platform::tls::Stream;
use tollkeeper_protocol::client::tls;
use tollkeeper_protocol::limits::ANSWER_BYTES_MAX;
use tollkeeper_protocol::request::{Check, Form, Hello, Intent, Prepare};
use tollkeeper_protocol::reservation::{FollowUp, Reserve, Step, Usage};
use tollkeeper_protocol::{
    Decision, Envelope, Flags, Frame, Op, Reply, Request, ReservationState, Response, next_frame,
};

use super::{KEY_DIGITS, LoadPlan, LoadProtocol, LoadResponse, LoadTarget};

/// The size of a frame header, which starts with the frame's length and ends with the call id.
const HEADER_BYTES: usize = 16;
const LENGTH_BYTES: usize = 4;
const CALL_ID_OFFSET: usize = 8;

pub(super) struct BinaryProtocol {
    /// The encoded request, which ends with the key.
    frame: Vec<u8>,
}

impl BinaryProtocol {
    /// Performs the handshake, if `load` has a target, and encodes the request.
    pub(super) async fn prepare(stream: &mut Stream, load: &LoadPlan) -> io::Result<Self> {
        let (handle, layout) = match &load.target {
            Some(target) => handshake(stream, target, load.token.as_deref()).await?,
            // An echo server accepts any handle and layout.
            None => (1, 1),
        };

        let value = [b'0'; KEY_DIGITS];
        let values = [Some(&value[..])];
        let mut frame = Vec::new();
        let check = Check {
            intent: Intent::Charge,
            form: Form::TERSE,
            tied: false,
            no_forward: false,
            handle,
            layout,
            id: None,
            deadline_nanos: load.deadline.map(|wait| wait.as_nanos() as u64),
            costs: [][..].into(),
            values: values[..].into(),
        };
        let request = if load.uses_reservations {
            Request::Reserve(Reserve {
                lease_nanos: None,
                at_least: [][..].into(),
                check: Check { costs: [2][..].into(), ..check },
            })
        } else {
            Request::Check(check)
        };

        request.encode(Envelope::Call(0), &mut frame).map_err(io::Error::other)?;
        Flags::LAST_TRY.only_if(load.deadline.is_some()).set_in(&mut frame);
        Ok(Self { frame })
    }
}

impl LoadProtocol for BinaryProtocol {
    fn push_check(&mut self, call: u64, key: [u8; KEY_DIGITS], out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&self.frame[..self.frame.len() - KEY_DIGITS]);
        out.extend_from_slice(&key);
        out[start + CALL_ID_OFFSET..start + HEADER_BYTES].copy_from_slice(&call.to_le_bytes());
    }

    fn next_response(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
    ) -> io::Result<Option<(LoadResponse, usize)>> {
        let Some((frame, bytes)) = next_frame(input, ANSWER_BYTES_MAX).map_err(io::Error::other)?
        else {
            return Ok(None);
        };
        if frame.header.flags.contains(Flags::RESERVATION) {
            push_settle(&frame, out)?;
            return Ok(Some((LoadResponse::Continued, bytes)));
        }
        Ok(Some((classify(&frame), bytes)))
    }
}

/// Classifies a response without decoding all of it. A fail-open response counts as an error.
#[inline]
fn classify(frame: &Frame<'_>) -> LoadResponse {
    let op = frame.header.op;
    let call = frame.header.call;
    if frame.header.flags.contains(Flags::FAILED_OPEN) {
        return LoadResponse::Error(call);
    }

    // The body starts with the decision, or with the reservation's state.
    let first_byte = frame.body.first().copied().unwrap_or(0);
    if op == Op::CHECK.answer() || op == Op::RESERVE.answer() {
        let is_allowed = first_byte == Decision::Allow.to_wire();
        return if is_allowed { LoadResponse::Allowed(call) } else { LoadResponse::Denied(call) };
    }

    let is_settled = op == Op::SETTLE.answer() && first_byte == ReservationState::Closed.to_wire();
    if is_settled { LoadResponse::Allowed(call) } else { LoadResponse::Error(call) }
}

/// Appends a `SETTLE` for the reservation in `answer`, under the same call id. It uses less than
/// was reserved, so that the server has to refund the rest.
fn push_settle(answer: &Frame<'_>, out: &mut Vec<u8>) -> io::Result<()> {
    let receipt = match Response::decode(&answer.message()) {
        Ok(Response::Check(answer)) => answer.receipt,
        _ => None,
    };
    let reservation = receipt.ok_or(io::ErrorKind::InvalidData)?.id;

    let step = Step::Settle([Usage { meter: "requests", amount: 1 }][..].into());
    let settle = FollowUp { reservation, step, reply: Reply::Wanted };
    settle.encode(Envelope::Call(answer.header.call), out).map_err(io::Error::other)
}

/// Sends `HELLO` and `PREPARE`, and returns the handle and its layout.
async fn handshake(
    stream: &mut Stream,
    target: &LoadTarget,
    token: Option<&str>,
) -> io::Result<(u32, u64)> {
    let mut out = Vec::new();
    let hello = Request::Hello(Hello {
        version_min: 1,
        version_max: 1,
        client: "tollkeeper-bench",
        credential_scheme: if token.is_some() { Hello::TOKEN } else { 0 },
        credential: token.unwrap_or_default().as_bytes(),
    });
    let prepare = Request::Prepare(Prepare { api: &target.api, class: Some(&target.class) });

    for (call, request) in [(1, hello), (2, prepare)] {
        out.clear();
        request.encode(Envelope::Call(call), &mut out).map_err(io::Error::other)?;
        stream.write_all(&out).await?;

        let frame = read_frame(stream).await?;
        let Some((frame, _)) = next_frame(&frame, ANSWER_BYTES_MAX).map_err(io::Error::other)?
        else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        match Response::decode(&frame.message()).map_err(io::Error::other)? {
            Response::Prepare(prepared) => return Ok((prepared.handle, prepared.layout)),
            Response::Error(error) => {
                return Err(io::Error::other(format!("{}: {}", error.code, error.message)));
            }
            _ => {}
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

async fn read_frame(stream: &mut Stream) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; LENGTH_BYTES];
    stream.read_exact(&mut frame).await.map_err(tls::explain)?;
    let length = u32::from_le_bytes([frame[0], frame[1], frame[2], frame[3]]) as usize;
    if !(HEADER_BYTES..=ANSWER_BYTES_MAX).contains(&length) {
        return Err(io::ErrorKind::InvalidData.into());
    }

    frame.resize(length, 0);
    stream.read_exact(&mut frame[LENGTH_BYTES..]).await?;
    Ok(frame)
}
