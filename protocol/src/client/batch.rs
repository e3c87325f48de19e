//! Sends several checks and peeks in one frame.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::{
    Answer, CheckArgs, Client, ClientError, DecisionRequest, Description, Handle, decode_response,
};
use crate::codec::List;
use crate::framing::Message;
use crate::header::Flags;
use crate::request::{BatchRequest, CheckInline, Form, InlineLimit, Intent, Request};
use crate::response::Response;

/// One check or peek in a [`Client::batch`].
#[derive(Clone, Debug)]
pub enum BatchItem<'a> {
    /// A request against limits from the policy.
    Handle {
        /// The prepared API or class.
        handle: &'a Handle,
        /// Whether to charge or only peek.
        intent: Intent,
        /// The request's values and costs.
        args: &'a CheckArgs,
    },
    /// A request against limits that the caller defines.
    Inline {
        /// Whether to charge or only peek.
        intent: Intent,
        /// Which details the answer includes. `rendered` is ignored.
        form: Form,
        /// The limits to check.
        limits: &'a [InlineLimit<'a>],
    },
}

impl BatchItem<'_> {
    fn description(&self) -> Option<Arc<Description>> {
        match self {
            Self::Handle { handle, .. } => Some(handle.description()),
            Self::Inline { .. } => None,
        }
    }

    fn encode(
        &self,
        description: Option<&Description>,
        batch: &mut BatchRequest<'_>,
    ) -> Result<(), ClientError> {
        match (self, description) {
            (Self::Handle { args, intent, .. }, Some(description)) => {
                let values = args.values_for(description, description)?;
                let costs = args.costs_for(description);
                let check = args.request(description, *intent, &costs, &values);
                batch.push_with_hints(&Request::Check(check), args.hints_for(Flags::default()))?;
            }
            (Self::Inline { intent, form, limits }, _) => {
                let intent = *intent;
                let form = *form;
                let limits = List::from(*limits);
                let check = CheckInline {
                    intent,
                    form,
                    tied: false,
                    no_forward: false,
                    id: None,
                    deadline_nanos: None,
                    limits,
                };
                batch.push(&Request::CheckInline(check))?;
            }
            (Self::Handle { .. }, None) => unreachable!("a handle always has a description"),
        }
        Ok(())
    }
}

impl Client {
    /// Sends `items` in one frame, and returns their results in the same order.
    ///
    /// Each item is decided independently, and can fail independently. If an item's handle is
    /// stale, the client refreshes the handle and retries the item once by itself. An item that the
    /// server does not decide is handled as in [`check`](Self::check). Items never wait for a
    /// permit.
    ///
    /// # Errors
    ///
    /// Fails if an item cannot be encoded, the batch exceeds a protocol limit, or the server
    /// refuses the whole batch.
    pub async fn batch(
        &self,
        items: &[BatchItem<'_>],
    ) -> Result<Vec<Result<Answer, ClientError>>, ClientError> {
        let known: Vec<_> = items.iter().map(BatchItem::description).collect();
        let mut frame = Vec::new();
        let mut batch = BatchRequest::begin(0, &mut frame);
        for (item, description) in items.iter().zip(&known) {
            item.encode(description.as_deref(), &mut batch)?;
        }
        batch.finish();

        let outcomes = match self.exchange(frame, None, None).await {
            Ok(frame) => batch_answers(&frame, &known)?,
            Err(error) if error.is_unavailable() => {
                items.iter().map(|_| Err(error.duplicate())).collect()
            }
            Err(error) => return Err(error),
        };

        let mut answers = Vec::with_capacity(items.len());
        for ((item, known), outcome) in items.iter().zip(&known).zip(outcomes) {
            answers.push(self.batch_outcome(item, known.as_deref(), outcome).await);
        }
        Ok(answers)
    }

    /// Retries an item whose handle was stale, and applies the handle's fallback rule.
    async fn batch_outcome(
        &self,
        item: &BatchItem<'_>,
        known: Option<&Description>,
        outcome: Result<Answer, ClientError>,
    ) -> Result<Answer, ClientError> {
        let Some(known) = known else { return outcome };
        let BatchItem::Handle { handle, args, intent } = item else {
            return outcome;
        };

        let outcome = match outcome {
            Err(ClientError::Refused(error)) if error.is_stale_handle() => {
                match self.refresh(handle, known, &error).await {
                    Ok(fresh) => self.retry_item(handle, *intent, args, known, fresh).await,
                    Err(error) => Err(error),
                }
            }
            outcome => outcome,
        };
        self.or_fallback(handle, outcome)
    }

    /// Sends one item again with the `fresh` description. An item that can wait goes in a batch of
    /// its own, because a single check would be queued for a permit.
    async fn retry_item(
        &self,
        handle: &Handle,
        intent: Intent,
        args: &CheckArgs,
        known: &Description,
        fresh: Arc<Description>,
    ) -> Result<Answer, ClientError> {
        if !args.is_wait_allowed() {
            return Ok(self
                .try_decide(known, &fresh, args, DecisionRequest::Check(intent))
                .await?
                .0);
        }

        let args = &args.clone().with_named_slots(known);
        let mut frame = Vec::new();
        let mut batch = BatchRequest::begin(0, &mut frame);
        BatchItem::Handle { handle, intent, args }.encode(Some(&fresh), &mut batch)?;
        batch.finish();
        let frame = self.exchange(frame, args.deadline, None).await?;
        batch_answers(&frame, &[Some(fresh)])?.pop().ok_or(ClientError::WrongAnswer)?
    }
}

fn batch_answers(
    frame: &[u8],
    known: &[Option<Arc<Description>>],
) -> Result<Vec<Result<Answer, ClientError>>, ClientError> {
    let Response::Batch(batch) = decode_response(frame)? else {
        return Err(ClientError::WrongAnswer);
    };
    if batch.items.len() != known.len() {
        return Err(ClientError::WrongAnswer);
    }
    let items = batch.items.iter().zip(known);
    Ok(items.map(|(item, description)| item_answer(&item, description.as_deref())).collect())
}

fn item_answer(
    item: &Message<'_>,
    description: Option<&Description>,
) -> Result<Answer, ClientError> {
    match Response::decode(item) {
        Ok(Response::Check(answer)) => Ok(Answer::from_wire(&answer, description)),
        Ok(Response::Error(error)) => Err(ClientError::refused(&error)),
        Ok(_) => Err(ClientError::WrongAnswer),
        Err(error) => Err(ClientError::BadAnswer(error)),
    }
}
