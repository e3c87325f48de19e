//! Reads a gRPC request from an HTTP/2 stream, within limits on size, time and memory, and writes
//! the response.

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use h2::server::SendResponse;
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};

use crate::buffer_memory::{BufferMemoryGuard, NO_MEMORY};
use crate::wakes::lazy_timeout;

use super::grpc::{self, CallError, Code, PREFIX_BYTES};
use super::session::CallReply;
use super::{BODY_TIME_MAX, MESSAGE_BYTES_MAX};

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// The memory overhead of a pending call, excluding its message.
const CALL_OVERHEAD_BYTES: usize = 2048;

/// Reads the whole request body. The error is `None` if the client cancelled the stream.
pub(super) async fn read_body_with_timeout(
    body: RecvStream,
    memory: &mut BufferMemoryGuard,
) -> Result<Bytes, Option<CallError>> {
    match lazy_timeout(BODY_TIME_MAX, read_body(body, memory)).await {
        Ok(Ok(body)) => Ok(body),
        Ok(Err(BodyError::Cancelled)) => Err(None),
        Ok(Err(BodyError::NoMemory)) => Err(Some(CallError::new(Code::Unavailable, NO_MEMORY))),
        Ok(Err(BodyError::TooLong(found))) => Err(Some(grpc::too_long(found))),
        Err(_) => {
            let message = format!("the message did not arrive within {BODY_TIME_MAX:?}");
            Err(Some(CallError::invalid(message)))
        }
    }
}

enum BodyError {
    Cancelled,
    NoMemory,
    /// The message is too long. The value is a lower bound on its length in bytes.
    TooLong(usize),
}

async fn read_body(
    mut body: RecvStream,
    memory: &mut BufferMemoryGuard,
) -> Result<Bytes, BodyError> {
    if !memory.try_resize(CALL_OVERHEAD_BYTES) {
        return Err(BodyError::NoMemory);
    }

    let mut first_chunk = Bytes::new();
    let mut joined = BytesMut::new();
    while let Some(data) = body.data().await {
        let data = data.map_err(|_| BodyError::Cancelled)?;
        let length = first_chunk.len() + joined.len() + data.len();
        if length > PREFIX_BYTES + MESSAGE_BYTES_MAX {
            return Err(BodyError::TooLong(length - PREFIX_BYTES));
        }
        if !memory.try_resize(CALL_OVERHEAD_BYTES + 2 * length) {
            return Err(BodyError::NoMemory);
        }

        // Almost every message arrives in one frame, and needs no copy.
        if first_chunk.is_empty() && joined.is_empty() {
            first_chunk = data;
            continue;
        }
        joined.extend_from_slice(&core::mem::take(&mut first_chunk));
        joined.extend_from_slice(&data);
    }

    // Release flow-control capacity only for a complete body, so that the connection window bounds
    // the memory held by unfinished bodies.
    let length = first_chunk.len() + joined.len();
    let _ = body.flow_control().release_capacity(length);
    Ok(if joined.is_empty() { first_chunk } else { joined.freeze() })
}

/// Sends the reply or the error. The allocation of `spare` is reused for the response headers.
pub(super) fn send(
    responder: &mut SendResponse<Bytes>,
    spare: HeaderMap,
    result: Result<CallReply, CallError>,
) -> Result<(), h2::Error> {
    let mut response = grpc_response(spare);
    match result {
        Ok(reply) => {
            let mut stream = responder.send_response(response, false)?;
            stream.send_data(Bytes::from(reply.body), false)?;
            stream.send_trailers(trailers(HeaderValue::from_static("0")))
        }
        Err(error) => {
            let headers = response.headers_mut();
            headers.insert(GRPC_STATUS, HeaderValue::from(error.code as u16));
            // This cannot fail, because the encoded message is visible ASCII.
            if let Ok(message) = HeaderValue::from_str(&error.message_header()) {
                headers.insert(GRPC_MESSAGE, message);
            }
            responder.send_response(response, true).map(drop)
        }
    }
}

pub(super) fn grpc_response(mut spare: HeaderMap) -> Response<()> {
    spare.clear();
    spare.insert(CONTENT_TYPE, GRPC);
    let mut response = Response::new(());
    *response.headers_mut() = spare;
    response
}

pub(super) fn trailers(status: HeaderValue) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(GRPC_STATUS, status);
    trailers
}
