//! One request of [`Requests`](super::Requests): what it asks for, and how far it has come.

use core::ops::Range;

use tollkeeper_engine::batch::Command;
use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Nanos, Now, Timestamp};
use tollkeeper_policy::Resolved;

use crate::CheckError;

/// How often an item is retried unchanged after the table was full, if all its counters appear to
/// exist. Another request may have just created them.
const CAPACITY_RETRIES_MAX: u8 = 2;

/// How often an item may wait for share holders to flush before it fails as overloaded. It
/// typically waits at most once per counter.
const SHARE_WAITS_MAX: u8 = 100;

/// How many consecutive items test their deadlines against one reading of the clock.
const DEADLINE_RUN_MAX: u8 = 16;

/// Whether a check charges its cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Intent {
    Charge,
    /// Charges at most once for this idempotency key.
    ChargeOnce(RequestId),
    /// Decides without charging.
    Peek,
}

impl Intent {
    #[inline]
    pub fn charges(self) -> bool {
        !matches!(self, Self::Peek)
    }

    #[inline]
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

/// The cluster time at which a check arrived, in nanoseconds, made unique. It orders the waiters, and
/// tells any node how long the check has waited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

impl Ticket {
    /// The ticket of a check that could not join the queue. Its next attempt is the last.
    pub const REFUSED: Self = Self(0);

    /// Returns how long the check has waited at `now`.
    pub(in crate::check) fn age(self, now: Timestamp) -> Option<Nanos> {
        (self != Self::REFUSED).then(|| now.since(Timestamp::from_nanos(self.0)))
    }
}

/// Which attempt of a check that may wait an item is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::check) enum WaitStage {
    /// The check has just arrived, and may still fall back like any other.
    First,
    /// The check is waiting, and must not overtake other waiters.
    Queued,
    /// The check is waiting, and the queue has set permits aside for it.
    Turn,
    /// The wait is over, so this attempt decides.
    Last,
}

/// When a check with a provisional denial is decided again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::check) enum NextAttempt {
    WhenPermitIsFree,
    /// The check cannot wait, but its costs with `charge = "always"` have yet to be charged.
    Now,
}

#[derive(Clone, Debug)]
#[repr(u8)]
pub(in crate::check) enum Operation {
    /// A check or reservation, all or nothing across `parts`, which is a range of `Inputs::parts`.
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

/// An item's progress. Only the named methods of [`Item`] change it.
///
/// ```text
///        submit            set_outcome            finish
/// New ───────────> Submitted ─────────> Applied ─────────> Counted
///  │ <───────────      │                  ^ ^
///  │    requeue        │ reject           │ └─ from New: this node's table or a quota share
///  │                   v                  │
///  └──────────────> Rejected ─────────────┘ local fallback
///       reject         └──> FailedOpen or Failed
/// ```
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub(in crate::check) enum ItemStage {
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

/// A request and its progress. A frontend sets the options before the item is resolved.
pub struct Item {
    pub(super) operation: Operation,
    /// The number of the request's handle, or 0 if the request has none.
    pub(super) handle: u32,
    /// A range of `Requests::charges`.
    pub(super) charges: Range<usize>,
    /// An index into `Requests::steps`, for reservation items. A check with a step is a new
    /// reservation.
    pub(super) step: Option<u32>,
    stage: ItemStage,

    deadline: Option<Timestamp>,
    max_delay: MaxDelay,
    attempt: Attempt,
    is_tied_to_connection: bool,
    is_id_optional: bool,
    /// `None` unless the item is an attempt of a check that may wait for a permit.
    wait_stage: Option<WaitStage>,

    next_attempt: Option<NextAttempt>,
    is_from_share: bool,
    is_denied_by_table: bool,
    fallback_cause: Option<CheckError>,
    is_reconciled: bool,
    capacity_retries: u8,
    share_waits: u8,
}

/// The options.
impl Item {
    /// Sets when the client stops waiting. The item fails if by then it has not been decided here
    /// or, in a cluster, accepted by a leader.
    #[inline]
    pub fn set_deadline(&mut self, deadline: Timestamp) {
        self.deadline = Some(deadline);
    }

    #[inline]
    pub fn set_attempt(&mut self, attempt: Attempt) {
        self.attempt = attempt;
    }

    /// Allows limits with a `delay` to delay a check by up to `max_delay` instead of denying it. A
    /// reservation is never delayed.
    #[inline]
    pub fn set_max_delay(&mut self, max_delay: Nanos) {
        self.max_delay = MaxDelay::new(max_delay);
    }

    /// Ties a check's permit to the connection. When the connection closes, the frontend applies
    /// [`Command::release_on_close`] for the permit.
    #[inline]
    pub fn tie_to_connection(&mut self) {
        self.is_tied_to_connection = true;
    }

    /// Allows a check to be decided from a quota share although it has an idempotency key. The key
    /// is then not remembered.
    #[inline]
    pub fn set_id_optional(&mut self) {
        self.is_id_optional = true;
    }

    pub(in crate::check) fn set_wait_stage(&mut self, stage: WaitStage) {
        self.wait_stage = Some(stage);
    }

    /// Makes a waiting check end in a denial without being applied, as if its deadline had passed.
    pub(in crate::check) fn deny_as_last_attempt(&mut self) {
        (self.wait_stage, self.deadline) = (Some(WaitStage::Last), Some(Timestamp::default()));
    }

    pub(in crate::check) fn clear_wait_stage(&mut self) {
        self.wait_stage = None;
    }

    /// Sets an idempotency key that the caller chose. A peek ignores the key.
    pub(in crate::check) fn set_chosen_id(&mut self, chosen: RequestId) {
        match &mut self.operation {
            Operation::Check { intent, .. } if intent.charges() => {
                *intent = Intent::ChargeOnce(chosen)
            }
            Operation::Amend { id, .. } => *id = Some(chosen),
            _ => {}
        }
        self.is_id_optional = false;
        // The caller may act on any response and never retry, so local fallback must not leave the
        // charge to a later attempt.
        self.attempt = Attempt::Last;
    }

    /// Replaces an adjustment with another of the same counters.
    pub fn set_amend(&mut self, other: Amend) {
        if let Operation::Amend { amend, .. } = &mut self.operation {
            *amend = other;
        }
    }

    /// Extends an amendment to `count` windows of the named limit, which are consecutive in the
    /// handle.
    pub fn set_windows(&mut self, count: u8) {
        if let Operation::Amend { windows, .. } = &mut self.operation {
            *windows = count;
        }
    }

    /// Restricts an adjustment to the named limit, rather than the rest of its split chain.
    pub fn set_single_limit(&mut self) {
        if let Operation::Amend { is_single_limit, .. } = &mut self.operation {
            *is_single_limit = true;
        }
    }
}

/// The transitions of [`ItemStage`].
impl Item {
    #[inline(always)]
    pub(super) fn new(operation: Operation, handle: u32, charges: Range<usize>) -> Self {
        Self {
            operation,
            handle,
            charges,
            step: None,
            stage: ItemStage::New,
            deadline: None,
            max_delay: MaxDelay::NONE,
            attempt: Attempt::Unmarked,
            is_tied_to_connection: false,
            is_id_optional: false,
            wait_stage: None,
            next_attempt: None,
            is_from_share: false,
            is_denied_by_table: false,
            fallback_cause: None,
            is_reconciled: false,
            capacity_retries: 0,
            share_waits: 0,
        }
    }

    /// Records that the item is the command at `number` in the batch for the log.
    #[inline]
    pub(in crate::check) fn submit(&mut self, number: usize, is_denied_by_table: bool) {
        debug_assert!(matches!(self.stage, ItemStage::New));
        self.stage = ItemStage::Submitted(number);
        self.is_denied_by_table = is_denied_by_table;
    }

    /// Makes the item eligible for another attempt. Nothing must have been charged for it.
    pub(super) fn requeue(&mut self) {
        self.stage = ItemStage::New;
    }

    /// Requeues an item that the table had no capacity for, unless it has used up its retries.
    pub(super) fn try_requeue_for_capacity(&mut self) -> bool {
        let may_retry = self.capacity_retries < CAPACITY_RETRIES_MAX;
        if may_retry {
            self.capacity_retries += 1;
            self.requeue();
        }
        may_retry
    }

    /// Requeues an item that must wait for share holders, unless it has waited too often.
    pub(super) fn try_requeue_for_shares(&mut self) -> bool {
        let may_wait = self.share_waits < SHARE_WAITS_MAX;
        if may_wait {
            self.share_waits += 1;
            self.requeue();
        }
        may_wait
    }

    /// Records that the item gets no exact decision.
    pub(in crate::check) fn reject(&mut self, error: CheckError) {
        self.stage = ItemStage::Rejected(error);
    }

    /// Records that the item is invalid under the policy.
    #[cold]
    pub(super) fn reject_unresolved(&mut self, error: CheckError) {
        self.reject(error);
        if let Operation::Check { resolved, .. } = &mut self.operation {
            *resolved = None;
        }
    }

    /// Records that local fallback is about to decide the item, which happens at most once.
    pub(in crate::check) fn begin_local_decision(&mut self, cause: CheckError) {
        self.fallback_cause = Some(cause);
    }

    /// Records that the item is handed to reconciliation. Returns `false` if it already was.
    pub(in crate::check) fn begin_reconciliation(&mut self) -> bool {
        !core::mem::replace(&mut self.is_reconciled, true)
    }

    #[inline]
    pub(super) fn set_outcome(&mut self, outcome: usize) {
        self.stage = ItemStage::Applied(outcome);
    }

    #[inline]
    pub(super) fn mark_from_share(&mut self) {
        self.is_from_share = true;
    }

    #[inline]
    pub(in crate::check) fn finish(&mut self, outcome: usize) {
        self.stage = ItemStage::Counted(outcome);
    }

    /// Records that the item's denial does not end its check.
    pub(in crate::check) fn mark_provisional(&mut self, next: NextAttempt) {
        self.next_attempt = Some(next);
    }

    /// Turns the item into its next attempt, which has the same options and is not yet resolved.
    pub(super) fn restart(&mut self) {
        let mut operation = self.operation.clone();
        if let Operation::Check { resolved, .. } = &mut operation {
            *resolved = None;
        }
        *self = Self {
            deadline: self.deadline,
            max_delay: self.max_delay,
            attempt: self.attempt,
            is_tied_to_connection: self.is_tied_to_connection,
            is_id_optional: self.is_id_optional,
            wait_stage: self.wait_stage,
            step: self.step,
            ..Self::new(operation, self.handle, self.charges.start..self.charges.start)
        };
    }

    pub(in crate::check) fn fail_open(&mut self, error: CheckError) {
        self.stage = ItemStage::FailedOpen(error);
    }

    pub(in crate::check) fn fail(&mut self, error: CheckError) {
        self.stage = ItemStage::Failed(error);
    }
}

impl Item {
    #[inline]
    pub(in crate::check) fn stage(&self) -> &ItemStage {
        &self.stage
    }

    /// Returns the index of a finished item's outcome.
    #[inline]
    pub(in crate::check) fn counted_outcome(&self) -> Option<usize> {
        if let ItemStage::Counted(outcome) = self.stage { Some(outcome) } else { None }
    }

    /// Returns whether the item is a check that has yet to be resolved.
    #[inline]
    pub(super) fn is_unresolved_check(&self) -> bool {
        matches!(
            (&self.stage, &self.operation),
            (ItemStage::New, Operation::Check { resolved: None, .. })
        )
    }

    #[inline]
    pub(in crate::check) fn operation(&self) -> &Operation {
        &self.operation
    }

    #[inline(always)]
    pub(crate) fn command(&self) -> Command {
        // The engine refuses a command with too many charges, so a saturated count is never
        // applied.
        let charges = u16::try_from(self.charges.len()).unwrap_or(u16::MAX);
        match self.operation {
            Operation::Check { intent, .. } if self.has_step() => {
                Command::Reservation { charges, id: intent.id() }
            }
            Operation::Check { intent, .. } | Operation::CheckInline(intent) => {
                Command::Check { charges, id: intent.id() }
            }
            Operation::UpdateReservation => Command::Reservation { charges, id: None },
            Operation::Amend { amend, id, .. } | Operation::AmendInline(amend, id) => {
                Command::Amend { charges, amend, id }
            }
            Operation::Release(permit) => Command::Release(permit),
            Operation::Renew(permit, lease) => Command::Renew(permit, lease),
            Operation::OpenSession { owner } => Command::OpenSession { owner },
        }
    }

    /// Returns the intent of a new check that the policy's limits decide and charge, and `None` for any
    /// other item.
    #[inline]
    pub(super) fn new_ordinary_check(&self) -> Option<&Intent> {
        match (&self.stage, &self.operation) {
            (ItemStage::New, Operation::Check { resolved: Some(resolved), intent, .. })
                if resolved.rule.is_none() && intent.charges() && !self.has_step() =>
            {
                Some(intent)
            }
            _ => None,
        }
    }

    /// Returns the item's idempotency key.
    pub fn id(&self) -> Option<RequestId> {
        self.command().id()
    }

    /// Returns whether the item asks for a decision, unlike a report or a release.
    #[inline]
    pub fn is_check(&self) -> bool {
        matches!(self.operation, Operation::Check { .. } | Operation::CheckInline(_))
    }

    #[inline]
    pub(in crate::check) fn is_new_check(&self) -> bool {
        matches!((&self.stage, &self.operation), (ItemStage::New, Operation::Check { .. }))
    }

    /// Returns `false` for a peek at a policy's limits.
    #[inline]
    pub(crate) fn is_charging(&self) -> bool {
        !matches!(self.operation, Operation::Check { intent: Intent::Peek, .. })
    }

    /// Returns whether the item creates or updates a reservation.
    #[inline]
    pub(in crate::check) fn has_step(&self) -> bool {
        self.step.is_some()
    }

    /// Returns whether `when_unavailable` applies to the item, as it does to a policy's checks and
    /// reports.
    pub fn has_fallback(&self) -> bool {
        matches!(
            self.operation,
            Operation::Check { .. } | Operation::Amend { amend: Amend::AddCost, .. }
        )
    }

    /// Returns whether the item may change a counter or a stored idempotency key. In a cluster only
    /// the log may do that, or the replicas would diverge.
    #[inline]
    pub(in crate::check) fn changes_state(&self) -> bool {
        let has_charges = !self.charges.is_empty();
        match &self.operation {
            Operation::Check { resolved: Some(resolved), intent, .. } => {
                let needs_id = matches!(intent, Intent::ChargeOnce(_)) && !self.is_id_optional;
                intent.charges() && resolved.rule.is_none() && (has_charges || needs_id)
            }
            Operation::Check { resolved: None, .. } => false,
            Operation::CheckInline(intent) => intent.charges(),
            // Gateways may report every request, while the policy counts only a few of them.
            Operation::Amend { amend: Amend::AddCost, id: None, .. } => has_charges,
            _ => true,
        }
    }

    #[inline]
    pub fn resolved(&self) -> Option<&Resolved> {
        match &self.operation {
            Operation::Check { resolved, .. } => resolved.as_ref(),
            _ => None,
        }
    }

    /// Returns the range of the item's requests in `Inputs::parts`.
    #[inline]
    pub(super) fn parts(&self) -> Range<usize> {
        match self.operation {
            Operation::Check { ref parts, .. } => parts.clone(),
            Operation::Amend { part, .. } => part..part + 1,
            _ => 0..0,
        }
    }

    /// Returns the permit that the item releases or renews.
    pub fn permit(&self) -> Option<PermitId> {
        match self.operation {
            Operation::Release(permit) | Operation::Renew(permit, _) => Some(permit),
            _ => None,
        }
    }

    #[inline]
    pub(in crate::check) fn deadline(&self) -> Option<Timestamp> {
        self.deadline
    }

    pub fn is_past_deadline(&self, now: Timestamp) -> bool {
        self.deadline.is_some_and(|deadline| deadline < now)
    }

    #[inline]
    pub(super) fn max_delay(&self) -> MaxDelay {
        self.max_delay
    }

    #[inline]
    pub fn attempt(&self) -> Attempt {
        self.attempt
    }

    /// Returns whether the client is not expected to retry the request.
    pub(crate) fn is_last_attempt(&self) -> bool {
        match self.attempt {
            Attempt::Unmarked => self.id().is_none(),
            attempt => attempt == Attempt::Last,
        }
    }

    #[inline]
    pub fn is_tied_to_connection(&self) -> bool {
        self.is_tied_to_connection
    }

    #[inline]
    pub(in crate::check) fn is_id_optional(&self) -> bool {
        self.is_id_optional
    }

    #[inline]
    pub(in crate::check) fn wait_stage(&self) -> Option<WaitStage> {
        self.wait_stage
    }

    /// Returns `None` unless the item has a provisional denial.
    #[inline]
    pub(in crate::check) fn next_attempt(&self) -> Option<NextAttempt> {
        self.next_attempt
    }

    /// Returns whether the item's denial does not end its check, which waits for a permit.
    #[inline]
    pub fn has_provisional_denial(&self) -> bool {
        self.next_attempt.is_some()
    }

    /// Returns whether the item is resolved, and is invalid under the policy.
    pub fn is_invalid(&self) -> bool {
        matches!(self.stage, ItemStage::Rejected(_))
    }

    /// Returns whether a check was allowed from a quota share, before it was replicated.
    #[inline]
    pub fn is_from_share(&self) -> bool {
        self.is_from_share
    }

    /// Returns whether the item went to the log although this node's table denied it.
    #[inline]
    pub(in crate::check) fn is_denied_by_table(&self) -> bool {
        self.is_denied_by_table
    }

    /// Returns whether local fallback has tried to decide the item.
    #[inline]
    pub fn has_fallen_back(&self) -> bool {
        self.fallback_cause.is_some()
    }

    /// Returns why the item was decided by local fallback, or `None` if it was not.
    #[inline]
    pub fn fallback_cause(&self) -> Option<CheckError> {
        self.fallback_cause.filter(|_| matches!(self.stage, ItemStage::Counted(_)))
    }
}

/// Tests the deadlines of items just before they are charged. The process may have been paused since a
/// request arrived, so each short run of items reads the clock again.
#[derive(Default)]
pub(in crate::check) struct DeadlineClock {
    /// How many more deadlines may be tested before the clock is read.
    run_left: u8,
}

impl DeadlineClock {
    #[inline(always)]
    pub(in crate::check) fn has_expired<F: FnMut() -> Now>(
        &mut self,
        item: &Item,
        clock: &mut DecisionClock<F>,
    ) -> bool {
        let Some(deadline) = item.deadline else { return false };
        if self.run_left == 0 {
            core::hint::cold_path();
            self.run_left = DEADLINE_RUN_MAX;
            clock.refresh();
        }
        self.run_left -= 1;
        clock.now().time >= deadline
    }
}
