//! Generates load in Tollkeeper's binary protocol.
//!
//! The request is encoded once. Each check copies it and patches in the call id, the sequence
//! number and the key.

use std::io;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tollkeeper_platform::tls::Stream;
use tollkeeper_protocol::client::tls;
use tollkeeper_protocol::limits::ANSWER_BYTES_MAX;
use tollkeeper_protocol::request::{Check, Form, Hello, Intent, Prepare};
use tollkeeper_protocol::reservation::{FollowUp, Reserve, Step, Usage};
use tollkeeper_protocol::response::{ErrorAnswer, GoAway};
use tollkeeper_protocol::{
    Code, Decision, Envelope, Flags, Frame, Op, Reply, Request, RequestId, ReservationState,
    Response, next_frame,
};

use super::{KEY_DIGITS, LoadPlan, LoadProtocol, LoadResponse, LoadTarget};

/// The size of a frame header, which starts with the frame's length and ends with the call id.
const HEADER_BYTES: usize = 16;
const LENGTH_BYTES: usize = 4;
const CALL_ID_OFFSET: usize = 8;

/// The offset of the sequence number in a check that has a deadline and an idempotency key. It
/// follows the handle, presence, layout, count of costs, deadline and session.
const SEQUENCE_OFFSET: usize = HEADER_BYTES + 4 + 4 + 8 + 1 + 8 + 8;

/// The client libraries' default timeout, which they divide among up to three nodes.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(2);

/// A decision from a quota share does not count as a use of the session. So the client libraries
/// send one check through the log this often.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(120);

pub(super) struct BinaryProtocol {
    /// The encoded request, which ends with the key.
    frame: Vec<u8>,
    /// Set if checks have idempotency keys.
    session: Option<ClientSession>,
}

struct ClientSession {
    last_sequence: u64,
    kept_alive_at: Instant,
}

impl BinaryProtocol {
    /// Performs the handshake, if `load` has a target, and encodes the request.
    pub(super) async fn prepare(stream: &mut Stream, load: &LoadPlan) -> io::Result<Self> {
        let prepared = match &load.target {
            Some(target) => handshake(stream, target, load).await?,
            // An echo server accepts any handle and layout.
            None => Handshake { handle: 1, layout: 1, session: None },
        };
        let Handshake { handle, layout, session } = prepared;
        let attempt_timeout = CLIENT_TIMEOUT / load.servers.len().clamp(1, 3) as u32;
        let deadline = load.deadline.or(session.map(|_| attempt_timeout));

        let value = [b'0'; KEY_DIGITS];
        let route = load.target.as_ref().and_then(LoadTarget::route);
        let route = route.into_iter().flatten().map(str::as_bytes);
        let values: Vec<_> = route.chain([&value[..]]).map(Some).collect();
        let mut frame = Vec::new();
        let check = Check {
            intent: Intent::Charge,
            form: if load.is_like_client { Form::FULL } else { Form::TERSE },
            tied: false,
            no_forward: false,
            handle,
            layout,
            id: session.map(|session| RequestId { session, sequence: 1 }),
            deadline_nanos: deadline.map(|wait| wait.as_nanos() as u64),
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
        let hints = if load.is_like_client {
            Flags::CAN_WAIT
        } else {
            Flags::LAST_TRY.only_if(deadline.is_some())
        };
        hints.set_in(&mut frame);
        let kept_alive_at = Instant::now();
        let session = session.map(|_| ClientSession { last_sequence: 0, kept_alive_at });
        Ok(Self { frame, session })
    }
}

impl LoadProtocol for BinaryProtocol {
    fn push_check(&mut self, call: u64, key: [u8; KEY_DIGITS], out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&self.frame[..self.frame.len() - KEY_DIGITS]);
        out.extend_from_slice(&key);
        out[start + CALL_ID_OFFSET..start + HEADER_BYTES].copy_from_slice(&call.to_le_bytes());

        let Some(session) = &mut self.session else { return };
        let frame = &mut out[start..];
        session.last_sequence += 1;
        frame[SEQUENCE_OFFSET..][..8].copy_from_slice(&session.last_sequence.to_le_bytes());
        if session.kept_alive_at.elapsed() < KEEP_ALIVE_INTERVAL {
            Flags::MAY_FORGET_ID.set_in(frame);
        } else {
            session.kept_alive_at = Instant::now();
        }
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
        let response = classify(&frame);
        // A frame about the whole connection has call id 0, which a check may have too.
        if let LoadResponse::Error(0) = response {
            match Response::decode(&frame.message()) {
                Ok(Response::GoAway(notice)) => return Err(go_away_error(&notice)),
                Ok(Response::Error(error)) if error.closes => return Err(refusal_error(&error)),
                _ => {}
            }
        }
        Ok(Some((response, bytes)))
    }

    fn describe_error(&self, response: &[u8]) -> Option<String> {
        let (frame, _) = next_frame(response, ANSWER_BYTES_MAX).ok()??;
        match Response::decode(&frame.message()).ok()? {
            Response::Error(error) => Some(format!("{}: {}", error.code, error.message)),
            Response::Check(_) => Some("the check failed open, without an exact decision".into()),
            _ => None,
        }
    }
}

fn refusal_error(error: &ErrorAnswer<'_>) -> io::Error {
    io::Error::other(format!("{}: {}", error.code, error.message))
}

fn go_away_error(notice: &GoAway<'_>) -> io::Error {
    io::Error::other(match notice.code {
        Code::ShuttingDown => "the server is shutting down, so the run was aborted".to_owned(),
        code => format!("the server is closing the connection: {code}: {}", notice.message),
    })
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
        return match first_byte == Decision::Allow.to_wire() {
            true if frame.header.flags.contains(Flags::UNMATCHED) => LoadResponse::Unmatched(call),
            true => LoadResponse::Allowed(call),
            false => LoadResponse::Denied(call),
        };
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

struct Handshake {
    handle: u32,
    layout: u64,
    session: Option<u64>,
}

/// Sends `HELLO` and `PREPARE`, and opens a session if checks need idempotency keys.
async fn handshake(
    stream: &mut Stream,
    target: &LoadTarget,
    load: &LoadPlan,
) -> io::Result<Handshake> {
    let token = load.token.as_deref();
    let hello = Request::Hello(Hello {
        version_min: 1,
        version_max: 1,
        client: "tollkeeper-bench",
        credential_scheme: if token.is_some() { Hello::TOKEN } else { 0 },
        credential: token.unwrap_or_default().as_bytes(),
    });
    let hints = Flags::RETRIES
        .union(Flags::SUBJECTS)
        .union(Flags::MAY_REORDER)
        .only_if(load.is_like_client);
    call(stream, &hello, hints, |_| Some(())).await?;

    let class = target.route().is_none().then_some(&*target.class);
    let prepare = Request::Prepare(Prepare { api: &target.api, class });
    let mut handshake = call(stream, &prepare, Flags::default(), |response| match response {
        Response::Prepare(prepared) => {
            Some(Handshake { handle: prepared.handle, layout: prepared.layout, session: None })
        }
        _ => None,
    })
    .await?;

    if load.is_like_client {
        let opened = call(stream, &Request::Session, Flags::default(), |response| match response {
            Response::Session(opened) => Some(opened.session),
            _ => None,
        });
        handshake.session = Some(opened.await?);
    }
    Ok(handshake)
}

/// Sends one request and waits for its response. `extract` returns `None` for an unexpected one.
async fn call<T>(
    stream: &mut Stream,
    request: &Request<'_>,
    hints: Flags,
    extract: impl FnOnce(Response<'_>) -> Option<T>,
) -> io::Result<T> {
    let mut out = Vec::new();
    request.encode(Envelope::Call(1), &mut out).map_err(io::Error::other)?;
    hints.set_in(&mut out);
    stream.write_all(&out).await?;

    let frame = read_frame(stream).await?;
    let frame = next_frame(&frame, ANSWER_BYTES_MAX).map_err(io::Error::other)?;
    let (frame, _) = frame.ok_or(io::ErrorKind::InvalidData)?;
    match Response::decode(&frame.message()).map_err(io::Error::other)? {
        Response::Error(error) => Err(refusal_error(&error)),
        Response::GoAway(notice) => Err(go_away_error(&notice)),
        response => Ok(extract(response).ok_or(io::ErrorKind::InvalidData)?),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: these frames were taken for the response to call 0. The real response then ended
    /// the run with "the server responded to a call that was not sent".
    #[test]
    fn a_frame_about_the_connection_ends_the_run_with_its_cause() {
        let read = |op, response: Response<'_>| {
            let mut input = Vec::new();
            response.encode(op, Envelope::Call(0), &mut input).unwrap();
            let mut protocol = BinaryProtocol { frame: Vec::new(), session: None };
            protocol.next_response(&input, &mut Vec::new()).err().map(|error| error.to_string())
        };
        let notice = GoAway { code: Code::ShuttingDown, grace_millis: 1, message: "" };
        assert!(read(Op::GOAWAY, Response::GoAway(notice)).unwrap().contains("is shutting down"));

        let error = ErrorAnswer::new(Code::TimedOut, "late");
        assert_eq!(read(Op::CHECK, Response::Error(error.closing())).unwrap(), "TIMED_OUT: late");
        assert_eq!(read(Op::CHECK, Response::Error(error)), None);
    }
}
