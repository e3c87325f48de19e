//! The client's `USAGE` call.

use alloc::string::String;
use alloc::vec::Vec;

use super::{CheckArgs, Client, ClientError, Description, Handle};
use crate::framing::{Message, next_frame};
use crate::header::{Envelope, Op};
use crate::limits::ANSWER_BYTES_MAX;
use crate::usage::{Usage, UsageAnswer};

impl Client {
    /// Returns the limits and usage, across all routes, of the customer identified by the values in
    /// `args`. The result is a JSON document that is safe to show to that customer. Nothing is
    /// charged.
    ///
    /// If the handle is stale, refreshes the handle and retries once.
    ///
    /// # Errors
    ///
    /// Returns a [`ClientError`]. The server responds with `FORBIDDEN` if the principal lacks the
    /// `check` permission.
    pub async fn usage(&self, handle: &Handle, args: &CheckArgs) -> Result<String, ClientError> {
        let cached = handle.description();
        let outcome = self.try_usage(&cached, &cached, args).await;
        let Err(ClientError::Refused(error)) = &outcome else { return outcome };
        if !error.is_stale_handle() {
            return outcome;
        }

        let fresh = self.refresh(handle, &cached, error).await?;
        self.try_usage(&cached, &fresh, args).await
    }

    /// Makes one attempt using `description`. Slot indexes in `args` refer to `written_for`.
    async fn try_usage(
        &self,
        written_for: &Description,
        description: &Description,
        args: &CheckArgs,
    ) -> Result<String, ClientError> {
        let values = args.values_for(written_for, description)?;
        let mut frame = Vec::new();
        let Description { handle, layout, .. } = *description;
        let request = Usage { handle, layout, values: description.sparse(&values) };
        request.encode(Envelope::UNNUMBERED, &mut frame)?;

        let frame = self.exchange(frame, args.deadline, None).await?;
        let answer = usage_message(&frame).ok_or(ClientError::WrongAnswer)?;
        let answer = UsageAnswer::decode(&answer).map_err(ClientError::BadAnswer)?;
        String::from_utf8(answer.json.to_vec()).map_err(|_| ClientError::WrongAnswer)
    }
}

/// Returns the message in `frame` if it is the response to a `USAGE` request.
pub(super) fn usage_message(frame: &[u8]) -> Option<Message<'_>> {
    let (frame, _) = next_frame(frame, ANSWER_BYTES_MAX).ok()??;
    Some(frame.message()).filter(|message| message.op == Op::USAGE.answer())
}
