//! The outcomes of [items]. This file records those from the cluster's log. The frontends read all
//! outcomes here, and write them in their protocols.
//!
//! [items]: crate::ItemView

use tollkeeper_engine::batch::{self, AppliedBatch, SubmitError};
use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::decision::{Decision, Reading, Verdict, binding_index};
use tollkeeper_engine::local::LocalAdmission;
use tollkeeper_engine::quota::QuotaError;
use tollkeeper_engine::reservation::Receipt;
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_policy::{RenderedReply, Requester, RuleEffect, WhenUnavailable};

use crate::operator::change_queue::NotSaved;
use crate::{CheckError, LoadedPolicy};

use super::{AppliedBatchRange, Item, ItemStage, ItemView, Operation, Requests};

/// How often an item may wait for shareholders. It usually waits once for each of its counters at
/// most.
const SHARE_WAITS_MAX: u8 = 100;

/// The outcome of an item.
#[derive(Clone, Copy, Debug)]
pub enum ItemOutcome<'a> {
    /// A check or a peek was decided.
    Decided {
        /// Allowed or denied, and by which charge.
        decision: &'a Decision,
        /// The counter of each charge, in their order. Empty if a rule of the policy decided.
        readings: &'a [Reading],
        /// For each reading the index of its limit in the handle. Empty for inline limits.
        limits: &'a [u16],
    },
    /// No decision was possible, and `when_unavailable` lets the request pass.
    FailedOpen(CheckError),
    /// No decision was possible, or the request does not fit the policy. It is denied.
    Failed(CheckError),
    /// This many counters were amended. The readings show them afterwards. If the request was a
    /// repeated one, nothing was amended now, and there are no readings.
    Amended(usize, &'a [Reading]),
    /// What came of a [`Requests::update_reservation`].
    Reservation(&'a Receipt),
    /// A permit was released. It had this many units.
    Released(u64),
    /// A permit was renewed for this long. `None`: it had expired or been released.
    Renewed(Option<Nanos>),
    /// The client asked for a lease outside the allowed range.
    BadLease(QuotaError),
    /// A session with this number was opened.
    SessionOpened(u64),
    /// Not decided yet.
    Pending,
}

/// The outcome of one part of a check.
#[derive(Clone, Copy, Debug)]
pub enum PartOutcome<'a> {
    /// The part was decided.
    Decided {
        /// The counters of its limits. Empty if a rule answered, or if no limit applies.
        readings: &'a [Reading],
        /// For each reading the index of its limit in the handle.
        limits: &'a [u16],
        /// What the rule did that matched the part, if one did.
        rule: Option<RuleEffect>,
    },
    /// No decision was made, or one of the parts does not fit the policy.
    Undecided,
}

/// Where in the cluster's log a request was decided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogPosition {
    /// The index of the entry.
    pub index: u64,
    /// How many commands of the entry came before the request.
    pub position: u32,
    /// The time of the entry.
    pub now: Now,
}

impl<'a> ItemView<'a> {
    /// If this node has decided the item by itself: why there was no exact decision.
    #[inline]
    pub fn fallback_cause(self) -> Option<CheckError> {
        let item = self.requests.items.get(self.index)?;
        item.fallback_cause.filter(|_| matches!(item.stage, ItemStage::Counted(_)))
    }

    /// As [`ItemView::fallback_cause`], but only if the node has allowed the item. Frontends mark
    /// that as they mark the item that failed open.
    #[inline]
    pub fn fallback_allow_cause(self) -> Option<CheckError> {
        let error = self.fallback_cause()?;
        let ItemOutcome::Decided { decision, .. } = self.outcome() else { return None };
        (decision.verdict == Verdict::Allow).then_some(error)
    }

    /// Whether a check was allowed from this node's memory, before the cluster's log had it.
    pub fn is_from_share(self) -> bool {
        self.requests.items.get(self.index).is_some_and(|item| item.is_from_share)
    }

    /// Whether the item was done before, and so was not charged again.
    #[inline]
    pub fn is_replay(self) -> bool {
        let ItemStage::Counted(outcome) = self.stored().stage else {
            return false;
        };
        matches!(self.requests.outcomes.list[outcome], batch::Outcome::Replayed(_))
    }

    /// Where the cluster's log decided the item. `None` if the log did not decide it.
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

    /// The outcome of the item.
    #[inline]
    pub fn outcome(self) -> ItemOutcome<'a> {
        let Some(item) = self.requests.items.get(self.index) else { return ItemOutcome::Pending };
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

    /// The counters by which the item was decided.
    #[inline]
    pub fn readings(self) -> &'a [Reading] {
        match self.requests.items.get(self.index).map(|item| item.stage) {
            Some(ItemStage::Counted(outcome)) => self.requests.outcomes.readings(outcome),
            _ => &[],
        }
    }

    /// The outcome of one part of a [`Requests::check_together`].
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

        // If a rule denied the whole check, there are no readings.
        let from = resolved_part.charges().start - charges.start;
        let range =
            if whole.rule.is_some() { 0..0 } else { from..from + resolved_part.charges().len() };
        let readings = readings.get(range.clone()).unwrap_or_default();
        PartOutcome::Decided { readings, limits: limits.get(range).unwrap_or_default(), rule }
    }

    /// Writes the answer to a check as an HTTP status, headers and body. Returns `None` if the item
    /// is no check of a handle, or is not decided.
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

    /// The receipt of the item. `None` if it reserved nothing: it was denied, or no limit decided.
    #[inline]
    pub fn receipt(self) -> Option<&'a Receipt> {
        let ItemStage::Counted(outcome) = self.requests.items.get(self.index)?.stage else {
            return None;
        };
        self.requests.outcomes.receipt(outcome)
    }
}

impl Requests {
    /// Records the outcomes of the group that was submitted last.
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
                // The group was not performed, and this item has more time.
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

    /// Completes the outcome of an item, if it is a check that was free for some limit.
    #[inline]
    pub(crate) fn add_free_readings(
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

    /// Marks all items that set counters as failed, because the change could not be saved.
    pub(crate) fn fail_unsaved_sets(&mut self, not_saved: NotSaved) {
        for item in &mut self.items {
            if let Operation::Amend { amend: Amend::Set(_), .. }
            | Operation::AmendInline(Amend::Set(_), _) = item.operation
            {
                item.stage = ItemStage::Failed(CheckError::NotSaved(not_saved));
            }
        }
    }

    fn item_limits<'a>(&'a self, item: &'a Item, readings: &[Reading]) -> &'a [u16] {
        match &item.operation {
            Operation::CheckOne { limit, .. } => core::slice::from_ref(limit),
            Operation::Check { resolved: Some(resolved), .. } if !readings.is_empty() => {
                &self.limits[resolved.limits()]
            }
            _ => &[],
        }
    }

    /// Whether private counters have admitted charges of an item.
    #[inline]
    pub(crate) fn has_fallback_charges(&self, index: usize) -> bool {
        self.fallback_charges.iter().any(|fallback_charges| fallback_charges.item == index)
    }

    /// Puts the readings of private counters into an item's outcome, unless that is a denial.
    /// Returns false only for a denial: an outcome without a decision, such as a report's, passes.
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

    /// Takes what private counters have admitted for an item.
    pub(crate) fn drain_fallback_admissions(
        &mut self,
        index: usize,
    ) -> impl Iterator<Item = LocalAdmission> {
        self.fallback_charges
            .extract_if(.., move |private| private.item == index)
            .map(|private| private.admission)
    }
}
