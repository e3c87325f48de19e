//! The arguments of a check, and how they become the values and costs of a request.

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

/// How the caller has named a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
enum SlotRef {
    Name(Cow<'static, str>),
    Index(usize),
}

/// Units by the name of their meter. If a meter is named twice, the last one counts.
type Amounts = Vec<(Cow<'static, str>, u64)>;

/// Has values that are looked up only if the handle has a slot for them.
#[cfg(feature = "tower")]
pub(super) trait SlotFallback:
    core::fmt::Debug + Send + Sync + core::panic::RefUnwindSafe
{
    fn get(&self, slot: &str) -> Option<&[u8]>;
}

/// The arguments of one check: values, costs, the form of the answer, and options.
#[derive(Clone, Debug, Default)]
pub struct CheckArgs {
    values: Vec<(SlotRef, Vec<u8>)>,
    costs: Amounts,
    /// Costs in the order of the meters. They count only if no cost is named.
    unnamed_costs: Vec<u64>,
    form: Form,
    tied: bool,
    no_forward: bool,
    pub(super) hints: Flags,
    pub(super) id: Option<RequestId>,
    pub(super) deadline: Option<Duration>,
    at_least: Amounts,
    pub(super) lease: Option<Duration>,
    pub(super) charged_at: Option<u64>,
    pub(super) only: bool,
    pub(super) trailers: Option<Arc<Trailers>>,
    /// Whether a value for a slot that the handle does not have is left out, and is no error.
    pub(super) ignores_unknown_slots: bool,
    pub(super) copies: Option<AnswerCopySender>,
    /// Fills the slots that have no value.
    #[cfg(feature = "tower")]
    pub(super) fallback: Option<Arc<dyn SlotFallback>>,
    /// Gets the frame of each answer, for the subject in it.
    #[cfg(feature = "tower")]
    pub(super) last_answer: Option<Arc<std::sync::Mutex<bytes::Bytes>>>,
}

impl CheckArgs {
    /// A check without values, which costs 1 of the first meter and gets a terse answer.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the value of the slot with this name.
    pub fn value(mut self, slot: impl Into<Cow<'static, str>>, value: impl Into<Vec<u8>>) -> Self {
        self.values.push((SlotRef::Name(slot.into()), value.into()));
        self
    }

    /// Sets the value of the slot at this index in the handle's description.
    pub fn value_at(mut self, slot: usize, value: impl Into<Vec<u8>>) -> Self {
        self.values.push((SlotRef::Index(slot), value.into()));
        self
    }

    /// Sets the cost of the meter with this name, at most 2^53. Once a check has any cost, a meter
    /// without one costs 0, except that `requests` costs 1.
    ///
    /// A meter that the handle does not have is ignored. So you can send its cost before a limit
    /// counts it.
    pub fn cost(mut self, meter: impl Into<Cow<'static, str>>, units: u64) -> Self {
        self.costs.push((meter.into(), units));
        self
    }

    /// Sets the form of the answer.
    pub fn form(mut self, form: Form) -> Self {
        self.form = form;
        self
    }

    old_names!(CheckArgs);

    /// Ties a permit to the connection: the server gives it back when the connection closes. That
    /// also happens if the connection is lost and the client connects again.
    pub fn tied(mut self) -> Self {
        self.tied = true;
        self
    }

    /// Does not let the server forward the check: a cluster node that is not the leader answers
    /// NOT_LEADER.
    pub fn no_forward(mut self) -> Self {
        self.no_forward = true;
        self
    }

    /// Says that the caller can wait. A bucket with `delay` may then allow a check that it would
    /// deny, and the caller must wait for [`Answer::delay`](super::Answer::delay) before it starts
    /// the request. Reservations are never delayed.
    pub fn can_wait(mut self) -> Self {
        self.hints = Flags::CAN_WAIT;
        self
    }

    /// Sets a request id from [`Client::session`](super::Client::session). The check is charged
    /// once, however often it is sent. If a permit arrives after the caller has given up, the
    /// client does not release it, because another try gets the same permit. A cluster never
    /// answers such a check from memory.
    pub fn once(mut self, id: RequestId) -> Self {
        self.id = Some(id);
        self
    }

    /// Sets a deadline for this check. The server gets it too, and does not decide later than that.
    /// If the cluster's log is late, a node gives a [local answer](super::Answer::is_local) in
    /// time.
    pub fn deadline(mut self, after: Duration) -> Self {
        self.deadline = Some(after);
        self
    }

    /// For `reserve`: accepts less than the cost of this meter, down to `units`. A meter
    /// without a minimum needs its whole cost. A meter that the handle does not have is ignored.
    pub fn at_least(mut self, meter: impl Into<Cow<'static, str>>, units: u64) -> Self {
        self.at_least.push((meter.into(), units));
        self
    }

    /// For `reserve`: sets the lease, from 1 ms to 12 hours. The default is 10 minutes.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.lease = Some(lease);
        self
    }

    /// For `adjust`: says when the units were charged, so that the server refunds only those that
    /// still count. Take `cluster_nanos` from the `provenance` of the answer that charged them.
    /// Without it, units that have already refilled are refunded a second time.
    pub fn charged_at(mut self, cluster_nanos: u64) -> Self {
        self.charged_at = Some(cluster_nanos);
        self
    }

    /// For `adjust` with a limit: changes that link alone, and not its split chain from there on.
    /// To refund one call, adjust each link by what it has paid. Without a limit, the server
    /// answers `BAD_LIMIT`.
    pub fn only(mut self) -> Self {
        self.only = true;
        self
    }

    /// Gives a check, a reservation, a report or an adjustment a trailer. A batch sends none.
    #[must_use]
    pub fn trailers(mut self, trailers: &Arc<Trailers>) -> Self {
        self.trailers = Some(Arc::clone(trailers));
        self
    }

    /// The arguments of a last try, which has this id.
    pub(super) fn for_last_attempt(self, id: Option<RequestId>) -> Self {
        Self { hints: self.hints.union(Flags::LAST_TRY), id, ..self }
    }

    /// The hints on a connection whose HELLO had these flags. If neither the client nor the caller
    /// can send a check again, its only try is its last.
    pub(super) fn hints_for(&self, hello: Flags) -> Flags {
        let is_only = !hello.contains(Flags::RETRIES) && self.id.is_none();
        self.hints.union(Flags::LAST_TRY.only_if(is_only && self.deadline.is_some()))
    }

    /// The values in the order of the slots of `description`. Slot indexes in the arguments refer
    /// to `written_for`, the description that the caller knew. Values for slots that no longer
    /// exist are left out.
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

    /// The name of a slot in the description that the caller knew.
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

    /// The meters that have a cost or a minimum.
    pub(super) fn meters(&self) -> impl Iterator<Item = &str> {
        self.costs.iter().chain(&self.at_least).map(|(meter, _)| meter.as_ref())
    }

    /// The costs in the order of the meters of `description`.
    pub(super) fn costs_for(&self, description: &Description) -> Vec<u64> {
        if self.costs.is_empty() {
            return self.unnamed_costs.clone();
        }
        order_by_meter(&self.costs, description, |meter| u64::from(meter == "requests"))
    }

    /// The minimums in the order of the meters of `description`.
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

/// One number for each meter of `description`, or none if there are no amounts. `unnamed` gives the
/// number of a meter without an amount.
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
