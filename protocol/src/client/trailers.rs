//! Sends a request with a [`Trailer`], and saves the answer's [`AnswerTrailer`] for the caller.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;

use super::ClientError;
use crate::framing::next_frame;
use crate::limits::ANSWER_BYTES_MAX;
use crate::trailer::{AnswerTrailer, Trailer};

/// The trailer of a request, and a place for that of its answer.
#[derive(Debug)]
pub struct Trailers {
    request_id: Vec<u8>,
    charged_wall_nanos: Option<u64>,
    answer: Mutex<Option<String>>,
}

impl Trailers {
    /// For a request that has not been sent yet.
    pub fn new(Trailer { request_id, charged_wall_nanos }: Trailer<'_>) -> Arc<Self> {
        Arc::new(Self {
            request_id: request_id.into(),
            charged_wall_nanos,
            answer: Mutex::default(),
        })
    }

    /// Takes [the JSON](AnswerTrailer::json) of the last answer.
    pub fn take_answer(&self) -> Option<String> {
        self.answer.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// Runs `exchange` for a frame, with these trailers if there are any.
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
        let json = AnswerTrailer::of(frame.message())
            .map(|found| String::from_utf8_lossy(found.json).into());
        *trailers.answer.lock().unwrap_or_else(PoisonError::into_inner) = json;
    }
    Ok(answer)
}
