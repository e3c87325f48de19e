//! Groups of commands, and their outcomes.
//!
//! A node without a cluster applies commands as they come. In a cluster, the commands of one read
//! of a connection travel as one group. Every node applies the group when it applies the log entry.
//! All nodes apply the same groups in the same order at the same times, so their states stay equal.
//!
//! See also [notes] and [the store].
//!
//! [notes]: crate::billing::totals::TotalsEvent
//! [the store]: crate::store

use alloc::vec::Vec;
use core::mem::take;
use core::ops::Range;

use super::billing::adjustment::LimitAdjustment;
use super::charge::Charge;
use super::decision::{Decision, Reading};
use super::growth_budget::{GrowthBudget, TotalsHeadroom};
use super::reservation::{Receipt, Step};
use super::shares::BatchWaits;
use super::store::CallOutcome;
use super::time::Now;

pub use super::command::{Command, Outcome};

/// The most commands in one group.
pub const COMMANDS_MAX: usize = 4096;

/// Indexes beyond those of all commands. A leader states an [`GrowthBudget`] as a refusal at one of
/// them, with the allowance's maximum in `keys_max`. Release 0.3.0 knows only the first two, and no
/// maximum. 0.4.0 knows the first three.
pub const GROWTH_BUDGET_INDEXES: [(usize, TotalsHeadroom); 4] = [
    (COMMANDS_MAX, TotalsHeadroom::Known),
    (COMMANDS_MAX + 1, TotalsHeadroom::None),
    (COMMANDS_MAX + 2, TotalsHeadroom::Any),
    (COMMANDS_MAX + 3, TotalsHeadroom::BillingOnly),
];

/// Stands for the version of the policy in a group that means the same under every policy.
pub const ANY_POLICY: u64 = u64::MAX - 2;

/// The resolved requests of one read of a connection.
#[derive(Clone, Debug, Default)]
pub struct CommandBatch {
    /// The commands, in order.
    pub commands: Vec<Command>,
    /// The charges of all commands, one command's after the other's.
    pub charges: Vec<Charge>,
    /// The step of each [`Command::Reservation`], in their order.
    pub steps: Vec<Step>,
    /// The bytes of all commands for the store, and of notes.
    pub payload: Vec<u8>,
    /// Whether its sender wants the outcomes however late they come, because a bill depends on
    /// them. This is not in the log.
    pub wants_late_outcomes: bool,
}

/// What a command works on.
#[derive(Clone, Copy, Debug, Default)]
pub struct Operands<'a> {
    /// The command's part of the group's charges.
    pub charges: &'a [Charge],
    /// The step, which every [`Command::Reservation`] must have.
    pub step: Option<&'a Step>,
    /// The bytes of a command for the store, or of notes.
    pub payload: &'a [u8],
}

/// What the last command gave besides its outcome.
#[derive(Debug, Default)]
pub struct CommandDetails {
    /// The readings of its counters.
    pub readings: Vec<Reading>,
    /// The receipt of its reservation.
    pub receipt: Option<Receipt>,
    /// What came of its calls of the store.
    pub call_outcomes: Vec<CallOutcome>,
    /// The answer in its record of effects.
    pub reply: Vec<u8>,
    /// What it has changed, if it is an adjustment.
    pub adjustments: Vec<LimitAdjustment>,
    /// The memory for the next command. Whoever applies it sets this.
    pub growth_budget: GrowthBudget,
    /// The commands before it that wait for [shareholders](crate::shares::Shareholder).
    pub(super) waits: BatchWaits,
}

/// The outcomes of a group.
#[derive(Clone, Debug, Default)]
pub struct Outcomes {
    /// The time at which all commands were applied.
    pub now: Now,
    /// The outcome of each command.
    pub list: Vec<Outcome>,
    /// What came of the calls of the store in the last command that had any.
    pub call_outcomes: Vec<CallOutcome>,
    /// The answer in the last record of effects.
    pub reply: Vec<u8>,
    /// The readings of all commands, one command's after the other's.
    readings: Vec<Reading>,
    /// Where the readings of each command end.
    reading_ends: Vec<usize>,
    /// The receipts of reservations, each with its command's index.
    receipts: Vec<(usize, Receipt)>,
    /// What adjustments have changed, each with its command's index.
    adjustments: Vec<(usize, LimitAdjustment)>,
}

impl Outcomes {
    /// Adds the outcome of the next command.
    pub fn push(&mut self, outcome: Outcome, readings: &[Reading]) {
        self.list.push(outcome);
        self.readings.extend_from_slice(readings);
        self.reading_ends.push(self.readings.len());
    }

    /// Adds the outcome of the next command, and takes its details.
    #[inline]
    pub fn push_applied(&mut self, outcome: Outcome, details: &mut CommandDetails) {
        if let Outcome::StoreApplied(_) = outcome {
            self.call_outcomes = take(&mut details.call_outcomes);
            self.reply = take(&mut details.reply);
        }

        // Few commands have these details. Looking first saves the others a move.
        if details.receipt.is_some()
            && let Some(receipt) = details.receipt.take()
        {
            self.receipts.push((self.list.len(), receipt));
        }
        if !details.adjustments.is_empty() {
            let index = self.list.len();
            self.adjustments.extend(details.adjustments.drain(..).map(|change| (index, change)));
        }

        self.push(outcome, &details.readings);
    }

    /// The decision of a command and its readings, for a caller that changes how they are shown.
    pub fn decision_mut(&mut self, index: usize) -> Option<(&mut Decision, &mut [Reading])> {
        let (Outcome::Decided(decision) | Outcome::Replayed(decision)) =
            self.list.get_mut(index)?
        else {
            return None;
        };
        let start = index.checked_sub(1).map_or(0, |before| self.reading_ends[before]);
        Some((decision, self.readings.get_mut(start..*self.reading_ends.get(index)?)?))
    }

    /// Allocates the memory for the outcomes of a group.
    pub(super) fn reserve(&mut self, batch: &CommandBatch) {
        self.list.reserve(batch.commands.len());
        self.reading_ends.reserve(batch.commands.len());
        self.readings.reserve(batch.charges.len());
    }

    /// The receipt of a command, by its index.
    #[inline]
    pub fn receipt(&self, index: usize) -> Option<&Receipt> {
        let position = self.receipts.binary_search_by_key(&index, |(command, _)| *command).ok()?;
        let (_, receipt) = &self.receipts[position];
        Some(receipt)
    }

    /// What an adjustment has changed, by its index.
    pub fn adjustments(&self, index: usize) -> impl Iterator<Item = &LimitAdjustment> {
        self.adjustments
            .iter()
            .filter(move |(command, _)| *command == index)
            .map(|(_, change)| change)
    }

    /// Adds the outcomes of another group.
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

        let readings_before = self.readings.len();
        self.now = other.now;
        self.list.extend(other.list);
        self.readings.extend(other.readings);
        self.reading_ends.extend(other.reading_ends.into_iter().map(|end| readings_before + end));
    }

    /// Removes everything and keeps the memory.
    pub fn clear(&mut self) {
        self.list.clear();
        self.readings.clear();
        self.reading_ends.clear();
        self.receipts.clear();
        self.adjustments.clear();
    }

    /// The readings of a command's counters, by the command's index.
    #[inline]
    pub fn readings(&self, index: usize) -> &[Reading] {
        let start =
            index.checked_sub(1).map_or(Some(0), |before| self.reading_ends.get(before).copied());
        match (start, self.reading_ends.get(index)) {
            (Some(start), Some(end)) => &self.readings[start..*end],
            _ => &[],
        }
    }
}

/// Why a group has no outcomes.
///
/// Each variant begins with who can mend it, as in [`Refusal`](crate::decision::Refusal).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubmitError {
    /// Us: the policy changed before the decision. Nothing was charged; resolve the requests again.
    StalePolicy,
    /// Operator: no leader is in contact with a majority. Nothing was charged.
    NoQuorum,
    /// Operator: the leader has the group and did not answer in time. It may still perform it.
    UnknownOutcome,
    /// Operator: too many requests are waiting, or the group is too large. Nothing was charged.
    Overloaded,
    /// Caller: the request's deadline passed before it was sent to the leader. Nothing was charged.
    DeadlineExceeded,
    /// Operator: the node is stopping. Nothing was charged.
    Stopping,
    /// Operator: a node of the cluster does not know such requests yet. Nothing was charged.
    UnsupportedByMember,
    /// Operator: earlier requests have waited for the log for longer than this one can. Nothing was
    /// charged.
    SlowLog,
}

impl SubmitError {
    /// The reason as a text for people.
    pub const fn describe(self) -> &'static str {
        match self {
            Self::StalePolicy => {
                "the policy changed before the decision; nothing was charged, ask again"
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

/// What a node expects of the log, judging by the groups that wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogHealth {
    /// It will answer in time.
    Healthy,
    /// It will not answer before the caller gives up.
    Late(SubmitError),
    /// It has not answered for so long that no caller should wait.
    Stalled(SubmitError),
}

/// The outcomes of a group, and where in the log it is.
#[derive(Clone, Debug, Default)]
pub struct AppliedBatch {
    /// The outcome of each command.
    pub outcomes: Outcomes,
    /// The index of its log entry.
    pub index: u64,
    /// How many commands of the entry came before it.
    pub position: u32,
}

impl AppliedBatch {
    /// What some checks of the group would have got as a group of their own.
    pub fn slice(&self, checks: Range<usize>) -> Self {
        let all = &self.outcomes;
        let position = self.position + checks.start as u32;
        let first_reading =
            checks.start.checked_sub(1).map_or(0, |before| all.reading_ends[before]);
        let reading_ends = &all.reading_ends[checks.clone()];
        let readings = first_reading..reading_ends.last().copied().unwrap_or(first_reading);

        let outcomes = Outcomes {
            now: all.now,
            list: all.list[checks].to_vec(),
            readings: all.readings[readings].to_vec(),
            reading_ends: reading_ends.iter().map(|end| end - first_reading).collect(),
            ..Outcomes::default()
        };
        Self { outcomes, index: self.index, position }
    }
}

impl CommandBatch {
    /// A group of one command for the store, with its bytes.
    pub fn for_store(command: Command, payload: Vec<u8>) -> Self {
        Self { commands: vec![command], payload, ..Self::default() }
    }

    /// Empties the group and keeps the memory.
    pub fn clear(&mut self) {
        self.payload.clear();
        self.commands.clear();
        self.charges.clear();
        self.steps.clear();
        self.wants_late_outcomes = false;
    }

    /// Adds a command, and copies its operands to the lists of the group.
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

    /// Adds encoded notes as one command, unless there are none.
    pub fn push_events(&mut self, events: &[u8]) {
        if !events.is_empty() {
            let command = Command::TotalsEvents { bytes: events.len() as u32 };
            self.push(command, Operands { payload: events, ..Operands::default() });
        }
    }

    /// The commands in order, each with its operands.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (Command, Operands<'_>)> {
        let mut charges = &self.charges[..];
        let mut steps = self.steps.iter();
        let mut payload = &self.payload[..];

        self.commands.iter().map(move |command| {
            let charges = charges.split_off(..command.charges()).unwrap_or_default();
            let mut operands = Operands { charges, ..Operands::default() };
            match *command {
                Command::Reservation { .. } => operands.step = steps.next(),
                Command::Call { bytes, .. }
                | Command::Evaluate { bytes, .. }
                | Command::Effects { bytes }
                | Command::TotalsEvents { bytes } => {
                    operands.payload = payload.split_off(..bytes as usize).unwrap_or_default();
                }
                _ => {}
            }
            (*command, operands)
        })
    }
}
