//! Attaches a trailer to a request, and captures the trailer of the response.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;

use super::ClientError;
use crate::framing::next_frame;
use crate::header::Flags;
use crate::limits::ANSWER_BYTES_MAX;
use crate::trailer::{AnswerTrailer, Trailer};
use crate::wait::Ticket;

/// A request [`Trailer`], together with storage for the [`AnswerTrailer`] of the response.
#[derive(Debug)]
pub struct Trailers {
    request_id: Vec<u8>,
    charged_wall_nanos: Option<u64>,
    answer: Mutex<Option<String>>,
}

impl Trailers {
    /// Copies the fields of a request trailer. Pass the result to
    /// [`CheckArgs::trailers`](crate::client::CheckArgs::trailers).
    pub fn new(Trailer { request_id, charged_wall_nanos }: Trailer<'_>) -> Arc<Self> {
        Arc::new(Self {
            request_id: request_id.into(),
            charged_wall_nanos,
            answer: Mutex::default(),
        })
    }

    pub(super) fn has_request_id(&self) -> bool {
        !self.request_id.is_empty()
    }

    /// Removes and returns the [JSON trailer](AnswerTrailer::json) of the latest response, if that
    /// response had one.
    pub fn take_answer(&self) -> Option<String> {
        self.answer.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// Calls `exchange` with `frame`. If `trailers` is given, appends the request trailer first, and
/// stores the response's trailer afterwards.
pub(super) async fn with_trailers<F>(
    trailers: Option<&Trailers>,
    mut frame: Vec<u8>,
    exchange: impl FnOnce(Vec<u8>) -> F,
) -> Result<Bytes, ClientError>
where
    F: Future<Output = Result<Bytes, ClientError>>,
{
    if let Some(Trailers { request_id, charged_wall_nanos, .. }) = trailers {
        Trailer { request_id, charged_wall_nanos: *charged_wall_nanos }.append(&mut frame)?;
    }

    let answer = exchange(frame).await?;
    if let Some(trailers) = trailers
        && let Ok(Some((frame, _))) = next_frame(&answer, ANSWER_BYTES_MAX)
    {
        let mut message = frame.message();
        Ticket::take(&mut message, Flags::WAITING);
        let json =
            AnswerTrailer::of(message).map(|found| String::from_utf8_lossy(found.json).into());
        *trailers.answer.lock().unwrap_or_else(PoisonError::into_inner) = json;
    }
    Ok(answer)
}
