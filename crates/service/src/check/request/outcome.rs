//! Records the outcomes of items, and presents them to frontends.

use core::hint::cold_path;
use core::ops::Range;

use tollkeeper_engine::batch::{self, AppliedBatch, CommandDetails, Outcomes, SubmitError};
use tollkeeper_engine::charge::{Amend, Charge};
use tollkeeper_engine::decision::{Decision, Reading, Verdict, binding_index};
use tollkeeper_engine::local::LocalAdmission;
use tollkeeper_engine::quota::QuotaError;
use tollkeeper_engine::reservation::Receipt;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::shares::FlushWait;
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_policy::{
    Context, Handle, ReplyWriter, Requester, ResolvedCheck, RuleEffect, Scratch, WhenUnavailable,
    WithRequest,
};

use crate::operator::change_queue::NotSaved;
use crate::{CheckError, LoadedPolicy};

use super::{AppliedBatchRange, Intent, Item, ItemStage, ItemView, Operation, Requests};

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

/// The items of a command batch that must be submitted again.
pub(crate) struct Requeued {
    pub(crate) has_items: bool,
    /// The flush of quota shares that the items wait for.
    pub(crate) flush_wait: Option<FlushWait>,
}

impl<'a> ItemView<'a> {
    /// Returns the fallback cause only if the item was allowed. Frontends mark such a response like
    /// one that failed open.
    #[inline]
    pub fn fallback_allow_cause(self) -> Option<CheckError> {
        let error = self.fallback_cause()?;
        let ItemOutcome::Decided { decision, .. } = self.outcome() else { return None };
        (decision.verdict == Verdict::Allow).then_some(error)
    }

    /// Returns whether the outcome is an idempotent replay.
    #[inline]
    pub fn is_replay(self) -> bool {
        let ItemStage::Counted(outcome) = *self.stage() else {
            return false;
        };
        matches!(self.requests.outcomes.list[outcome], batch::Outcome::Replayed(_))
    }

    /// Returns `None` if the outcome did not come from the log.
    #[inline(always)]
    pub fn log_position(self) -> Option<LogPosition> {
        let ItemStage::Counted(outcome) = *self.stage() else {
            return None;
        };
        let logged = match &self.requests.applied[..] {
            [] => return None,
            batches => batches.iter().find(|logged| logged.outcomes.contains(&outcome))?,
        };
        let position = logged.start.position + (outcome - logged.outcomes.start) as u32;
        Some(LogPosition { position, ..logged.start })
    }

    #[inline(always)]
    pub fn outcome(self) -> ItemOutcome<'a> {
        if let ItemStage::Counted(outcome) = *self.stage()
            && let batch::Outcome::Decided(decision) = self.engine_outcome(outcome)
        {
            return self.decided(decision, self.requests.outcomes.readings(outcome));
        }
        cold_path();
        self.requests.item(self.index).uncommon_outcome()
    }

    #[inline]
    fn decided(self, decision: &'a Decision, readings: &'a [Reading]) -> ItemOutcome<'a> {
        let limits = if readings.is_empty() { &[] } else { self.limits() };
        ItemOutcome::Decided { decision, readings, limits }
    }

    /// Returns the outcome at an index that the item's stage has named.
    #[inline]
    pub(in crate::check) fn engine_outcome(self, outcome: usize) -> &'a batch::Outcome {
        &self.requests.outcomes.list[outcome]
    }

    /// Returns the readings of the outcome at an index that the item's stage has named.
    #[inline]
    pub(in crate::check) fn readings_at(self, outcome: usize) -> &'a [Reading] {
        self.requests.outcomes.readings(outcome)
    }

    #[inline(never)]
    fn uncommon_outcome(self) -> ItemOutcome<'a> {
        let item = self.item;
        let outcome = match *item.stage() {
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
                self.decided(decision, readings)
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
        match *self.stage() {
            ItemStage::Counted(outcome) => self.requests.outcomes.readings(outcome),
            _ => &[],
        }
    }

    /// Returns the outcome of one part of a [`Requests::check_together`]. If a rule decided the
    /// whole check, no part has readings.
    pub fn part(self, loaded: &'a LoadedPolicy, part: usize) -> PartOutcome<'a> {
        let Item { operation: Operation::Check { parts, resolved, .. }, charges, .. } = self.item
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

    /// Renders a check's response as an HTTP status, headers and body. Returns `None`, and writes
    /// nothing, if the item is not a check of a handle or is still pending.
    pub fn render(self, loaded: &LoadedPolicy, out: &mut impl ReplyWriter) -> Option<()> {
        let handle = self.handle(loaded)?;
        let identities = &loaded.identities;
        match self.outcome() {
            ItemOutcome::Decided { decision, readings, limits } => {
                return self.render_decision(loaded, decision, readings, limits, out);
            }
            ItemOutcome::FailedOpen(_) => handle.render_unavailable(WhenUnavailable::Allow, out),
            ItemOutcome::Failed(CheckError::Resolve(_)) => {
                self.with_unusable_request(|request| {
                    handle.render_bad_request(request, identities, out)
                });
            }
            ItemOutcome::Failed(_) => handle.render_unavailable(WhenUnavailable::Deny, out),
            _ => return None,
        }
        Some(())
    }

    /// Like [`Self::render`], with the fields of the item's [`ItemOutcome::Decided`].
    #[inline(always)]
    pub fn render_decision(
        self,
        loaded: &LoadedPolicy,
        decision: &Decision,
        readings: &[Reading],
        limits: &[u16],
        out: &mut impl ReplyWriter,
    ) -> Option<()> {
        let handle = self.handle(loaded)?;
        if handle.try_render_numbers(decision, readings, out).is_some() {
            return Some(());
        }
        self.render_templates(handle, loaded, decision, readings, limits, out)
    }

    #[inline(never)]
    fn render_templates(
        self,
        handle: &Handle,
        loaded: &LoadedPolicy,
        decision: &Decision,
        readings: &[Reading],
        limits: &[u16],
        out: &mut impl ReplyWriter,
    ) -> Option<()> {
        let resolved = self.resolved()?;
        let part = handle.reply_shows_request().then(|| self.binding_part(decision.binding));
        self.requests.inputs.with_request_or_empty(
            part.flatten(),
            #[inline(always)]
            |request| {
                let requester = Requester { request, identities: &loaded.identities };
                handle.render(resolved, limits, requester, decision, readings, out);
            },
        );
        Some(())
    }

    /// Returns the receipt of a reservation step, or `None` if nothing was reserved because the
    /// item was denied or no limit decided.
    #[inline]
    pub fn receipt(self) -> Option<&'a Receipt> {
        let ItemStage::Counted(outcome) = *self.stage() else {
            return None;
        };
        self.requests.outcomes.receipt(outcome)
    }
}

impl Requests {
    /// Stores an outcome that did not come from the log, and returns the outcome's index.
    #[inline]
    pub(crate) fn record_outcome(
        &mut self,
        index: usize,
        outcome: batch::Outcome,
        readings: &[Reading],
    ) -> usize {
        let number = self.outcomes.list.len();
        self.outcomes.push(outcome, readings);
        self.items[index].set_outcome(number);
        number
    }

    /// Like [`Self::record_outcome`], for a command that this node's state has applied.
    #[inline]
    pub(crate) fn record_details(
        &mut self,
        index: usize,
        outcome: batch::Outcome,
        details: &mut CommandDetails,
    ) -> usize {
        let number = self.outcomes.list.len();
        self.outcomes.push_applied(outcome, details);
        self.items[index].set_outcome(number);
        number
    }

    /// Passes the ordinary checks from `indexes.start` on to `apply`, until one gets no new decision.
    /// `apply` appends an outcome and returns whether it is such a decision, or returns `None`.
    #[inline(always)]
    pub(crate) fn apply_checks(
        &mut self,
        indexes: Range<usize>,
        mut apply: impl FnMut(&Item, Option<&RequestId>, &[Charge], &mut Outcomes) -> Option<bool>,
    ) {
        let Self { items, charges, outcomes, .. } = self;
        for item in &mut items[indexes] {
            let Some(intent) = item.new_ordinary_check() else { break };
            let id = if let Intent::ChargeOnce(id) = intent { Some(id) } else { None };
            let outcome = outcomes.list.len();
            let Some(is_decided) = apply(item, id, &charges[item.charges.clone()], outcomes) else {
                break;
            };
            item.set_outcome(outcome);
            if !is_decided {
                break;
            }
        }
    }

    /// Finishes the items from `indexes.start` on that have an outcome other than a refusal. Returns
    /// their indexes, and whether any of them costs nothing on some limit.
    #[inline]
    pub(crate) fn finish_applied(&mut self, indexes: Range<usize>) -> (Range<usize>, bool) {
        let (mut finished, mut has_zero_cost) = (indexes.start..indexes.start, false);
        for item in &mut self.items[indexes] {
            let ItemStage::Applied(outcome) = *item.stage() else { break };
            if let batch::Outcome::Refused(_) = self.outcomes.list[outcome] {
                break;
            }
            item.finish(outcome);
            has_zero_cost |= item.resolved().is_some_and(|resolved| resolved.has_zero_cost);
            finished.end += 1;
        }
        (finished, has_zero_cost)
    }

    /// Returns the finished items at the start of `indexes`, each with the index of its outcome.
    #[inline(always)]
    pub(crate) fn finished(
        &self,
        indexes: Range<usize>,
    ) -> impl Iterator<Item = (ItemView<'_>, usize)> {
        let items = self.items[indexes.clone()].iter().zip(indexes.start..);
        items.map_while(
            #[inline(always)]
            |(item, index)| {
                Some((ItemView { requests: self, item, index }, item.counted_outcome()?))
            },
        )
    }

    #[inline(always)]
    pub(crate) fn record_share_decision(
        &mut self,
        index: usize,
        decision: Decision,
        readings: &[Reading],
    ) {
        self.has_share_decisions = true;
        self.items[index].mark_from_share();
        self.record_outcome(index, batch::Outcome::Decided(decision), readings);
    }

    /// Returns the engine's outcomes, in the order in which the items were applied.
    #[inline]
    pub(crate) fn outcomes(&self) -> &[batch::Outcome] {
        &self.outcomes.list
    }

    /// Advances the submitted items according to the result of their command batch.
    pub(crate) fn record_applied(&mut self, result: Result<AppliedBatch, SubmitError>) -> Requeued {
        let from = self.outcomes.list.len();
        let result = result.map(|AppliedBatch { outcomes, index, position }| {
            let range = from..from + outcomes.list.len();
            let now = outcomes.now;
            self.outcomes.append(outcomes);
            let start = LogPosition { index, position, now };
            self.applied.push(AppliedBatchRange { outcomes: range.clone(), start });
            range
        });

        // A batch has the earliest deadline of its items. The other items are submitted again.
        let missed_deadline = matches!(result, Err(SubmitError::DeadlineExceeded)).then(|| {
            let submitted =
                self.items.iter().filter(|item| matches!(item.stage(), ItemStage::Submitted(_)));
            submitted.filter_map(Item::deadline).min()
        });

        let mut requeued = Requeued { has_items: false, flush_wait: None };
        for item in &mut self.items {
            let ItemStage::Submitted(number) = *item.stage() else { continue };
            let outcome = from + number;
            let cause = match &result {
                Ok(range) if range.contains(&outcome) => match self.outcomes.list[outcome] {
                    batch::Outcome::AwaitingFlush(wait) if item.try_requeue_for_shares() => {
                        requeued.has_items = true;
                        requeued.flush_wait = Some(wait.merge(requeued.flush_wait));
                        continue;
                    }
                    batch::Outcome::AwaitingFlush(_) => SubmitError::Overloaded,
                    _ => {
                        item.set_outcome(outcome);
                        continue;
                    }
                },
                Ok(_) => SubmitError::UnknownOutcome,
                Err(_) if missed_deadline.is_some_and(|at| at != item.deadline()) => {
                    requeued.has_items = true;
                    item.requeue();
                    continue;
                }
                Err(cause) => *cause,
            };
            item.reject(CheckError::Undecided(cause));
        }
        self.end_probe();
        requeued
    }

    /// Completes the decision of the counted check at `index` with [`Handle::finish`]. `context`
    /// gets the time at which the check was resolved.
    pub(crate) fn finish_check<'c>(
        &mut self,
        index: usize,
        loaded: &LoadedPolicy,
        context: impl FnOnce(Now) -> Context<'c>,
        scratch: &mut Scratch,
    ) {
        let Self { items, inputs, charges, limits, outcomes, calendar_time, .. } = self;
        let item = &items[index];
        let Some(resolved) = item.resolved() else { return };
        let Some(handle) = loaded.policy.handle(item.handle) else { return };
        let decided = item.counted_outcome().and_then(|outcome| outcomes.decision_mut(outcome));
        let Some((decision, readings)) = decided else { return };

        let with_request: WithRequest<'_> = &|position, visit| {
            let mut parts = inputs.parts[item.parts()].iter();
            if let Some(part) = parts.find(|part| part.has_charge(item.charges.start + position)) {
                inputs.with_request(part, visit);
            }
        };
        let check = ResolvedCheck { resolved, charges, limits, with_request };
        let context = context(calendar_time.unwrap_or(decision.now));
        handle.finish(check, &context, scratch, decision, readings);
    }

    #[inline]
    pub(crate) fn has_any_fallback_charges(&self) -> bool {
        !self.fallback_charges.is_empty()
    }

    /// Returns whether the outcome at this index is a decision that does not allow its request.
    #[inline]
    pub(crate) fn is_denied(&self, outcome: usize) -> bool {
        matches!(
            self.outcomes.list.get(outcome),
            Some(batch::Outcome::Decided(decision) | batch::Outcome::Replayed(decision))
                if decision.verdict != Verdict::Allow
        )
    }

    /// Fails every item that sets counters, because the change could not be written to disk.
    pub(crate) fn fail_unsaved_sets(&mut self, not_saved: NotSaved) {
        for item in &mut self.items {
            if let Operation::Amend { amend: Amend::Set(_), .. }
            | Operation::AmendInline(Amend::Set(_), _) = item.operation
            {
                item.fail(CheckError::NotSaved(not_saved));
            }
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
