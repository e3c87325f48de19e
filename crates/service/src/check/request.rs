//! The requests that one read of a connection brings, with everything that is known about them.
//!
//! A frontend adds its requests here as *items*, in the order in which they came. Then the service
//! resolves them ([`resolve`]), decides them (`decide.rs`), and the frontend reads the outcomes
//! ([`outcome`]).
//!
//! An item keeps the values that it was asked with. So the frontend parses bytes once, and if the
//! policy changes while the item waits for the cluster, the service can resolve it again.
//!
//! # Reservations
//!
//! Items about [reservations]. A new reservation is a check with a [`Step`] attached. So it is
//! resolved, counted and answered like any other check.
//!
//! [reservations]: tollkeeper_engine::reservation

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

/// Whether a check is charged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// Charge it if it is allowed.
    Charge,
    /// Charge it if it is allowed, unless a request with this id was charged before.
    ChargeOnce(RequestId),
    /// Only say what the decision would be.
    Peek,
}

impl Intent {
    /// Whether the check is charged if it is allowed.
    pub fn charges(self) -> bool {
        self != Self::Peek
    }

    /// The id by which the server recognizes the request if the client sends it again.
    pub fn id(self) -> Option<RequestId> {
        match self {
            Self::ChargeOnce(id) => Some(id),
            Self::Charge | Self::Peek => None,
        }
    }
}

/// Whether a client sends a request again if it gets no exact decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// The client has not said. If the request has an id, it may come again.
    Unmarked,
    /// The client sends it again, and so prefers an error to any other answer.
    NotLast,
    /// The client does not send it again.
    Last,
}

/// Passes the request of a check to a function: the one that has the charge at this position.
pub type WithRequest<'a> = &'a dyn Fn(usize, &mut dyn FnMut(&Request<'_>));

/// Buffers that have grown beyond this are freed instead of reused.
const REUSED_BYTES_MAX: usize = 256 * 1024;

/// The requests of one read, in order, and their outcomes.
///
/// All data lies in a few shared buffers, and items refer to ranges of them. The buffers are reused
/// for the next read, so adding requests allocates nothing once they have grown.
///
/// Methods that add an item return its index. [`Requests::item`] and [`Requests::item_mut`] take
/// that index.
#[derive(Default)]
pub struct Requests {
    pub(super) items: Vec<Item>,
    inputs: Inputs,
    pub(super) charges: Vec<Charge>,
    /// For each charge that the policy found, the index of its limit in the handle.
    pub(super) limits: Vec<u16>,
    /// The steps of reservations.
    pub(super) steps: Vec<Step>,
    /// What the engine returned, in the order in which items were performed.
    pub(super) outcomes: Outcomes,
    pub(super) submission: Submission,
    pub(super) changes: CounterChanges,
    /// The time by which calendar windows and overrides were chosen. Read when an item first needs
    /// it, then used for all.
    calendar_time: Option<Now>,
    /// What private counters have admitted for limits that were full.
    fallback_charges: Vec<FallbackCharges>,
    api_restrictions: ApiRestrictions,
}

/// How far the items are on their way through the cluster's log.
#[derive(Default)]
pub(super) struct Submission {
    /// The groups that the cluster's log has performed.
    applied: Vec<AppliedBatchRange>,
    /// The commands that go to the cluster's log next.
    pub(super) batch: CommandBatch,
    /// Whether some items of `group` must go with the next one: it came too late and they have
    /// time, one of their limits was full, or they wait for shareholders.
    pub(super) has_more: bool,
    /// Whether some item was allowed from memory.
    pub(super) has_share_decisions: bool,
    /// What the next group waits for.
    pub(super) flush_wait: Option<FlushWait>,
    /// Memory for the readings of a check that is decided without the log.
    pub(super) readings: Vec<Reading>,
    /// When the first caller gives up that wants an answer before then, with or without the log.
    pub(super) caller_deadline: Option<Timestamp>,
    /// How long that caller could wait for the log, when the items were submitted.
    pub(super) log_wait_max: Option<Nanos>,
    /// Ends the wait for the log. It is kept, because moving a timer costs less than making one.
    pub(super) timer: Option<Pin<Box<Sleep>>>,
}

/// What the disk and the audit log need to know of the items that change counters.
#[derive(Default)]
pub(super) struct CounterChanges {
    /// Resolves once the counters that items have set are on disk. No answer may be sent before.
    pub(super) pending_save: Option<PendingSave>,
    /// Who changes counters with these requests, for the audit log.
    pub(super) author: Option<Author>,
    /// For items that change counters, the index of the outcome with their readings before.
    before: Vec<(usize, usize)>,
}

/// A group that the cluster's log has performed.
struct AppliedBatchRange {
    /// Its outcomes in [`Requests::outcomes`].
    outcomes: Range<usize>,
    /// Where its first command is.
    start: LogPosition,
}

/// Reads one *item* of [`Requests`]: one thing that a client asks for, such as a check.
#[derive(Clone, Copy)]
pub struct ItemView<'a> {
    pub(super) requests: &'a Requests,
    pub(super) index: usize,
}

/// Sets the options of one item of [`Requests`].
pub struct ItemMut<'a> {
    requests: &'a mut Requests,
    index: usize,
}

/// An item as it is stored. Frontends see it through an [`ItemView`].
pub(super) struct Item {
    pub(super) operation: Operation,
    /// Its charges in [`Requests::charges`].
    pub(super) charges: Range<usize>,
    pub(super) stage: ItemStage,
    /// From then on the client no longer waits for the outcome.
    pub(super) deadline: Option<Timestamp>,
    /// How long the client can wait for the request's turn.
    max_delay: MaxDelay,
    /// Whether its permit is released when the client's connection closes.
    pub(super) is_tied_to_connection: bool,
    /// Whether it may be answered from memory although it has an id.
    pub(super) is_id_optional: bool,
    /// Whether it was answered from memory.
    pub(super) is_from_share: bool,
    pub(super) attempt: Attempt,
    /// Why this node has decided it by itself, if it has.
    pub(super) fallback_cause: Option<CheckError>,
    /// Whether `corrections.rs` sees to it that the log agrees with its answer.
    pub(super) is_reconciled: bool,
    /// How often it was performed again unchanged, see `no_capacity.rs`.
    capacity_retries: u8,
    /// How often it has waited for shareholders, the nodes that may answer from memory.
    share_waits: u8,
    /// Its index in [`Requests::steps`], if it is about a reservation. A check with a step
    /// reserves.
    pub(super) step: Option<u32>,
}

/// What an item asks for.
#[derive(Clone, Debug)]
pub(super) enum Operation {
    /// The most common check: its handle has one limit, whose key is one attribute with this value.
    /// It is resolved when it is added.
    CheckOne { handle: u32, limit: u16, value: ValueRange },
    /// Check these parts, which are of one handle: charge all of them, or none.
    Check { parts: Range<usize>, resolved: Option<Resolved>, intent: Intent },
    /// Check limits that the caller brought along.
    CheckInline(Intent),
    /// Amend the counters of a part: all of them, or only those of `windows` windows of a limit,
    /// from the one with this index on. With `is_alone`, later links of its split chain stay as
    /// they are.
    Amend {
        part: usize,
        limit: Option<u16>,
        windows: u8,
        is_single_limit: bool,
        amend: Amend,
        id: Option<RequestId>,
    },
    /// Amend the counter of a limit that the caller brought along.
    AmendInline(Amend, Option<RequestId>),
    /// Prolong, settle or cancel a reservation.
    UpdateReservation,
    /// Give a permit back.
    Release(PermitId),
    /// Renew a permit: from now on it lasts for this lease, or for as long as it was given.
    Renew(PermitId, Option<Nanos>),
    /// Open a session of request ids.
    OpenSession { owner: u64 },
}

/// How far an item has come.
///
/// ```text
/// node alone      New ─> Counted
/// cluster         New ─> Submitted ─> Performed ─> Counted
/// local answer    New or Submitted ─> Rejected ─> Performed ─> Counted
/// no decision     New or Submitted ─> Rejected ─> Failed or FailedOpen
/// ```
#[derive(Clone, Copy, Debug)]
pub(super) enum ItemStage {
    /// It waits for a decision.
    New,
    /// It cannot be decided. The metrics do not have it yet.
    Rejected(CheckError),
    /// It was sent to the cluster's log, as the command with this index in the group.
    Submitted(usize),
    /// It was performed. The metrics do not have it yet. This is the index of its outcome.
    Applied(usize),
    /// It was performed and counted in the metrics. This is the index of its outcome.
    Counted(usize),
    /// It could not be decided, and its limits say that it passes then.
    FailedOpen(CheckError),
    /// It could not be decided, or does not fit the policy.
    Failed(CheckError),
}

/// The charges of a check or a report that was performed.
#[derive(Clone, Copy)]
pub(super) struct AppliedCharges<'a> {
    pub(super) handle: &'a Handle,
    pub(super) charges: &'a [Charge],
    pub(super) readings: &'a [Reading],
    pub(super) with_request: WithRequest<'a>,
}

impl Requests {
    /// Removes all items. Their memory is reused.
    pub fn clear(&mut self) {
        self.items.clear();
        self.inputs.clear();
        self.charges.clear();
        self.limits.clear();
        self.outcomes.clear();
        self.submission.applied.clear();
        self.submission.has_share_decisions = false;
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

    /// Whether the buffers are small enough to be kept for the next read.
    pub fn is_reusable(&self) -> bool {
        let bytes = self.inputs.text.capacity()
            + self.inputs.decoded.capacity()
            + self.items.capacity() * size_of::<Item>()
            + self.inputs.parts.capacity() * size_of::<StoredPart>()
            + self.charges.capacity() * size_of::<Charge>();
        bytes <= REUSED_BYTES_MAX
    }

    /// Whether the cluster's log has performed some of the items, or this node has allowed some
    /// from memory.
    pub(super) fn has_charged(&self) -> bool {
        !self.submission.applied.is_empty() || self.submission.has_share_decisions
    }

    /// The number of items.
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Whether there are no items.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// The item with this index.
    #[inline]
    pub fn item(&self, index: usize) -> ItemView<'_> {
        ItemView { requests: self, index }
    }

    /// The item with this index, to set its options.
    #[inline]
    pub fn item_mut(&mut self, index: usize) -> ItemMut<'_> {
        ItemMut { requests: self, index }
    }

    /// Asks that all items are answered well before this time, without the log if that is late.
    pub fn respond_before(&mut self, deadline: Timestamp) {
        self.submission.caller_deadline =
            Some(self.submission.caller_deadline.map_or(deadline, |known| known.min(deadline)));
    }

    /// Whether the items may be decided before earlier ones of their connection, and after later
    /// ones. That is so for checks that may be answered from memory, and for those that charge
    /// nothing.
    pub fn may_reorder(&self, state: &State) -> bool {
        state.has_outstanding_shares()
            && !self.is_empty()
            && (0..self.len()).all(|index| is_order_independent(self.item(index), state))
    }

    /// Removes the item with this index, which must be the last one.
    pub fn remove_last(&mut self, index: usize) {
        self.items.truncate(index);
    }

    /// If items have set counters that must be on disk before the answers are sent: a future that
    /// resolves then.
    pub fn take_pending_save(&mut self) -> Option<PendingSave> {
        self.changes.pending_save.take()
    }

    /// Adds a check of one request.
    pub fn check(&mut self, handle: &Handle, request: &Request<'_>, intent: Intent) -> usize {
        let part = self.inputs.store(handle, request, None);
        self.push(Operation::Check { parts: part..part + 1, resolved: None, intent })
    }

    /// Adds a check of a handle that has a [`Handle::single_limit`]. `key` is the key that it has
    /// for `value`. Such a check needs no other values, and its answer shows only the decision.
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

    /// Adds one check of several requests of a handle: all of them are charged, or none.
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

    /// Adds a check of limits that the caller brought along.
    pub fn inline(&mut self, charges: &[Charge], intent: Intent) -> usize {
        self.push_charges(Operation::CheckInline(intent), charges)
    }

    /// Amends the counters of a request: all of them, or only that of the limit with this index in
    /// the handle. With [`Amend::AddCost`] it is the report of an answered request, and amends the
    /// counters of the limits that count reports.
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

    /// Adds the report of an answered request.
    pub fn report(
        &mut self,
        handle: &Handle,
        request: Request<'_>,
        id: Option<RequestId>,
    ) -> usize {
        self.amend(handle, &RequestPart { request, limits: None }, None, Amend::AddCost, id)
    }

    /// Amends the counter of a limit that the caller brought along.
    pub fn amend_inline(&mut self, charge: Charge, amend: Amend, id: Option<RequestId>) -> usize {
        self.push_charges(Operation::AmendInline(amend, id), &[charge])
    }

    /// Gives a permit back.
    pub fn release(&mut self, permit: PermitId) -> usize {
        self.push(Operation::Release(permit))
    }

    /// Renews a permit: from now on it lasts for `lease`, or for as long as it was given.
    pub fn renew(&mut self, permit: PermitId, lease: Option<Nanos>) -> usize {
        self.push(Operation::Renew(permit, lease))
    }

    /// Opens a session of request ids. `owner` is a number for the client. If there are too many
    /// sessions, the client that has the most loses some.
    pub fn open_session(&mut self, owner: u64) -> usize {
        self.push(Operation::OpenSession { owner })
    }

    fn push(&mut self, operation: Operation) -> usize {
        self.push_charges(operation, &[])
    }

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
            attempt: Attempt::Unmarked,
            fallback_cause: None,
            is_reconciled: false,
            capacity_retries: 0,
            share_waits: 0,
            step: None,
        });
        self.items.len() - 1
    }

    /// Adds a check whose costs are estimates. `at_least` has, for each meter, the least that the
    /// client accepts. A meter without an entry there is reserved whole or not at all.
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

    /// Prolongs, settles or cancels a reservation.
    pub fn update_reservation(&mut self, step: Step) -> usize {
        let index = self.push(Operation::UpdateReservation);
        if let Step::Prolong { totals: amounts, .. } | Step::Settle { amounts, .. } = &step
            && amounts.len() > METERS_MAX
        {
            // No reservation has this many meters, and no node could read the step from the log.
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

    /// Lets the last item change a reservation or permit only if that belongs to one of these APIs.
    pub fn restrict_last(&mut self, apis: &Arc<[Box<str>]>) {
        if let Some(index) = self.items.len().checked_sub(1) {
            self.api_restrictions.items.push(RestrictedItem { index, apis: Arc::clone(apis) });
        }
    }

    /// Ends a group with a probe in place of an item. If the probe fails, so does the item.
    pub(crate) fn push_probe(&mut self, index: usize, batch: &mut CommandBatch) {
        self.items[index].stage = ItemStage::Submitted(batch.commands.len());
        // An id of zeros names a permit that counts in no limit, so releasing it changes nothing.
        batch.push(Command::Release(PermitId([0; 16])), Operands::default());
        self.api_restrictions.probing = Some(index);
        self.submission.has_more = true;
    }

    /// Lets an item go with the next group, if its probe was performed.
    #[inline]
    fn end_probe(&mut self) {
        if let Some(index) = self.api_restrictions.probing.take()
            && let ItemStage::Applied(_) = self.items[index].stage
        {
            self.items[index].stage = ItemStage::New;
            self.api_restrictions.has_probed = true;
        }
    }

    /// Forgets a probe whose group was stale.
    fn cancel_probe(&mut self) {
        self.api_restrictions.probing = None;
    }

    /// Sets who sends these requests. Without an author, the audit log omits their changes.
    pub fn set_author(&mut self, author: Author) {
        self.changes.author = Some(author);
    }

    /// Reads the counters that an item is about to change, if the audit log needs them. In a
    /// cluster, they come from this node's table, which may lag.
    pub(crate) fn record_before_state<F: FnMut() -> Now>(
        &mut self,
        index: usize,
        pinned: &Pinned<'_>,
        decision_clock: &mut DecisionClock<F>,
    ) {
        if self.item(index).author().is_none() {
            return;
        }

        let mut readings = Vec::new();
        let charges = self.items[index].charges.clone();
        if let Ok(decision) = pinned.peek(&self.charges[charges], decision_clock, &mut readings) {
            self.changes.before.push((index, self.outcomes.list.len()));
            self.outcomes.push(batch::Outcome::Decided(decision), &readings);
        }
    }
}

/// See [`Requests::may_reorder`].
#[inline]
fn is_order_independent(item: ItemView<'_>, state: &State) -> bool {
    let suits_memory = |charge: &Charge| {
        charge.quota.storage() == CounterStorage::None
            || state.has_outstanding_shares_for(core::slice::from_ref(charge))
    };
    matches!(item.command(), Command::Check { .. })
        && item.is_charged()
        && item.requests.charges[item.stored().charges.clone()].iter().all(suits_memory)
}
