//! Operations that change counters without making a decision: set, adjust and report.

use alloc::vec::Vec;

use super::trailers::with_trailers;
use super::{CheckArgs, Client, ClientError, Description, Handle, decode_response};
use crate::header::{Envelope, Flags};
use crate::request::{
    Adjust, AdjustInline, InlineLimit, Reply, Report, Request, RequestId, Set, SetInline,
};
use crate::response::{Response, SetAnswer};

#[derive(Clone, Copy)]
enum Change {
    Set(u64),
    Adjust(i64),
    Report,
}

impl Client {
    /// Sets the used units of the limit at index `limit`, or of every applicable limit if `limit`
    /// is `None`.
    ///
    /// Setting 0 resets the limit, which for a concurrency limit releases all permits. With an
    /// idempotency key `id` from a [`session`](Self::session), the change is applied at most once,
    /// however often it is sent.
    ///
    /// If the handle is stale, the client refreshes it and retries only if `limit` is `None`,
    /// because an index may now refer to a different limit.
    ///
    /// # Errors
    ///
    /// Returns a [`ClientError`] if the call fails. The server refuses with `FORBIDDEN` if the
    /// client lacks the `adjust` capability.
    pub async fn set(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        limit: Option<u16>,
        used: u64,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        self.change(handle, args, limit, Change::Set(used), id).await
    }

    /// Charges `units` after the fact, or refunds them if negative. The magnitude may be up to
    /// 2^53.
    ///
    /// For a refund, also set [`CheckArgs::charged_at`]. `limit`, `id` and stale handles work as in
    /// [`set`](Self::set).
    ///
    /// # Errors
    ///
    /// As for [`set`](Self::set).
    pub async fn adjust(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        limit: Option<u16>,
        units: i64,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        self.change(handle, args, limit, Change::Adjust(units), id).await
    }

    /// Reports a completed request, so that the policy can count it after the fact.
    ///
    /// Pass the check's `args`, plus whatever has become known since: the costs, or the response
    /// status as the value of `status`. `id` and stale handles work as in [`set`](Self::set).
    ///
    /// # Errors
    ///
    /// Returns a [`ClientError`] if the call fails. The server refuses with `FORBIDDEN` if the
    /// client lacks the `check` capability.
    pub async fn report(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        self.change(handle, args, None, Change::Report, id).await
    }

    async fn change(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        limit: Option<u16>,
        change: Change,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        let known = handle.description();
        let outcome = self.try_change(&known, &known, args, limit, change, id).await;
        let Err(ClientError::Refused(error)) = &outcome else { return outcome };
        // After a policy change, the index may refer to a different limit.
        if limit.is_some() || !error.is_stale_handle() {
            return outcome;
        }

        let fresh = self.refresh(handle, &known, error).await?;
        self.try_change(&known, &fresh, args, limit, change, id).await
    }

    async fn try_change(
        &self,
        written_for: &Description,
        description: &Description,
        args: &CheckArgs,
        limit: Option<u16>,
        change: Change,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        let values = args.values_for(written_for, description)?;
        let costs = args.costs_for(description);
        let Description { handle, layout, .. } = *description;
        let reply = Reply::Wanted;
        let values = description.sparse(&values);

        let request = match change {
            Change::Set(used) => {
                Request::Set(Set { handle, layout, used, limit, id, reply, values })
            }
            Change::Adjust(units) => {
                let charged_at = args.charged_at;
                Request::Adjust(Adjust {
                    handle,
                    layout,
                    units,
                    charged_at,
                    limit,
                    id,
                    reply,
                    values,
                })
            }
            Change::Report => {
                let costs = costs[..].into();
                Request::Report(Report { handle, layout, id, reply, costs, values })
            }
        };
        self.call_set(&request, args).await
    }

    /// Sets the used units of an inline limit to the limit's `cost`.
    ///
    /// # Errors
    ///
    /// As for [`set`](Self::set).
    pub async fn set_inline(
        &self,
        limit: InlineLimit<'_>,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        let reply = Reply::Wanted;
        self.call_set(&Request::SetInline(SetInline { id, reply, limit }), &CheckArgs::new()).await
    }

    /// Charges `units` to an inline limit after the fact, or refunds them if negative.
    ///
    /// The limit's `cost` must be 0. See [`CheckArgs::charged_at`] for `charged_at`.
    ///
    /// # Errors
    ///
    /// As for [`set`](Self::set).
    pub async fn adjust_inline(
        &self,
        limit: InlineLimit<'_>,
        units: i64,
        charged_at: Option<u64>,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        let reply = Reply::Wanted;
        let request = Request::AdjustInline(AdjustInline { units, charged_at, id, reply, limit });
        self.call_set(&request, &CheckArgs::new()).await
    }

    async fn call_set(
        &self,
        request: &Request<'_>,
        args: &CheckArgs,
    ) -> Result<SetAnswer, ClientError> {
        let mut frame = Vec::new();
        request.encode(Envelope::UNNUMBERED, &mut frame)?;
        args.hints.set_in(&mut frame);
        if args.only && matches!(request, Request::Adjust(_)) {
            Flags::ONLY.set_in(&mut frame);
        }

        let frame = with_trailers(args.trailers.as_deref(), frame, |frame| {
            self.exchange(frame, None, None)
        })
        .await?;
        match decode_response(&frame)? {
            Response::Set(answer) => Ok(answer),
            _ => Err(ClientError::WrongAnswer),
        }
    }
}
