//! The protocol-independent form of requests and their outcomes.
//!
//! A frontend adds each request of a socket read to [`Requests`] as an *item*, in order of arrival.
//! The item is resolved into charges, decided, and counted in the metrics. The frontend then reads
//! the outcome through an [`ItemView`].
//!
//! An item keeps a copy of its inputs, so that it can be resolved again without parsing if the
//! policy changes while it waits for the log.
//!
//! A new [reservation](tollkeeper_engine::reservation) is a check with a [`Step`] attached, and is
//! resolved, counted and responded to like any other check.

mod inputs;

mod options;

mod view;

mod resolve;

pub(super) mod policy_change;

mod outcome;

mod no_capacity;

mod amendment;

mod change;

mod fingerprint;

mod api_restrictions;

mod request_rate;

use core::ops::Range;
use core::pin::Pin;
use std::sync::Arc;

use tokio::time::Sleep;
use tollkeeper_engine::batch::{self, Command, CommandBatch, Operands, Outcomes};
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::decision::{Reading, Refusal};
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::reservation::{METERS_MAX, Step};
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::shares::FlushWait;
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::{DecisionClock, Pinned};
use tollkeeper_engine::time::{Nanos, Now, Timestamp};
use tollkeeper_policy::{Handle, Request, RequestPart, Resolved, SingleLimit};

use crate::operator::change_queue::PendingSave;
use crate::{Author, CheckError};

use api_restrictions::{ApiRestrictions, RestrictedItem};
use inputs::{Inputs, StoredPart, ValueRange};
use no_capacity::FallbackCharges;

pub(super) use api_restrictions::Owner;
pub(super) use change::describe_change;
pub(super) use fingerprint::fingerprint;
pub(super) use no_capacity::RefusedItem;
pub use outcome::{ItemOutcome, LogPosition, PartOutcome};
pub use request_rate::RequestRate;
pub use resolve::ServiceView;

/// Whether a check charges its cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    Charge,
    /// Charges at most once for this idempotency key.
    ChargeOnce(RequestId),
    /// Decides without charging.
    Peek,
}

impl Intent {
    pub fn charges(self) -> bool {
        self != Self::Peek
    }

    pub fn id(self) -> Option<RequestId> {
        match self {
            Self::ChargeOnce(id) => Some(id),
            Self::Charge | Self::Peek => None,
        }
    }
}

/// Whether the client will retry a request that gets no exact decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// The client did not say. It is assumed to retry if the request has an idempotency key.
    Unmarked,
    /// The client will retry, so it prefers an error to a fallback response.
    NotLast,
    Last,
}

/// A callback that lends the request behind the charge at a given index to a visitor.
pub type WithRequest<'a> = &'a dyn Fn(usize, &mut dyn FnMut(&Request<'_>));

/// Buffers that have grown beyond this size are not reused.
const REUSED_BYTES_MAX: usize = 256 * 1024;

/// The requests of one socket read, in order, with their inputs, charges and outcomes.
///
/// Items refer to ranges of a few shared buffers. The buffers are reused for the next read, so
/// adding an item does not allocate once they have grown. Each method that adds an item returns its
/// index, for use with [`Self::item`] and [`Self::item_mut`].
#[derive(Default)]
pub struct Requests {
    pub(super) items: Vec<Item>,
    inputs: Inputs,
    pub(super) charges: Vec<Charge>,
    /// For each resolved charge, the index of its limit in the handle.
    pub(super) limits: Vec<u16>,
    /// The steps of reservation items.
    pub(super) steps: Vec<Step>,
    /// The engine's outcomes, in the order in which the items were applied.
    pub(super) outcomes: Outcomes,
    pub(super) submission: Submission,
    pub(super) changes: CounterChanges,
    /// The time that calendar windows and overrides are resolved at, read on first use.
    calendar_time: Option<Now>,
    /// Charges that went to local fallback counters because the table was full.
    fallback_charges: Vec<FallbackCharges>,
    api_restrictions: ApiRestrictions,
}

/// The state of submitting the items to the log.
#[derive(Default)]
pub(super) struct Submission {
    applied: Vec<AppliedBatchRange>,
    /// The last command batch, whose buffers are reused.
    pub(super) batch: CommandBatch,
    /// Whether some items need another command batch, for example after another item's deadline
    /// passed, after a limit was full, or to wait for share holders.
    pub(super) has_more: bool,
    has_deadlines: bool,
    /// Whether any item was decided from a quota share.
    pub(super) has_share_decisions: bool,
    /// Whether the last command batch, or one that must follow it, may have commands other than
    /// checks.
    pub(super) has_other_commands: bool,
    /// Whether the connection had such commands in the log when these requests were read.
    pub(super) follows_other_commands: bool,
    /// The flush of quota shares that the next command batch waits for.
    pub(super) flush_wait: Option<FlushWait>,
    /// Scratch space for a check that is decided without the log.
    pub(super) readings: Vec<Reading>,
    /// The earliest timeout among the callers that want a response in time, even without the log.
    pub(super) caller_deadline: Option<Timestamp>,
    /// How long that caller could wait for the log when the items were submitted.
    pub(super) log_wait_max: Option<Nanos>,
    /// Ends the wait for the log. Kept because resetting a timer is cheaper than creating one.
    pub(super) timer: Option<Pin<Box<Sleep>>>,
}

impl Submission {
    /// Prepares to build a command batch, and lends out an empty batch and the scratch space for
    /// readings. One reading of the clock serves the deadlines of all the batch's commands.
    #[inline(always)]
    pub(super) fn begin_batch<F: FnMut() -> Now>(
        &mut self,
        clock: &mut DecisionClock<F>,
    ) -> (CommandBatch, Vec<Reading>) {
        self.has_more = false;
        if self.has_deadlines {
            // The process may have been paused since the requests arrived.
            clock.refresh();
        }
        self.batch.clear();
        (core::mem::take(&mut self.batch), core::mem::take(&mut self.readings))
    }

    /// Takes back what [`Self::begin_batch`] has lent out.
    #[inline(always)]
    pub(super) fn end_batch(
        &mut self,
        batch: CommandBatch,
        readings: Vec<Reading>,
        has_other_commands: bool,
    ) {
        self.batch = batch;
        self.readings = readings;
        self.has_other_commands = has_other_commands || self.has_more;
    }
}

/// The state needed to audit and persist operators' changes to counters.
#[derive(Default)]
pub(super) struct CounterChanges {
    /// Completes when the counters that items have set are on disk. No response may be sent
    /// earlier.
    pub(super) pending_save: Option<PendingSave>,
    pub(super) author: Option<Author>,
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
    pub(super) requests: &'a Requests,
    pub(super) index: usize,
}

/// A reference to one item of [`Requests`], for setting its options.
pub struct ItemMut<'a> {
    requests: &'a mut Requests,
    index: usize,
}

pub(super) struct Item {
    pub(super) operation: Operation,
    /// A range of `Requests::charges`.
    pub(super) charges: Range<usize>,
    pub(super) stage: ItemStage,
    /// When the client stops waiting for the outcome.
    pub(super) deadline: Option<Timestamp>,
    max_delay: MaxDelay,
    /// Whether the item's permit is released when the connection closes.
    pub(super) is_tied_to_connection: bool,
    /// Whether the item may be decided from a quota share although it has an idempotency key.
    pub(super) is_id_optional: bool,
    pub(super) is_from_share: bool,
    /// Whether the item went to the log although this node's table denied it.
    pub(super) is_denied_by_table: bool,
    pub(super) attempt: Attempt,
    /// Why the item was decided by local fallback, if it was.
    pub(super) fallback_cause: Option<CheckError>,
    /// Whether the item has already been handed to reconciliation, which must happen only once.
    pub(super) is_reconciled: bool,
    /// How often the item was retried unchanged after the table was full.
    capacity_retries: u8,
    /// How often the item was resubmitted to wait for share holders to flush.
    share_waits: u8,
    /// An index into `Requests::steps`, for reservation items. A check with a step is a new
    /// reservation.
    pub(super) step: Option<u32>,
}

#[derive(Clone, Debug)]
pub(super) enum Operation {
    /// The most common check: the handle has one limit, keyed by one attribute with this value. It
    /// is resolved when it is added.
    CheckOne {
        handle: u32,
        limit: u16,
        value: ValueRange,
    },
    /// A check or reservation, all or nothing across `parts`. The parts are a range of
    /// `Inputs::parts`, and have the same handle.
    Check {
        parts: Range<usize>,
        resolved: Option<Resolved>,
        intent: Intent,
    },
    /// A check of limits that the client supplies.
    CheckInline(Intent),
    /// A report, adjustment, or set of the counters that a request resolves to.
    Amend {
        part: usize,
        /// The index of the named limit in the handle, or `None` for all limits.
        limit: Option<u16>,
        /// How many consecutive limits, starting at `limit`, are windows of the named limit.
        windows: u8,
        /// Whether to adjust only the named limit rather than its whole split chain.
        is_single_limit: bool,
        amend: Amend,
        id: Option<RequestId>,
    },
    AmendInline(Amend, Option<RequestId>),
    /// An extension, settlement or cancellation of a reservation.
    UpdateReservation,
    Release(PermitId),
    /// A renewal for the given lease, or else for the permit's original lease.
    Renew(PermitId, Option<Nanos>),
    OpenSession {
        owner: u64,
    },
}

/// An item's progress.
///
/// ```text
/// standalone       New ─> Counted
/// cluster          New ─> Submitted ─> Applied ─> Counted
/// local fallback   New or Submitted ─> Rejected ─> Applied ─> Counted
/// no decision      New or Submitted ─> Rejected ─> Failed or FailedOpen
/// ```
#[derive(Clone, Copy, Debug)]
pub(super) enum ItemStage {
    New,
    /// Has an error, but has not yet been through fallback or counted in the metrics.
    Rejected(CheckError),
    /// In flight, at this index in the command batch.
    Submitted(usize),
    /// Has the outcome at this index, but is not yet counted in the metrics.
    Applied(usize),
    /// Has the outcome at this index, and is counted in the metrics.
    Counted(usize),
    /// Could not be decided, and its limits allow it in that case.
    FailedOpen(CheckError),
    /// Could not be decided, or is invalid under the policy.
    Failed(CheckError),
}

/// The charges of an applied check or report, with their readings.
#[derive(Clone, Copy)]
pub(super) struct AppliedCharges<'a> {
    pub(super) handle: &'a Handle,
    pub(super) charges: &'a [Charge],
    pub(super) readings: &'a [Reading],
    pub(super) with_request: WithRequest<'a>,
}

impl Requests {
    /// Removes all items, and keeps the buffers.
    pub fn clear(&mut self) {
        self.items.clear();
        self.inputs.clear();
        self.charges.clear();
        self.limits.clear();
        self.outcomes.clear();
        self.submission.applied.clear();
        self.submission.has_share_decisions = false;
        self.submission.has_deadlines = false;
        self.steps.clear();
        self.changes.before.clear();
        self.fallback_charges.clear();
        self.api_restrictions.clear();
        self.submission.caller_deadline = None;
        self.calendar_time = None;
        self.changes.pending_save = None;
        self.changes.author = None;
        self.submission.flush_wait = None;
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
        !self.submission.applied.is_empty() || self.submission.has_share_decisions
    }

    pub fn len(&self) -> usize {
        self.items.len()
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    #[inline]
    pub fn item(&self, index: usize) -> ItemView<'_> {
        ItemView { requests: self, index }
    }

    #[inline]
    pub fn item_mut(&mut self, index: usize) -> ItemMut<'_> {
        ItemMut { requests: self, index }
    }

    /// Requests that all items get a response well before `deadline`, by fallback if the log is
    /// late.
    pub fn respond_before(&mut self, deadline: Timestamp) {
        self.submission.caller_deadline =
            Some(self.submission.caller_deadline.map_or(deadline, |known| known.min(deadline)));
    }

    /// Returns whether the items may be reordered with the connection's earlier and later items.
    ///
    /// This holds for checks that may be decided from quota shares, or that charge no counter.
    pub fn may_reorder(&self, state: &State) -> bool {
        state.has_outstanding_shares()
            && !self.is_empty()
            && (0..self.len()).all(|index| is_order_independent(self.item(index), state))
    }

    /// Returns whether a report, adjustment or set may have to wait for share holders to flush. It is
    /// then submitted again, so later requests must not be in the log yet.
    #[inline]
    pub fn may_wait_for_shares(&self, state: &State) -> bool {
        state.has_outstanding_shares()
            && self.items.iter().any(|item| {
                matches!(item.operation, Operation::Amend { .. } | Operation::AmendInline(..))
                    && state.has_outstanding_shares_for(&self.charges[item.charges.clone()])
            })
    }

    /// Returns whether any item is a peek, which reads the table when its response is written.
    pub fn has_peeks(&self) -> bool {
        self.items.iter().any(|item| {
            matches!(
                item.operation,
                Operation::Check { intent: Intent::Peek, .. }
                    | Operation::CheckInline(Intent::Peek)
            )
        })
    }

    /// Removes the item at `index`, which must be the last one.
    pub fn remove_last(&mut self, index: usize) {
        self.items.truncate(index);
    }

    /// Takes the future that must complete before responses are sent, if items have set counters.
    pub fn take_pending_save(&mut self) -> Option<PendingSave> {
        self.changes.pending_save.take()
    }

    #[inline]
    pub fn check(&mut self, handle: &Handle, request: &Request<'_>, intent: Intent) -> usize {
        let part = self.inputs.store(handle, request, None);
        self.push(Operation::Check { parts: part..part + 1, resolved: None, intent })
    }

    /// Adds a check of a handle that has a [`Handle::single_limit`]. `key` must be the limit's key
    /// for `value`.
    ///
    /// Such a check needs no other values, and its response shows only the decision.
    #[inline]
    pub fn check_one(
        &mut self,
        handle: &Handle,
        single: &SingleLimit,
        key: Key,
        value: &[u8],
    ) -> usize {
        let value = self.inputs.store_value(value);
        let operation =
            Operation::CheckOne { handle: handle.number(), limit: single.limit_index, value };
        self.push_charges(operation, &[Charge::new(key, single.quota, single.cost, single.limit)])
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
        self.push(Operation::Check { parts: from..self.inputs.parts.len(), resolved: None, intent })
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
        self.inputs.parts[part].is_report = amend == Amend::AddCost;
        self.push(Operation::Amend { part, limit, windows: 1, is_single_limit: false, amend, id })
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
        self.push(Operation::Release(permit))
    }

    /// Adds a renewal of `permit` for `lease` from now, or else for its original lease.
    pub fn renew(&mut self, permit: PermitId, lease: Option<Nanos>) -> usize {
        self.push(Operation::Renew(permit, lease))
    }

    /// Adds a request to open a session of idempotency keys.
    ///
    /// `owner` identifies the client. If there are too many sessions, the client with the most
    /// loses some.
    pub fn open_session(&mut self, owner: u64) -> usize {
        self.push(Operation::OpenSession { owner })
    }

    #[inline]
    fn push(&mut self, operation: Operation) -> usize {
        self.push_charges(operation, &[])
    }

    #[inline(always)]
    fn push_charges(&mut self, operation: Operation, charges: &[Charge]) -> usize {
        let from = self.charges.len();
        self.charges.extend_from_slice(charges);
        let charges = from..self.charges.len();

        self.items.push(Item {
            operation,
            charges,
            stage: ItemStage::New,
            deadline: None,
            max_delay: MaxDelay::NONE,
            is_tied_to_connection: false,
            is_id_optional: false,
            is_from_share: false,
            is_denied_by_table: false,
            attempt: Attempt::Unmarked,
            fallback_cause: None,
            is_reconciled: false,
            capacity_retries: 0,
            share_waits: 0,
            step: None,
        });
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
        let index = self.push(Operation::UpdateReservation);
        if let Step::Prolong { totals: amounts, .. } | Step::Settle { amounts, .. } = &step
            && amounts.len() > METERS_MAX
        {
            // No reservation has this many meters, and no node could decode the step from the log.
            let error = CheckError::Refused(Refusal::UnknownMeter);
            self.items[index].stage = ItemStage::Rejected(error);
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
        self.items[index].stage = ItemStage::Submitted(batch.commands.len());
        // The all-zero permit id belongs to no limit, so releasing it changes nothing.
        batch.push(Command::Release(PermitId([0; 16])), Operands::default());
        self.api_restrictions.probing = Some(index);
        self.submission.has_more = true;
    }

    /// Returns the probing item to `New` if its no-op was applied.
    #[inline]
    fn end_probe(&mut self) {
        if let Some(index) = self.api_restrictions.probing.take()
            && let ItemStage::Applied(_) = self.items[index].stage
        {
            self.items[index].stage = ItemStage::New;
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
    #[inline(always)]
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
        && item.requests.charges[item.stored().charges.clone()].iter().all(can_use_share)
}
