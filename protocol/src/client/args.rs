//! The arguments of a check, and their conversion to a handle's layout.
//!
//! Slots and meters are matched by name when a request is encoded, so arguments stay valid when a
//! policy change reorders them.

use alloc::borrow::Cow;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::connection::AnswerCopySender;
use super::error::ClientError;
use super::handle::Description;
use super::trailers::Trailers;
use crate::codec::List;
use crate::header::Flags;
use crate::limits::COST_MAX;
use crate::request::{Check, Form, Intent, RequestId};
use crate::wait::Ticket;

#[derive(Clone, Debug, PartialEq, Eq)]
enum SlotRef {
    Name(Cow<'static, str>),
    Index(usize),
}

/// Units by meter name. If a meter occurs twice, the last entry wins.
type Amounts = Vec<(Cow<'static, str>, u64)>;

/// A source of values for slots that the caller has not set. Only slots that the handle has are
/// looked up.
#[cfg(feature = "tower")]
pub(super) trait SlotFallback:
    core::fmt::Debug + Send + Sync + core::panic::RefUnwindSafe
{
    fn get(&self, slot: &str) -> Option<&[u8]>;
}

/// The attribute values, costs and options of one request.
#[derive(Clone, Debug, Default)]
pub struct CheckArgs {
    values: Vec<(SlotRef, Vec<u8>)>,
    costs: Amounts,
    form: Form,
    tied: bool,
    no_forward: bool,
    pub(super) hints: Flags,
    pub(super) id: Option<RequestId>,
    /// `Some` once the check is waiting for a permit.
    pub(super) ticket: Option<Ticket>,
    /// The id of an earlier attempt of this waiting check, whose outcome is unknown.
    pub(super) kept_id: Option<RequestId>,
    pub(super) deadline: Option<Duration>,
    at_least: Amounts,
    pub(super) lease: Option<Duration>,
    pub(super) charged_at: Option<u64>,
    pub(super) only: bool,
    pub(super) trailers: Option<Arc<Trailers>>,
    /// Whether a value for an unknown slot is dropped instead of causing an error.
    pub(super) ignores_unknown_slots: bool,
    /// Receives a copy of each response that carries a permit or a reservation.
    pub(super) copies: Option<AnswerCopySender>,
    #[cfg(feature = "tower")]
    pub(super) fallback: Option<Arc<dyn SlotFallback>>,
    /// Receives the frame of each response, from which the middleware reads the account and tier.
    #[cfg(feature = "tower")]
    pub(super) last_answer: Option<Arc<std::sync::Mutex<bytes::Bytes>>>,
}

impl CheckArgs {
    /// Creates arguments for a check that has no values, costs 1 on the first meter, and gets only
    /// a decision summary.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the value of the slot with this name.
    pub fn value(mut self, slot: impl Into<Cow<'static, str>>, value: impl Into<Vec<u8>>) -> Self {
        self.values.push((SlotRef::Name(slot.into()), value.into()));
        self
    }

    /// Sets the value of the slot at this index in [`Description::slots`].
    pub fn value_at(mut self, slot: usize, value: impl Into<Vec<u8>>) -> Self {
        self.values.push((SlotRef::Index(slot), value.into()));
        self
    }

    /// Sets the cost on `meter`, up to 2^53.
    ///
    /// Once any cost is set, the other meters cost 0, except for `requests`, which costs 1. A meter
    /// that the handle does not have is ignored, so you can start sending a cost before any limit
    /// counts it.
    pub fn cost(mut self, meter: impl Into<Cow<'static, str>>, units: u64) -> Self {
        self.costs.push((meter.into(), units));
        self
    }

    /// Selects which details the answer includes.
    pub fn form(mut self, form: Form) -> Self {
        self.form = form;
        self
    }

    /// Ties the permit to the connection, so that the server releases the permit when the
    /// connection closes. This also happens if the connection is lost and the client reconnects.
    pub fn tied(mut self) -> Self {
        self.tied = true;
        self
    }

    /// Makes a follower refuse the check with `NOT_LEADER`, instead of forwarding it to the leader.
    pub fn no_forward(mut self) -> Self {
        self.no_forward = true;
        self
    }

    /// Lets a limit with `delay` delay the request instead of denying it.
    ///
    /// For a bucket, the caller must then wait for [`Answer::delay`](crate::client::Answer::delay)
    /// before starting the request. Reservations are never delayed.
    ///
    /// For a concurrency limit, `check` itself waits until a permit is free or the `delay` has
    /// passed, and the deadline applies to each attempt. A check that is waiting never fails open:
    /// without a decision, it is denied, or gets the error with
    /// [`OnUnavailable::Report`](crate::client::OnUnavailable::Report). Drop the future to leave
    /// the queue. Peeks, reservations and items of a batch never wait for a permit.
    pub fn can_wait(mut self) -> Self {
        self.hints = Flags::CAN_WAIT;
        self
    }

    /// Sets an idempotency key from [`Client::session`](crate::client::Client::session), so that
    /// the check is charged at most once, however often it is sent.
    ///
    /// If a permit arrives after the caller has given up, the client does not release it, because a
    /// retry gets the same permit. A cluster never decides such a check from a quota share.
    pub fn once(mut self, id: RequestId) -> Self {
        self.id = Some(id);
        self
    }

    /// Overrides the client's timeout for this check.
    ///
    /// The deadline is also sent to the server, which does not decide the check any later. If
    /// replication is too slow, a node responds in time by [local
    /// fallback](crate::client::Answer::is_local).
    pub fn deadline(mut self, after: Duration) -> Self {
        self.deadline = Some(after);
        self
    }

    /// Lets `reserve` accept less than the full cost on `meter`, down to `units`.
    ///
    /// A meter without a minimum needs its full cost. A meter that the handle does not have is
    /// ignored.
    pub fn at_least(mut self, meter: impl Into<Cow<'static, str>>, units: u64) -> Self {
        self.at_least.push((meter.into(), units));
        self
    }

    /// Sets the lease for `reserve`, from 1 ms to 12 hours. Defaults to 10 minutes.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = Some(lease);
        self
    }

    /// Tells `adjust` when the units were charged, so that the server refunds only units that still
    /// count against the limit.
    ///
    /// Take `cluster_nanos` from the `provenance` of the answer that charged the units. Without
    /// this time, units that have already refilled are returned a second time.
    pub fn charged_at(mut self, cluster_nanos: u64) -> Self {
        self.charged_at = Some(cluster_nanos);
        self
    }

    /// Makes `adjust` change only the given limit, and not the limits that follow it in its split
    /// chain.
    ///
    /// To refund one call, adjust each limit in the chain by the amount that it paid. The server
    /// refuses with `BAD_LIMIT` if no limit is given.
    pub fn only(mut self) -> Self {
        self.only = true;
        self
    }

    /// Attaches a trailer to a check, peek, reservation, report or adjustment. Batches do not send
    /// trailers.
    #[must_use]
    pub fn trailers(mut self, trailers: &Arc<Trailers>) -> Self {
        self.trailers = Some(Arc::clone(trailers));
        self
    }

    pub(super) fn is_wait_allowed(&self) -> bool {
        self.hints.contains(Flags::CAN_WAIT)
    }

    /// Returns whether the caller has set an idempotency key, which every attempt then carries.
    pub(super) fn has_caller_key(&self) -> bool {
        self.id.is_some() || self.trailers.as_deref().is_some_and(Trailers::has_request_id)
    }

    /// Replaces the slot indexes of `written_for` with names, so that the arguments stay valid
    /// however often the handle is refreshed.
    pub(super) fn with_named_slots(mut self, written_for: &Description) -> Self {
        for (at, _) in &mut self.values {
            if let SlotRef::Index(index) = at
                && let Some(slot) = written_for.slots.get(*index)
            {
                *at = SlotRef::Name(slot.name.clone().into());
            }
        }
        Self { ignores_unknown_slots: true, ..self }
    }

    pub(super) fn for_last_attempt(self, id: Option<RequestId>) -> Self {
        Self { hints: self.hints.union(Flags::LAST_TRY), id, ..self }
    }

    /// Returns the hint flags for a connection whose `HELLO` had the flags `hello`.
    ///
    /// If a check has a deadline and neither the client nor the caller can retry it, its only
    /// attempt is marked as the last. A waiting check has no last attempt.
    pub(super) fn hints_for(&self, hello: Flags) -> Flags {
        let is_only_attempt =
            !hello.contains(Flags::RETRIES) && self.id.is_none() && self.ticket.is_none();
        self.hints.union(Flags::LAST_TRY.only_if(is_only_attempt && self.deadline.is_some()))
    }

    /// Returns the values in the slot order of `description`.
    ///
    /// The caller's slot names and indexes refer to `written_for`, which may be older. Values for
    /// slots that no longer exist are dropped.
    pub(super) fn values_for(
        &self,
        written_for: &Description,
        description: &Description,
    ) -> Result<Vec<Option<&[u8]>>, ClientError> {
        let mut values = alloc::vec![None; description.slots.len()];
        #[cfg(feature = "tower")]
        if let Some(fallback) = &self.fallback {
            for (value, slot) in values.iter_mut().zip(&description.slots) {
                *value = fallback.get(&slot.name);
            }
        }

        for (at, value) in &self.values {
            let name = self.slot_name(at, written_for)?;

            if let Some(place) = description.slot(name).and_then(|index| values.get_mut(index)) {
                *place = Some(value.as_slice());
            }
        }
        Ok(values)
    }

    fn slot_name<'a>(
        &self,
        at: &'a SlotRef,
        written_for: &'a Description,
    ) -> Result<&'a str, ClientError> {
        let name = match at {
            SlotRef::Name(name) => Some(&**name),
            SlotRef::Index(index) => written_for.slots.get(*index).map(|slot| slot.name.as_str()),
        };
        if let Some(name) = name
            && (self.ignores_unknown_slots || written_for.slot(name).is_some())
        {
            return Ok(name);
        }

        let slot = match at {
            SlotRef::Name(name) => name.to_string(),
            SlotRef::Index(index) => index.to_string(),
        };
        let slots = written_for.slots.iter().map(|slot| slot.name.clone()).collect();
        Err(ClientError::UnknownSlot { slot, slots })
    }

    /// Returns the meters that the caller has named.
    pub(super) fn meters(&self) -> impl Iterator<Item = &str> {
        self.costs.iter().chain(&self.at_least).map(|(meter, _)| meter.as_ref())
    }

    pub(super) fn costs_for(&self, description: &Description) -> Vec<u64> {
        if self.costs.is_empty() {
            return Vec::new();
        }
        order_by_meter(&self.costs, description, |meter| u64::from(meter == "requests"))
    }

    pub(super) fn minimums_for(&self, description: &Description) -> Vec<u64> {
        order_by_meter(&self.at_least, description, |_| COST_MAX)
    }

    pub(super) fn request<'a>(
        &'a self,
        description: &Description,
        intent: Intent,
        costs: &'a [u64],
        values: &'a [Option<&'a [u8]>],
    ) -> Check<'a> {
        Check {
            intent,
            form: self.form,
            tied: self.tied,
            no_forward: self.no_forward,
            handle: description.handle,
            layout: description.layout,
            id: self.id,
            deadline_nanos: self
                .deadline
                .map(|after| u64::try_from(after.as_nanos()).unwrap_or(u64::MAX)),
            costs: List::from(costs),
            values: description.sparse(values),
        }
    }
}

/// Returns `amounts` in the handle's meter order, with `unnamed` supplying the missing ones. Empty
/// input gives empty output.
fn order_by_meter(
    amounts: &Amounts,
    description: &Description,
    unnamed: fn(&str) -> u64,
) -> Vec<u64> {
    if amounts.is_empty() {
        return Vec::new();
    }
    let units_of = |meter: &String| {
        let named = amounts.iter().rfind(|(name, _)| name == meter);
        named.map_or_else(|| unnamed(meter), |(_, units)| *units)
    };
    description.meters.iter().map(units_of).collect()
}
