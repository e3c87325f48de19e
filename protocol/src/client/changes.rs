//! Changes counters without a decision: SET, ADJUST and REPORT.

use alloc::vec::Vec;

use super::trailers::with_trailers;
use super::{CheckArgs, Client, ClientError, Description, Handle, decode_response};
use crate::header::{Envelope, Flags};
use crate::request::{
    Adjust, AdjustInline, InlineLimit, Reply, Report, Request, RequestId, Set, SetInline,
};
use crate::response::{Response, SetAnswer};

/// How a request changes the used units.
#[derive(Clone, Copy)]
enum Change {
    Set(u64),
    Adjust(i64),
    Report,
}

impl Client {
    /// Sets how many units are used: of the limit at index `limit`, or of all limits that apply. 0
    /// resets them; for concurrency limits this gives back all permits. With an `id` from
    /// [`session`](Self::session) the request is performed once, however often it is sent. If the
    /// handle is stale, the client prepares it again and repeats the request, but only if `limit`
    /// is `None`, since the index may have changed.
    ///
    /// # Errors
    /// [`ClientError`]; `FORBIDDEN` without the capability adjust.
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

    /// Charges more units, or gives some back if `units` is negative: of the limit at index
    /// `limit`, or of all limits that apply. `units` is at most 2^53 in both directions. Otherwise
    /// this is like [`set`](Self::set). When you give units back, set [`CheckArgs::charged_at`]
    /// too.
    ///
    /// # Errors
    /// Those of [`set`](Self::set).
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

    /// Reports a request that was answered, so that the policy can count it now. `args` are those
    /// of the check, plus what you have learned since: the costs, or the status as the value of
    /// `status`. Otherwise this is like [`set`](Self::set).
    ///
    /// # Errors
    /// [`ClientError`]; `FORBIDDEN` without the capability check.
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

    /// Sets how many units of an inline limit are used, to the limit's `cost`.
    ///
    /// # Errors
    /// Those of [`set`](Self::set).
    pub async fn set_inline(
        &self,
        limit: InlineLimit<'_>,
        id: Option<RequestId>,
    ) -> Result<SetAnswer, ClientError> {
        let reply = Reply::Wanted;
        self.call_set(&Request::SetInline(SetInline { id, reply, limit }), &CheckArgs::new()).await
    }

    /// Charges more units to an inline limit, or gives some back. The limit's `cost` must be 0.
    /// [`CheckArgs::charged_at`] says what `charged_at` is for.
    ///
    /// # Errors
    /// Those of [`set`](Self::set).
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
