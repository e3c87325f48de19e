//! Records the outcomes of items, and presents them to frontends.

use tollkeeper_engine::batch::{self, AppliedBatch, SubmitError};
use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::decision::{Decision, Reading, Verdict, binding_index};
use tollkeeper_engine::local::LocalAdmission;
use tollkeeper_engine::quota::QuotaError;
use tollkeeper_engine::reservation::Receipt;
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_engine::timed_block;
use tollkeeper_policy::{RenderedReply, Requester, RuleEffect, Scratch, WhenUnavailable};

use crate::operator::change_queue::NotSaved;
use crate::{CheckError, LoadedPolicy};

use super::{AppliedBatchRange, Item, ItemStage, ItemView, Operation, Requests};

/// How often an item may wait for share holders to flush before it fails as overloaded. It
/// typically waits at most once per counter.
const SHARE_WAITS_MAX: u8 = 100;

/// The result of one item.
#[derive(Clone, Copy, Debug)]
pub enum ItemOutcome<'a> {
    Decided {
        decision: &'a Decision,
        /// One reading per charge, in order. Empty if a rule decided.
        readings: &'a [Reading],
        /// For each reading, the index of its limit in the handle. Empty for inline limits.
        limits: &'a [u16],
    },
    /// The request could not be decided, and `when_unavailable` allows it.
    FailedOpen(CheckError),
    /// The request could not be decided or is invalid under the policy, and is denied.
    Failed(CheckError),
    /// The number of counters that were changed, and their readings afterwards. An idempotent
    /// replay changes nothing and has no readings.
    Amended(usize, &'a [Reading]),
    /// The result of [`Requests::update_reservation`].
    Reservation(&'a Receipt),
    /// The number of units that the released permit had.
    Released(u64),
    /// The new lease, or `None` if the permit had expired or been released.
    Renewed(Option<Nanos>),
    /// The requested lease is out of range.
    BadLease(QuotaError),
    /// The number of the new session.
    SessionOpened(u64),
    /// The item has not been decided yet.
    Pending,
}

/// The result of one part of a check.
#[derive(Clone, Copy, Debug)]
pub enum PartOutcome<'a> {
    Decided {
        /// Empty if a rule decided or no limit applies.
        readings: &'a [Reading],
        /// For each reading, the index of its limit in the handle.
        limits: &'a [u16],
        /// The effect of the rule that matched this part, if any.
        rule: Option<RuleEffect>,
    },
    /// The check was not decided, or one of its parts is invalid under the policy.
    Undecided,
}

/// The place of a command in the Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogPosition {
    /// The index of the entry.
    pub index: u64,
    /// The position of the command within the entry.
    pub position: u32,
    /// The entry's timestamp.
    pub now: Now,
}

impl<'a> ItemView<'a> {
    /// Returns why the item was decided by local fallback, or `None` if it was not.
    #[inline]
    pub fn fallback_cause(self) -> Option<CheckError> {
        let item = self.requests.items.get(self.index)?;
        item.fallback_cause.filter(|_| matches!(item.stage, ItemStage::Counted(_)))
    }

    /// Returns the fallback cause only if the item was allowed. Frontends mark such a response like
    /// one that failed open.
    #[inline]
    pub fn fallback_allow_cause(self) -> Option<CheckError> {
        let error = self.fallback_cause()?;
        let ItemOutcome::Decided { decision, .. } = self.outcome() else { return None };
        (decision.verdict == Verdict::Allow).then_some(error)
    }

    /// Returns whether a check was allowed from a quota share, before it was replicated.
    pub fn is_from_share(self) -> bool {
        self.requests.items.get(self.index).is_some_and(|item| item.is_from_share)
    }

    /// Returns whether the outcome is an idempotent replay.
    #[inline]
    pub fn is_replay(self) -> bool {
        let ItemStage::Counted(outcome) = self.stored().stage else {
            return false;
        };
        matches!(self.requests.outcomes.list[outcome], batch::Outcome::Replayed(_))
    }

    /// Returns `None` if the outcome did not come from the log.
    #[inline]
    pub fn log_position(self) -> Option<LogPosition> {
        let ItemStage::Counted(outcome) = self.requests.items.get(self.index)?.stage else {
            return None;
        };
        let batches = &self.requests.submission.applied;
        let logged = batches.iter().find(|logged| logged.outcomes.contains(&outcome))?;
        let position = logged.start.position + (outcome - logged.outcomes.start) as u32;
        Some(LogPosition { position, ..logged.start })
    }

    #[inline(always)]
    pub fn outcome(self) -> ItemOutcome<'a> {
        let Some(item) = self.requests.items.get(self.index) else { return ItemOutcome::Pending };
        if let ItemStage::Counted(outcome) = item.stage
            && let Some(batch::Outcome::Decided(decision)) =
                self.requests.outcomes.list.get(outcome)
        {
            let readings = self.requests.outcomes.readings(outcome);
            let limits = self.requests.item_limits(item, readings);
            return ItemOutcome::Decided { decision, readings, limits };
        }
        self.outcome_slow(item)
    }

    /// Handles every outcome, whereas [`Self::outcome`] itself handles only the most common one.
    #[inline(never)]
    fn outcome_slow(self, item: &'a Item) -> ItemOutcome<'a> {
        let outcome = match item.stage {
            ItemStage::Counted(outcome) => outcome,
            ItemStage::FailedOpen(problem) => return ItemOutcome::FailedOpen(problem),
            ItemStage::Failed(problem) => return ItemOutcome::Failed(problem),
            _ => return ItemOutcome::Pending,
        };

        let readings = self.requests.outcomes.readings(outcome);
        match self.requests.outcomes.list.get(outcome) {
            Some(batch::Outcome::Replayed(_))
                if matches!(
                    item.operation,
                    Operation::Amend { .. } | Operation::AmendInline(..)
                ) =>
            {
                ItemOutcome::Amended(item.charges.len(), readings)
            }
            Some(batch::Outcome::Decided(decision) | batch::Outcome::Replayed(decision)) => {
                ItemOutcome::Decided {
                    decision,
                    readings,
                    limits: self.requests.item_limits(item, readings),
                }
            }
            Some(batch::Outcome::Amended(counters)) => ItemOutcome::Amended(*counters, readings),
            Some(batch::Outcome::ReservationUpdated) => {
                self.receipt().map_or(ItemOutcome::Pending, ItemOutcome::Reservation)
            }
            Some(batch::Outcome::Released(units)) => ItemOutcome::Released(*units),
            Some(batch::Outcome::Renewed(lease)) => ItemOutcome::Renewed(*lease),
            Some(batch::Outcome::BadLease(error)) => ItemOutcome::BadLease(*error),
            Some(batch::Outcome::SessionOpened(name)) => ItemOutcome::SessionOpened(*name),
            Some(batch::Outcome::Refused(refusal)) => {
                ItemOutcome::Failed(CheckError::Refused(*refusal))
            }
            Some(batch::Outcome::BadId(error)) => ItemOutcome::Failed(CheckError::BadId(*error)),
            Some(
                batch::Outcome::StoreApplied(_)
                | batch::Outcome::AwaitingFlush(_)
                | batch::Outcome::Accepted
                | batch::Outcome::Ignored,
            )
            | None => ItemOutcome::Pending,
        }
    }

    #[inline]
    pub fn readings(self) -> &'a [Reading] {
        match self.requests.items.get(self.index).map(|item| item.stage) {
            Some(ItemStage::Counted(outcome)) => self.requests.outcomes.readings(outcome),
            _ => &[],
        }
    }

    /// Returns the outcome of one part of a [`Requests::check_together`]. If a rule decided the
    /// whole check, no part has readings.
    pub fn part(self, loaded: &'a LoadedPolicy, part: usize) -> PartOutcome<'a> {
        let Some(Item { operation: Operation::Check { parts, resolved, .. }, charges, .. }) =
            self.requests.items.get(self.index)
        else {
            return PartOutcome::Undecided;
        };
        let part = self.requests.inputs.parts[parts.clone()].get(part);
        let Some(resolved_part) = part.and_then(|part| part.resolved?.ok()) else {
            return PartOutcome::Undecided;
        };
        let ItemOutcome::Decided { readings, limits, .. } = self.outcome() else {
            return PartOutcome::Undecided;
        };
        let Some(whole) = resolved else { return PartOutcome::Undecided };

        let rule = resolved_part.rule.and_then(|rule| {
            let handle = self.handle(loaded)?;
            Some(handle.rules().get(usize::from(rule))?.effect)
        });

        let from = resolved_part.charges().start - charges.start;
        let range =
            if whole.rule.is_some() { 0..0 } else { from..from + resolved_part.charges().len() };
        let readings = readings.get(range.clone()).unwrap_or_default();
        PartOutcome::Decided { readings, limits: limits.get(range).unwrap_or_default(), rule }
    }

    /// Renders a check's response as an HTTP status, headers and body. Returns `None` if the item
    /// is not a check of a handle, or is still pending.
    pub fn render(self, loaded: &LoadedPolicy, out: &mut RenderedReply) -> Option<()> {
        let handle = self.handle(loaded)?;
        match self.outcome() {
            ItemOutcome::Decided { decision, readings, limits } => {
                let resolved = self.resolved()?;
                self.with_request(decision.binding, |request| {
                    let requester = Requester { request, identities: &loaded.identities };
                    handle.render(resolved, limits, requester, decision, readings, out);
                });
            }
            ItemOutcome::FailedOpen(_) => handle.render_unavailable(WhenUnavailable::Allow, out),
            ItemOutcome::Failed(CheckError::Resolve(_)) => {
                self.with_unusable_request(|request| {
                    handle.render_bad_request(request, &loaded.identities, out)
                });
            }
            ItemOutcome::Failed(_) => handle.render_unavailable(WhenUnavailable::Deny, out),
            _ => return None,
        }
        Some(())
    }

    /// Returns the receipt of a reservation step, or `None` if nothing was reserved because the
    /// item was denied or no limit decided.
    #[inline]
    pub fn receipt(self) -> Option<&'a Receipt> {
        let ItemStage::Counted(outcome) = self.requests.items.get(self.index)?.stage else {
            return None;
        };
        self.requests.outcomes.receipt(outcome)
    }
}

impl Requests {
    /// Advances the submitted items according to the result of their command batch.
    ///
    /// Sets `has_more` if an item must be submitted again.
    pub(crate) fn record_applied(&mut self, result: Result<AppliedBatch, SubmitError>) {
        let from = self.outcomes.list.len();
        let result = result.map(|AppliedBatch { outcomes, index, position }| {
            let range = from..from + outcomes.list.len();
            let now = outcomes.now;
            self.outcomes.append(outcomes);
            let start = LogPosition { index, position, now };
            self.submission.applied.push(AppliedBatchRange { outcomes: range.clone(), start });
            range
        });

        // A batch has the earliest deadline of its items. The other items are submitted again.
        let missed_deadline = matches!(result, Err(SubmitError::DeadlineExceeded)).then(|| {
            let submitted =
                self.items.iter().filter(|item| matches!(item.stage, ItemStage::Submitted(_)));
            submitted.filter_map(|item| item.deadline).min()
        });

        for item in &mut self.items {
            let undecided = |cause| ItemStage::Rejected(CheckError::Undecided(cause));
            item.stage = match (item.stage, &result) {
                (ItemStage::Submitted(number), Ok(range)) if range.contains(&(from + number)) => {
                    match self.outcomes.list[from + number] {
                        batch::Outcome::AwaitingFlush(_) if item.share_waits == SHARE_WAITS_MAX => {
                            undecided(SubmitError::Overloaded)
                        }
                        batch::Outcome::AwaitingFlush(flush_wait) => {
                            self.submission.has_more = true;
                            self.submission.flush_wait =
                                Some(flush_wait.merge(self.submission.flush_wait));
                            item.share_waits += 1;
                            ItemStage::New
                        }
                        _ => ItemStage::Applied(from + number),
                    }
                }
                (ItemStage::Submitted(_), Ok(_)) => undecided(SubmitError::UnknownOutcome),
                (ItemStage::Submitted(_), _)
                    if missed_deadline.is_some_and(|at| at != item.deadline) =>
                {
                    self.submission.has_more = true;
                    ItemStage::New
                }
                (ItemStage::Submitted(_), Err(cause)) => undecided(*cause),
                (stage, _) => stage,
            };
        }
        self.end_probe();
    }

    /// Marks the limits on which the request costs nothing as allowing it.
    #[inline]
    pub(crate) fn mark_zero_cost_allowed(
        &mut self,
        loaded: &LoadedPolicy,
        index: usize,
        outcome: usize,
    ) {
        if let Operation::Check { resolved: Some(resolved), .. } = &self.items[index].operation
            && resolved.has_zero_cost
            && let Some(handle) = self.item(index).handle(loaded)
            && let Some((decision, readings)) = self.outcomes.decision_mut(outcome)
        {
            handle.limits().mark_zero_cost_allowed(
                &self.limits[resolved.limits()],
                decision,
                readings,
            );
        }
    }

    /// Returns whether the outcome at this index is a decision that does not allow its request.
    #[inline(always)]
    pub(crate) fn is_denied(&self, outcome: usize) -> bool {
        matches!(
            self.outcomes.list.get(outcome),
            Some(batch::Outcome::Decided(decision) | batch::Outcome::Replayed(decision))
                if decision.verdict != Verdict::Allow
        )
    }

    /// Adds the retry time to a denial by a block that expires.
    #[inline(never)]
    pub(crate) fn add_block_retry_times(
        &mut self,
        loaded: &LoadedPolicy,
        index: usize,
        outcome: usize,
        scratch: &mut Scratch,
    ) {
        let Some(handle) = self.item(index).handle(loaded) else { return };
        let Self { items, inputs, charges, limits, outcomes, calendar_time, .. } = self;
        let item = &items[index];
        let Operation::Check { parts, resolved: Some(resolved), .. } = &item.operation else {
            return;
        };
        let Some((decision, readings)) = outcomes.decision_mut(outcome) else { return };

        let context = loaded.context(calendar_time.unwrap_or(decision.now));
        let mut block_end = |position: usize, reading: &Reading| {
            let limit = *limits[resolved.limits()].get(position)?;
            let mut parts = inputs.parts[parts.clone()].iter();
            let part = parts.find(|part| part.has_charge(item.charges.start + position))?;
            inputs.with_request(part, |request| {
                handle.block_end(limit, reading.cost, request, &context, scratch)
            })
        };
        let charges = &charges[item.charges.clone()];
        timed_block::add_retry_times(decision, charges, readings, &mut block_end);
    }

    /// Fails every item that sets counters, because the change could not be written to disk.
    pub(crate) fn fail_unsaved_sets(&mut self, not_saved: NotSaved) {
        for item in &mut self.items {
            if let Operation::Amend { amend: Amend::Set(_), .. }
            | Operation::AmendInline(Amend::Set(_), _) = item.operation
            {
                item.stage = ItemStage::Failed(CheckError::NotSaved(not_saved));
            }
        }
    }

    #[inline(always)]
    fn item_limits<'a>(&'a self, item: &'a Item, readings: &[Reading]) -> &'a [u16] {
        match &item.operation {
            Operation::CheckOne { limit, .. } => core::slice::from_ref(limit),
            Operation::Check { resolved: Some(resolved), .. } if !readings.is_empty() => {
                &self.limits[resolved.limits()]
            }
            _ => &[],
        }
    }

    #[inline]
    pub(crate) fn has_fallback_charges(&self, index: usize) -> bool {
        self.fallback_charges.iter().any(|fallback_charges| fallback_charges.item == index)
    }

    /// Merges the readings of local fallback counters into the item's decision.
    ///
    /// Returns `false`, and changes nothing, only for a denial. An outcome without a decision, such
    /// as a report's, returns `true`.
    pub(crate) fn merge_fallback_readings(&mut self, index: usize, outcome: usize) -> bool {
        let Some((decision, readings)) = self.outcomes.decision_mut(outcome) else { return true };
        if decision.verdict == Verdict::Deny {
            return false;
        }

        for fallback_charges in
            self.fallback_charges.iter().filter(|fallback_charges| fallback_charges.item == index)
        {
            for (position, reading) in &fallback_charges.readings {
                if let Some(shown) = readings.get_mut(*position) {
                    *shown = *reading;
                }
            }
            decision.delay = decision.delay.max(fallback_charges.delay);
        }
        decision.binding = binding_index(Verdict::Allow, readings);
        true
    }

    pub(crate) fn drain_fallback_admissions(
        &mut self,
        index: usize,
    ) -> impl Iterator<Item = LocalAdmission> {
        self.fallback_charges
            .extract_if(.., move |fallback_charges| fallback_charges.item == index)
            .map(|fallback_charges| fallback_charges.admission)
    }
}
