//! Reads request bodies, within limits on size, time and memory.

use std::error::Error;
use std::fmt::Display;
use std::io;
use std::pin::pin;
use std::time::Duration;

use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::StatusCode;
use hyper::body::{Body, Buf, Bytes, Incoming};

use crate::buffer_memory::NO_MEMORY;
use crate::wakes::lazy_timeout;

use super::headers::{Headers, ascii_str};
use super::json::excerpt;
use super::response::HttpError;

/// The timeout for receiving a whole request body.
pub const BODY_TIME_MAX: Duration = Duration::from_secs(5);

/// Rejects a body whose content type is not JSON.
///
/// This prevents cross-site request forgery. A web page can make a browser post a form to any
/// address, but JSON requires a CORS preflight. Without this check, any page could charge counters
/// if the browser can reach this port.
pub(super) fn expect_json(headers: &Headers) -> Result<(), HttpError> {
    let found = headers.get("content-type");
    if found.is_some_and(|found| found == b"application/json") {
        return Ok(());
    }

    let found = found.map(|value| ascii_str(value).unwrap_or("?"));
    let media_type = found.and_then(|found| found.split(';').next()).unwrap_or_default().trim();
    if media_type.eq_ignore_ascii_case("application/json") {
        return Ok(());
    }

    let found = found.map_or("missing".to_owned(), |found| format!("`{}`", excerpt(found)));
    let message = format!("header `content-type` must be `application/json`, but is {found}");
    Err(HttpError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "UNSUPPORTED_MEDIA_TYPE", message))
}

/// Reads a whole body. If the declared length exceeds `bytes_max`, nothing is read.
///
/// `has_memory` receives the length so far, and aborts the read by returning `false`.
pub(super) async fn read_body(
    body: Incoming,
    bytes_max: usize,
    mut has_memory: impl FnMut(usize) -> bool,
) -> Result<Bytes, HttpError> {
    let announced = body.size_hint().lower();
    if announced > bytes_max as u64 {
        return Err(too_large(bytes_max, announced));
    }

    let read = async {
        let mut body = pin!(Limited::new(body, bytes_max));
        let mut all = Vec::new();
        while has_memory(all.len()) {
            let Some(frame) = body.frame().await else { return Ok(Some(all)) };
            if let Ok(mut data) = frame?.into_data() {
                all.extend_from_slice(&data.copy_to_bytes(data.remaining()));
            }
        }
        Ok::<_, Box<dyn Error + Send + Sync>>(None)
    };

    // The outer error is the timeout, and the inner error is a failed read. `None` means that
    // `has_memory` returned `false`.
    match lazy_timeout(BODY_TIME_MAX, read).await {
        Ok(Ok(Some(body))) => Ok(body.into()),
        Ok(Ok(None)) => Err(no_memory()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_large(bytes_max, "more")),
        Ok(Err(error)) if is_out_of_memory(&*error) => Err(no_memory()),
        Ok(Err(_)) => {
            let message = "the body is incomplete, or its chunks are malformed";
            Err(HttpError::bad_request("BAD_REQUEST", message))
        }
        Err(_) => {
            let message = format!("the body did not arrive within {BODY_TIME_MAX:?}");
            Err(HttpError::new(StatusCode::REQUEST_TIMEOUT, "TIMED_OUT", message))
        }
    }
}

/// Whether a read failed because the socket could not reserve buffer memory.
fn is_out_of_memory(error: &(dyn Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::OutOfMemory)
}

pub(super) fn too_large(bytes_max: usize, found: impl Display) -> HttpError {
    let message = format!("the body must have at most {bytes_max} bytes, but has {found}");
    HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, "TOO_LARGE", message)
}

pub(super) fn no_memory() -> HttpError {
    HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "OVERLOADED", NO_MEMORY)
}
