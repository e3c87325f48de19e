//! The protocol-independent form of requests and their outcomes.
//!
//! A frontend adds each request of a socket read to [`Requests`] as an [`Item`], in order of arrival.
//! The item is resolved into charges, decided, and counted in the metrics. The frontend then reads
//! the outcome through an [`ItemView`].
//!
//! An item keeps a copy of its inputs, so that it can be resolved again without parsing if the
//! policy changes while it waits for the log.
//!
//! A new [reservation](tollkeeper_engine::reservation) is a check with a [`Step`] attached, and is
//! resolved, counted and responded to like any other check.

mod item;

mod inputs;

mod view;

mod resolve;

mod outcome;

mod no_capacity;

mod change;

mod fingerprint;

mod api_restrictions;

use core::ops::{Deref, Range};
use std::sync::Arc;

use tollkeeper_engine::batch::{self, Command, CommandBatch, Operands, Outcomes};
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::reservation::{METERS_MAX, Step};
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::{DecisionClock, Pinned};
use tollkeeper_engine::time::{Nanos, Now, Timestamp};
use tollkeeper_policy::{Handle, Request, RequestPart};

use crate::operator::change_queue::PendingSave;
use crate::{Author, CheckError};

use api_restrictions::{ApiRestrictions, RestrictedItem};
use inputs::{Inputs, StoredPart};
use no_capacity::FallbackCharges;

pub(super) use api_restrictions::Owner;
pub(super) use change::describe_change;
pub(super) use fingerprint::fingerprint;
pub use inputs::PackedValues;
pub use item::{Attempt, Intent, Item, Ticket};
pub(super) use item::{DeadlineClock, ItemStage, NextAttempt, Operation, WaitStage};
pub(super) use no_capacity::RefusedItem;
pub use outcome::{ItemOutcome, LogPosition, PartOutcome};
pub use resolve::ServiceView;
pub use tollkeeper_policy::RequestRate;
pub(super) use tollkeeper_policy::WithRequest;

/// Buffers that have grown beyond this size are not reused.
const REUSED_BYTES_MAX: usize = 256 * 1024;

/// The requests of one socket read, in order, with their inputs, charges and outcomes.
///
/// Items refer to ranges of a few shared buffers. The buffers are reused for the next read, so
/// adding an item does not allocate once they have grown. Each method that adds an item returns its
/// index, for use with [`Self::item`] and [`Self::item_mut`].
#[derive(Default)]
pub struct Requests {
    items: Vec<Item>,
    inputs: Inputs,
    charges: Vec<Charge>,
    /// For each resolved charge, the index of its limit in the handle.
    limits: Vec<u16>,
    /// The steps of reservation items.
    steps: Vec<Step>,
    /// The engine's outcomes, in the order in which the items were applied.
    outcomes: Outcomes,
    /// Which outcomes came from the log.
    applied: Vec<AppliedBatchRange>,
    has_share_decisions: bool,
    /// The earliest timeout among the callers that want a response in time, even without the log.
    caller_deadline: Option<Timestamp>,
    /// How long that caller could wait for the log when the items were submitted.
    log_wait_max: Option<Nanos>,
    changes: CounterChanges,
    /// The time that calendar windows and overrides are resolved at, read on first use.
    calendar_time: Option<Now>,
    /// Charges that went to local fallback counters because the table was full.
    fallback_charges: Vec<FallbackCharges>,
    api_restrictions: ApiRestrictions,
    /// The index and the ticket of each check that may wait for a permit, in ascending order.
    tickets: Vec<(usize, Ticket)>,
    /// The items before this index were finished by an earlier attempt.
    restarted_from: usize,
    /// The items before this index are resolved.
    resolved_len: usize,
}

/// The state needed to audit and persist operators' changes to counters.
#[derive(Default)]
struct CounterChanges {
    /// Completes when the counters that items have set are on disk. No response may be sent
    /// earlier.
    pending_save: Option<PendingSave>,
    author: Option<Author>,
    /// Pairs of an item's index and the index of an outcome with its readings before the change.
    before: Vec<(usize, usize)>,
}

/// The outcomes of one applied command batch, and the log position of its first command.
struct AppliedBatchRange {
    outcomes: Range<usize>,
    start: LogPosition,
}

/// A read-only view of one item of [`Requests`].
#[derive(Clone, Copy)]
pub struct ItemView<'a> {
    requests: &'a Requests,
    item: &'a Item,
    index: usize,
}

impl Deref for ItemView<'_> {
    type Target = Item;

    #[inline]
    fn deref(&self) -> &Item {
        self.item
    }
}

impl Requests {
    /// Removes all items, and keeps the buffers.
    #[inline(always)]
    pub(super) fn clear(&mut self) {
        self.items.clear();
        self.inputs.clear();
        self.charges.clear();
        self.limits.clear();
        self.outcomes.clear();
        self.applied.clear();
        self.has_share_decisions = false;
        self.steps.clear();
        self.changes.before.clear();
        self.fallback_charges.clear();
        self.api_restrictions.clear();
        self.tickets.clear();
        (self.restarted_from, self.resolved_len) = (0, 0);
        self.caller_deadline = None;
        self.calendar_time = None;
        self.changes.pending_save = None;
        self.changes.author = None;
    }

    /// Returns whether the buffers are small enough to keep.
    pub fn is_reusable(&self) -> bool {
        let bytes = self.inputs.text.capacity()
            + self.inputs.decoded.capacity()
            + self.items.capacity() * size_of::<Item>()
            + self.inputs.parts.capacity() * size_of::<StoredPart>()
            + self.charges.capacity() * size_of::<Charge>();
        bytes <= REUSED_BYTES_MAX
    }

    /// Returns whether the log or a quota share may already have charged an item.
    pub(super) fn may_have_charged(&self) -> bool {
        !self.applied.is_empty() || self.has_share_decisions
    }

    /// Returns whether any item was decided from a quota share.
    #[inline]
    pub(super) fn has_share_decisions(&self) -> bool {
        self.has_share_decisions
    }

    /// Returns the index of the first item of the current attempt.
    pub(super) fn restarted_from(&self) -> usize {
        self.restarted_from
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.items.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns an item by the index that it got when it was added.
    #[inline]
    pub fn item(&self, index: usize) -> ItemView<'_> {
        ItemView { requests: self, item: &self.items[index], index }
    }

    #[inline]
    pub fn item_mut(&mut self, index: usize) -> &mut Item {
        &mut self.items[index]
    }

    #[inline]
    pub fn items(&self) -> impl Iterator<Item = ItemView<'_>> {
        self.items.iter().enumerate().map(|(index, item)| ItemView { requests: self, item, index })
    }

    /// Returns the charges of all items.
    #[inline]
    pub(super) fn charges(&self) -> &[Charge] {
        &self.charges
    }

    /// Sets the rate of one part of a check or amendment, before the item is resolved. An amendment
    /// has only part 0.
    pub fn set_rate(&mut self, index: usize, part: usize, rate: RequestRate) {
        if let Some(part) = self.inputs.parts[self.items[index].parts()].get_mut(part) {
            part.rate = Some(rate);
        }
    }

    /// Requests that all items get a response well before `deadline`, by fallback if the log is
    /// late.
    #[inline]
    pub fn respond_before(&mut self, deadline: Timestamp) {
        self.caller_deadline =
            Some(self.caller_deadline.map_or(deadline, |known| known.min(deadline)));
    }

    pub(super) fn caller_deadline(&self) -> Option<Timestamp> {
        self.caller_deadline
    }

    /// Replaces the deadline of [`Self::respond_before`], for another attempt.
    pub(super) fn set_caller_deadline(&mut self, deadline: Option<Timestamp>) {
        self.caller_deadline = deadline;
    }

    /// Returns how long the items can wait for the log from `now`, if a caller has a deadline.
    pub(super) fn begin_log_wait(&mut self, now: Timestamp) -> Option<Nanos> {
        // Reserve a quarter of the caller's time for timer delay and for sending the response.
        self.log_wait_max = self.caller_deadline.map(|at| Nanos::new(at.since(now).get() / 4 * 3));
        self.log_wait_max
    }

    /// Returns the last result of [`Self::begin_log_wait`].
    pub(super) fn log_wait_max(&self) -> Option<Nanos> {
        self.log_wait_max
    }

    /// Returns whether the items may be reordered with the connection's earlier and later items.
    ///
    /// This holds for checks that may be decided from quota shares, or that charge no counter.
    pub(super) fn may_reorder(&self, state: &State) -> bool {
        state.has_outstanding_shares()
            && !self.is_empty()
            && self.items().all(|item| is_order_independent(item, state))
    }

    /// Returns whether a report, adjustment or set may have to wait for share holders to flush. It is
    /// then submitted again, so later requests must not be in the log yet.
    #[inline]
    pub(super) fn may_wait_for_shares(&self, state: &State) -> bool {
        state.has_outstanding_shares()
            && self.items.iter().any(|item| {
                matches!(item.operation, Operation::Amend { .. } | Operation::AmendInline(..))
                    && state.has_outstanding_shares_for(&self.charges[item.charges.clone()])
            })
    }

    /// Returns whether any item is a peek, which reads the table when its response is written.
    pub(super) fn has_peeks(&self) -> bool {
        self.items.iter().any(|item| {
            matches!(
                item.operation,
                Operation::Check { intent: Intent::Peek, .. }
                    | Operation::CheckInline(Intent::Peek)
            )
        })
    }

    /// Makes the check at `index` an attempt of the check with `ticket`. Call this before the check is
    /// resolved.
    pub(super) fn set_wait_stage(&mut self, index: usize, stage: WaitStage, ticket: Ticket) {
        self.items[index].set_wait_stage(stage);
        self.tickets.retain(|(other, _)| *other < index);
        self.tickets.push((index, ticket));
    }

    /// Returns whether any item is an attempt of a check that may wait.
    #[inline]
    pub fn has_attempts(&self) -> bool {
        !self.tickets.is_empty()
    }

    /// Prepares the items from `first` on for another attempt. The earlier items stay finished.
    pub(super) fn restart(&mut self, first: usize) {
        if let [item] = &self.items[first..]
            && let Some(resolved) = item.resolved()
        {
            self.charges.truncate(item.charges.start);
            self.limits.truncate(resolved.limits().start);
        }
        // Other items came with their charges, or have none.
        self.items[first..]
            .iter_mut()
            .filter(|item| !item.parts().is_empty())
            .for_each(Item::restart);
        (self.restarted_from, self.resolved_len) = (first, first);
        self.calendar_time = None;
        self.fallback_charges.clear();
        if first == 0 {
            self.outcomes.clear();
            self.applied.clear();
        }
    }

    /// Returns the charges of the item at `index`.
    pub(super) fn charges_mut(&mut self, index: usize) -> &mut [Charge] {
        &mut self.charges[self.items[index].charges.clone()]
    }

    /// Removes the item at `index`, which must be the last one.
    pub fn remove_last(&mut self, index: usize) {
        self.items.truncate(index);
        self.resolved_len = self.resolved_len.min(index);
        self.tickets.retain(|(other, _)| *other < index);
    }

    pub(super) fn set_pending_save(&mut self, save: PendingSave) {
        self.changes.pending_save = Some(save);
    }

    /// Takes the future that must complete before responses are sent, if items have set counters.
    #[inline]
    pub fn take_pending_save(&mut self) -> Option<PendingSave> {
        self.changes.pending_save.take()
    }

    #[inline]
    pub fn check(&mut self, handle: &Handle, request: &Request<'_>, intent: Intent) -> usize {
        let part = self.inputs.store(handle, request, None);
        self.push(
            Operation::Check { parts: part..part + 1, resolved: None, intent },
            handle.number(),
        )
    }

    /// Like [`Self::check`], for values that are already packed.
    #[inline(always)]
    pub fn check_packed(
        &mut self,
        handle: &Handle,
        values: PackedValues<'_>,
        costs: &[u64],
        intent: Intent,
    ) -> usize {
        let part = self.inputs.store_packed(handle, values, costs);
        self.push(
            Operation::Check { parts: part..part + 1, resolved: None, intent },
            handle.number(),
        )
    }

    /// Adds one check that charges all of `parts` or none.
    pub fn check_together(
        &mut self,
        handle: &Handle,
        parts: &[RequestPart<'_>],
        intent: Intent,
    ) -> usize {
        let from = self.inputs.parts.len();
        for part in parts {
            self.inputs.store(handle, &part.request, part.limits);
        }
        let parts = from..self.inputs.parts.len();
        self.push(Operation::Check { parts, resolved: None, intent }, handle.number())
    }

    /// Adds a check of limits that the client supplies.
    pub fn inline(&mut self, charges: &[Charge], intent: Intent) -> usize {
        self.push_charges(Operation::CheckInline(intent), charges)
    }

    /// Adds a change to the counters that `part` resolves to, or only to that of the limit at index
    /// `limit` in the handle.
    ///
    /// With [`Amend::AddCost`] the item is a report, and applies to the limits that count reports.
    pub fn amend(
        &mut self,
        handle: &Handle,
        part: &RequestPart<'_>,
        limit: Option<u16>,
        amend: Amend,
        id: Option<RequestId>,
    ) -> usize {
        let part = self.inputs.store(handle, &part.request, part.limits);
        let operation =
            Operation::Amend { part, limit, windows: 1, is_single_limit: false, amend, id };
        self.push(operation, handle.number())
    }

    /// Adds a report, which charges a cost after the fact.
    pub fn report(
        &mut self,
        handle: &Handle,
        request: Request<'_>,
        id: Option<RequestId>,
    ) -> usize {
        self.amend(handle, &RequestPart { request, limits: None }, None, Amend::AddCost, id)
    }

    pub fn amend_inline(&mut self, charge: Charge, amend: Amend, id: Option<RequestId>) -> usize {
        self.push_charges(Operation::AmendInline(amend, id), &[charge])
    }

    pub fn release(&mut self, permit: PermitId) -> usize {
        self.push_charges(Operation::Release(permit), &[])
    }

    /// Adds a renewal of `permit` for `lease` from now, or else for its original lease.
    pub fn renew(&mut self, permit: PermitId, lease: Option<Nanos>) -> usize {
        self.push_charges(Operation::Renew(permit, lease), &[])
    }

    /// Adds a request to open a session of idempotency keys.
    ///
    /// `owner` identifies the client. If there are too many sessions, the client with the most
    /// loses some.
    pub fn open_session(&mut self, owner: u64) -> usize {
        self.push_charges(Operation::OpenSession { owner }, &[])
    }

    /// Adds an item that the handle with the number `handle` resolves.
    #[inline]
    fn push(&mut self, operation: Operation, handle: u32) -> usize {
        let index = self.items.len();
        self.items.push(Item::new(operation, handle, 0..0));
        index
    }

    /// Adds an item that needs no handle.
    fn push_charges(&mut self, operation: Operation, charges: &[Charge]) -> usize {
        let from = self.charges.len();
        self.charges.extend_from_slice(charges);
        self.items.push(Item::new(operation, 0, from..self.charges.len()));
        self.items.len() - 1
    }

    /// Adds a reservation, which is a check whose costs are estimates.
    ///
    /// `at_least` has the minimum that the client accepts for each meter. A meter without an entry
    /// is reserved in full or not at all.
    pub fn reserve(
        &mut self,
        handle: &Handle,
        request: &Request<'_>,
        at_least: &[u64],
        lease: Option<Nanos>,
        id: Option<RequestId>,
    ) -> usize {
        let (step, costs) = handle.meters().begin_reservation(request.costs, at_least, lease);
        let intent = id.map_or(Intent::Charge, Intent::ChargeOnce);
        let index = self.check(handle, &Request { costs: &costs, ..*request }, intent);
        self.with_step(index, step)
    }

    /// Adds an extension, settlement or cancellation of a reservation.
    pub fn update_reservation(&mut self, step: Step) -> usize {
        let index = self.push_charges(Operation::UpdateReservation, &[]);
        if let Step::Prolong { totals: amounts, .. } | Step::Settle { amounts, .. } = &step
            && amounts.len() > METERS_MAX
        {
            // No reservation has this many meters, and no node could decode the step from the log.
            let error = CheckError::Refused(Refusal::UnknownMeter);
            self.items[index].reject(error);
        }
        self.with_step(index, step)
    }

    fn with_step(&mut self, index: usize, step: Step) -> usize {
        self.items[index].step = Some(self.steps.len() as u32);
        self.steps.push(step);
        index
    }

    /// Restricts the last item to permits and reservations that belong to `apis`.
    pub fn restrict_last(&mut self, apis: &Arc<[Box<str>]>) {
        if let Some(index) = self.items.len().checked_sub(1) {
            self.api_restrictions.items.push(RestrictedItem { index, apis: Arc::clone(apis) });
        }
    }

    /// Ends `batch` with a no-op command in place of the item at `index`, whose owner is unknown.
    ///
    /// Once the no-op is applied, this node has applied every earlier entry and can look the owner
    /// up again. If the no-op fails, so does the item.
    pub(crate) fn push_probe(&mut self, index: usize, batch: &mut CommandBatch) {
        self.items[index].submit(batch.commands.len(), false);
        // The all-zero permit id belongs to no limit, so releasing it changes nothing.
        batch.push(Command::Release(PermitId([0; 16])), Operands::default());
        self.api_restrictions.probing = Some(index);
    }

    /// Returns the probing item to `New` if its no-op was applied.
    #[inline]
    fn end_probe(&mut self) {
        if let Some(index) = self.api_restrictions.probing.take()
            && let ItemStage::Applied(_) = self.items[index].stage()
        {
            self.items[index].requeue();
            self.api_restrictions.has_probed = true;
        }
    }

    /// Forgets a probe whose command batch was stale.
    fn cancel_probe(&mut self) {
        self.api_restrictions.probing = None;
    }

    /// Sets who sent the requests. Without an author, their changes are not in the audit log.
    pub fn set_author(&mut self, author: Author) {
        self.changes.author = Some(author);
    }

    /// Reads the counters that an audited item is about to change. In a cluster the readings come
    /// from this node's table, which may lag.
    #[inline]
    pub(crate) fn record_before_state<F: FnMut() -> Now>(
        &mut self,
        index: usize,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
    ) {
        if self.changes.author.is_some() && self.item(index).author().is_some() {
            self.push_before_state(index, pinned, clock);
        }
    }

    #[cold]
    fn push_before_state<F: FnMut() -> Now>(
        &mut self,
        index: usize,
        pinned: &Pinned<'_>,
        clock: &mut DecisionClock<F>,
    ) {
        let mut readings = Vec::new();
        let charges = self.items[index].charges.clone();
        if let Ok(decision) = pinned.peek(&self.charges[charges], clock, &mut readings) {
            self.changes.before.push((index, self.outcomes.list.len()));
            self.outcomes.push(batch::Outcome::Decided(decision), &readings);
        }
    }
}

/// Returns whether `item` is a charging check whose counters all have quota shares.
#[inline]
fn is_order_independent(item: ItemView<'_>, state: &State) -> bool {
    let can_use_share = |charge: &Charge| {
        charge.quota.storage() == CounterStorage::None
            || state.has_outstanding_shares_for(core::slice::from_ref(charge))
    };
    matches!(item.command(), Command::Check { .. })
        && item.is_charging()
        && item.charges().iter().all(can_use_share)
}
