//! Command batches and their outcomes.
//!
//! One Raft round per request would be slow, so a cluster replicates the commands from one socket
//! read together, as a *command batch*. All nodes apply the same batches in the same order and with
//! the same timestamps, which keeps their states equal. A standalone node applies commands as they
//! arrive.

use alloc::vec::Vec;
use core::hint::cold_path;
use core::mem::take;
use core::ops::Range;

use super::billing::adjustment::LimitAdjustment;
use super::charge::Charge;
use super::decision::{Decision, Reading, Verdict, binding_index, readings_at};
use super::growth_budget::{GrowthBudget, TotalsHeadroom};
use super::reservation::{Receipt, Step};
use super::shares::BatchWaits;
use super::store::CallOutcome;
use super::table::DecisionClock;
use super::time::Now;

pub use super::command::{Command, Outcome};

/// The maximum number of commands in a batch.
pub const COMMANDS_MAX: usize = 4096;

/// Reserved command indexes that encode a [`GrowthBudget`] in a log entry.
///
/// The leader records the budget as a refusal at one of these indexes, with the budget's maximum as
/// the word of its shortage, or 0 for no maximum. Release 0.3.0 understands only the first two
/// indexes, and no maximum. Release 0.4.0 understands the first three.
pub const GROWTH_BUDGET_INDEXES: [(usize, TotalsHeadroom); 4] = [
    (COMMANDS_MAX, TotalsHeadroom::Known),
    (COMMANDS_MAX + 1, TotalsHeadroom::None),
    (COMMANDS_MAX + 2, TotalsHeadroom::Any),
    (COMMANDS_MAX + 3, TotalsHeadroom::BillingOnly),
];

/// The policy version of a batch that does not depend on the policy, and so is never stale.
pub const ANY_POLICY: u64 = u64::MAX - 2;

/// The resolved commands from one socket read, which are replicated together and applied in order.
///
/// The operands of all commands are concatenated in `charges`, `steps` and `payload`, in the order
/// of the commands.
#[derive(Clone, Debug, Default)]
pub struct CommandBatch {
    pub commands: Vec<Command>,
    pub charges: Vec<Charge>,
    /// One step for each [`Command::Reservation`].
    pub steps: Vec<Step>,
    /// The bytes of store commands and totals events.
    pub payload: Vec<u8>,
    /// Whether the sender needs the outcomes however late they arrive, because a bill or a refund
    /// depends on them. Not replicated.
    pub wants_late_outcomes: bool,
}

/// The parts of a [`CommandBatch`] that belong to one command.
#[derive(Clone, Copy, Debug, Default)]
pub struct Operands<'a> {
    pub charges: &'a [Charge],
    /// Required for a [`Command::Reservation`].
    pub step: Option<&'a Step>,
    pub payload: &'a [u8],
}

/// What applying one command produces besides its [`Outcome`].
#[derive(Debug, Default)]
pub struct CommandDetails {
    pub readings: Vec<Reading>,
    pub receipt: Option<Receipt>,
    pub call_outcomes: Vec<CallOutcome>,
    /// The reply from the command's record of effects.
    pub reply: Vec<u8>,
    pub adjustments: Vec<LimitAdjustment>,
    /// An input: the caller sets the budget before it applies the next command.
    pub growth_budget: GrowthBudget,
    /// The earlier commands of the batch that are waiting for quota share holders.
    pub(super) waits: BatchWaits,
}

/// The results of a batch, indexed by command.
#[derive(Clone, Debug, Default)]
pub struct Outcomes {
    /// The time at which all commands were applied.
    pub now: Now,
    /// One outcome for each command.
    pub list: Vec<Outcome>,
    /// The outcomes of the store calls of the last command that made any.
    pub call_outcomes: Vec<CallOutcome>,
    /// The reply from the last record of effects.
    pub reply: Vec<u8>,
    /// May end with outdated readings, which the next checks overwrite in place.
    readings: Vec<Reading>,
    /// For each command, its range of `readings`.
    reading_ranges: Vec<Range<usize>>,
    /// The end of the last range.
    readings_end: usize,
    /// Each receipt with the index of its command, sorted by that index.
    receipts: Vec<(usize, Receipt)>,
    /// Each change with the index of its command.
    adjustments: Vec<(usize, LimitAdjustment)>,
}

impl Outcomes {
    #[inline(always)]
    pub fn push(&mut self, outcome: Outcome, readings: &[Reading]) {
        let start = self.readings_end;
        readings_at(&mut self.readings, start, readings.len()).copy_from_slice(readings);
        self.list.push(outcome);
        self.readings_end += readings.len();
        self.reading_ranges.push(start..self.readings_end);
    }

    /// Appends the outcome of a check with no permit or delay, if `check` returns a verdict. `check`
    /// fills in `count` readings.
    #[inline(always)]
    pub(crate) fn try_push_check<F: FnMut() -> Now>(
        &mut self,
        count: usize,
        clock: &DecisionClock<F>,
        check: impl FnOnce(&mut [Reading]) -> Option<Verdict>,
    ) -> Option<()> {
        let start = self.readings_end;
        let readings = readings_at(&mut self.readings, start, count);
        let verdict = check(readings)?;
        let binding = binding_index(verdict, readings);
        self.readings_end = start + count;
        self.reading_ranges.push(start..start + count);
        // Unlike `push`, this builds the outcome in place.
        let outcome = || Outcome::Decided(Decision::plain(verdict, binding, clock.now()));
        self.list.extend(core::iter::once_with(outcome));
        Some(())
    }

    /// Appends `outcome`, and moves or copies the rest of the command's results out of `details`.
    #[inline(always)]
    pub fn push_applied(&mut self, outcome: Outcome, details: &mut CommandDetails) {
        let has_more = matches!(outcome, Outcome::StoreApplied(_))
            || details.receipt.is_some()
            || !details.adjustments.is_empty();
        if has_more {
            cold_path();
            self.take_details(matches!(outcome, Outcome::StoreApplied(_)), details);
        }
        self.push(outcome, &details.readings);
    }

    /// Moves the results that few commands have out of `details`, for the next outcome.
    #[inline(never)]
    fn take_details(&mut self, has_store_calls: bool, details: &mut CommandDetails) {
        if has_store_calls {
            self.call_outcomes = take(&mut details.call_outcomes);
            self.reply = take(&mut details.reply);
        }
        let index = self.list.len();
        if let Some(receipt) = details.receipt.take() {
            self.receipts.push((index, receipt));
        }
        self.adjustments.extend(details.adjustments.drain(..).map(|change| (index, change)));
    }

    /// Returns the decision and readings of command `index`, so that the caller can change how they
    /// are reported. `None` if the outcome is not a decision.
    pub fn decision_mut(&mut self, index: usize) -> Option<(&mut Decision, &mut [Reading])> {
        let (Outcome::Decided(decision) | Outcome::Replayed(decision)) =
            self.list.get_mut(index)?
        else {
            return None;
        };
        Some((decision, self.readings.get_mut(self.reading_ranges.get(index)?.clone())?))
    }

    pub(super) fn reserve(&mut self, batch: &CommandBatch) {
        self.list.reserve(batch.commands.len());
        self.reading_ranges.reserve(batch.commands.len());
        let start = self.readings_end;
        readings_at(&mut self.readings, start, batch.charges.len());
    }

    #[inline]
    pub fn receipt(&self, index: usize) -> Option<&Receipt> {
        let position = self.receipts.binary_search_by_key(&index, |(command, _)| *command).ok()?;
        let (_, receipt) = &self.receipts[position];
        Some(receipt)
    }

    pub fn adjustments(&self, index: usize) -> impl Iterator<Item = &LimitAdjustment> {
        self.adjustments
            .iter()
            .filter(move |(command, _)| *command == index)
            .map(|(_, change)| change)
    }

    pub fn append(&mut self, other: Self) {
        if self.list.is_empty() {
            *self = other;
            return;
        }

        let commands_before = self.list.len();
        for (index, receipt) in other.receipts {
            self.receipts.push((commands_before + index, receipt));
        }
        for (index, change) in other.adjustments {
            self.adjustments.push((commands_before + index, change));
        }

        let readings_before = self.readings_end;
        self.readings.truncate(readings_before);
        self.now = other.now;
        self.list.extend(other.list);
        self.readings.extend(other.readings);
        self.readings_end += other.readings_end;
        let shift =
            |range: Range<usize>| readings_before + range.start..readings_before + range.end;
        self.reading_ranges.extend(other.reading_ranges.into_iter().map(shift));
    }

    #[inline]
    pub fn clear(&mut self) {
        self.list.clear();
        self.reading_ranges.clear();
        self.readings_end = 0;
        self.receipts.clear();
        self.adjustments.clear();
    }

    #[inline]
    pub fn readings(&self, index: usize) -> &[Reading] {
        self.reading_ranges.get(index).map_or(&[], |range| &self.readings[range.clone()])
    }
}

/// The reason why a batch has no outcomes. Nothing was charged, except possibly after
/// [`UnknownOutcome`](Self::UnknownOutcome).
///
/// Each variant's comment begins with who must act, as in [`Refusal`](crate::decision::Refusal).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubmitError {
    /// Us: the policy or a calendar window changed before the decision. The requests must be
    /// resolved again.
    StalePolicy,
    /// Operator: no leader is in contact with a quorum.
    NoQuorum,
    /// Operator: the leader has the batch but did not respond in time. The batch may still be
    /// applied.
    UnknownOutcome,
    /// Operator: too many requests are waiting, or the batch is too large.
    Overloaded,
    /// Caller: the deadline passed before the request was sent to the leader.
    DeadlineExceeded,
    /// Operator: the node is shutting down.
    Stopping,
    /// Operator: a member of the cluster does not support this kind of request yet.
    UnsupportedByMember,
    /// Operator: earlier requests have already waited longer for the log than this request can.
    SlowLog,
}

impl SubmitError {
    pub const fn describe(self) -> &'static str {
        match self {
            Self::StalePolicy => {
                "the policy or the window changed before the decision; nothing was charged, ask again"
            }
            Self::NoQuorum => "no leader is in contact with a majority; nothing was charged",
            Self::UnknownOutcome => {
                "the leader did not answer in time; the request may still be charged"
            }
            Self::Overloaded => "too many requests are waiting at this node; nothing was charged",
            Self::DeadlineExceeded => "the request's deadline passed before it was decided",
            Self::UnsupportedByMember => {
                "a node runs a version that cannot do this; upgrade all nodes first"
            }
            Self::SlowLog => "the log does not answer this node in time; nothing was charged",
            Self::Stopping => "the node is stopping; nothing was charged",
        }
    }
}

/// A node's prediction of the Raft log's latency, based on the batches that are waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogHealth {
    Healthy,
    /// The log will not respond before the caller times out.
    Late(SubmitError),
    /// The log has been unresponsive for so long that no caller should wait.
    Stalled(SubmitError),
}

/// A batch's outcomes, and its location in the Raft log.
#[derive(Clone, Debug, Default)]
pub struct AppliedBatch {
    pub outcomes: Outcomes,
    /// The index of the log entry.
    pub index: u64,
    /// The number of commands that precede the batch in the entry.
    pub position: u32,
}

impl AppliedBatch {
    /// Returns the result that a range of checks would have had as a batch of their own.
    pub fn slice(&self, checks: Range<usize>) -> Self {
        let all = &self.outcomes;
        let position = self.position + checks.start as u32;
        let ranges = &all.reading_ranges[checks.clone()];
        let first = ranges.first().map_or(0, |range| range.start);
        let readings = first..ranges.last().map_or(first, |range| range.end);

        let outcomes = Outcomes {
            now: all.now,
            list: all.list[checks].to_vec(),
            readings_end: readings.len(),
            readings: all.readings[readings].to_vec(),
            reading_ranges: ranges
                .iter()
                .map(|range| range.start - first..range.end - first)
                .collect(),
            ..Outcomes::default()
        };
        Self { outcomes, index: self.index, position }
    }
}

impl CommandBatch {
    /// Creates a batch with a single store command.
    pub fn for_store(command: Command, payload: Vec<u8>) -> Self {
        Self { commands: vec![command], payload, ..Self::default() }
    }

    pub fn clear(&mut self) {
        self.payload.clear();
        self.commands.clear();
        self.charges.clear();
        self.steps.clear();
        self.wants_late_outcomes = false;
    }

    #[inline]
    pub fn push(&mut self, command: Command, operands: Operands<'_>) {
        self.commands.push(command);
        self.charges.extend_from_slice(operands.charges);
        if let Some(step) = operands.step {
            self.steps.push(step.clone());
        }
        if !operands.payload.is_empty() {
            self.payload.extend_from_slice(operands.payload);
        }
    }

    /// Appends a command that carries encoded totals events, unless `events` is empty.
    pub fn push_events(&mut self, events: &[u8]) {
        if !events.is_empty() {
            let command = Command::TotalsEvents { bytes: events.len() as u32 };
            self.push(command, Operands { payload: events, ..Operands::default() });
        }
    }

    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (Command, Operands<'_>)> {
        self.iter_ref().map(|(command, operands)| (*command, operands))
    }

    /// Like [`Self::iter`], but does not copy the commands.
    #[inline(always)]
    pub fn iter_ref(&self) -> impl Iterator<Item = (&Command, Operands<'_>)> {
        let mut charges = &self.charges[..];
        let mut steps = self.steps.iter();
        let mut payload = &self.payload[..];

        self.commands.iter().map(
            #[inline(always)]
            move |command| {
                let mut operands = Operands::default();
                let count = match *command {
                    Command::Check { charges, .. } => charges.into(),
                    Command::Call { bytes, .. }
                    | Command::Evaluate { bytes, .. }
                    | Command::Effects { bytes }
                    | Command::TotalsEvents { bytes } => {
                        operands.payload = payload.split_off(..bytes as usize).unwrap_or_default();
                        0
                    }
                    Command::Reservation { charges, .. } => {
                        operands.step = steps.next();
                        charges.into()
                    }
                    _ => command.charges(),
                };
                operands.charges = charges.split_off(..count).unwrap_or_default();
                (command, operands)
            },
        )
    }
}
