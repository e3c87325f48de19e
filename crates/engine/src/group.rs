//! Groups of commands, and their outcomes.
//!
//! A node without a cluster applies commands as they come. In a cluster, the commands of one read
//! of a connection travel as one group. Every node applies the group when it applies the log entry.
//! All nodes apply the same groups in the same order at the same times, so their states stay equal.
//!
//! See also [notes] and [the store].
//!
//! [notes]: crate::billing::totals::Note
//! [the store]: crate::store

use alloc::vec::Vec;
use core::mem::take;
use core::ops::Range;

use super::allowance::{Allowance, TotalsHeadroom};
use super::billing::adjustment::Adjusted;
use super::charge::Charge;
use super::decision::{Decision, Reading};
use super::memory::Waits;
use super::reservation::{Receipt, Step};
use super::store::CallOutcome;
use super::time::Now;

pub use super::command::{Command, Outcome};

/// The most commands in one group.
pub const COMMANDS_MAX: usize = 4096;

/// Indexes beyond those of all commands. A leader states an [`Allowance`] as a refusal at one of
/// them, with the allowance's maximum in `keys_max`. Release 0.3.0 knows only the first two, and no
/// maximum. 0.4.0 knows the first three.
pub const ALLOWANCE_INDEXES: [(usize, TotalsHeadroom); 4] = [
    (COMMANDS_MAX, TotalsHeadroom::Known),
    (COMMANDS_MAX + 1, TotalsHeadroom::None),
    (COMMANDS_MAX + 2, TotalsHeadroom::Any),
    (COMMANDS_MAX + 3, TotalsHeadroom::OnlyMoney),
];

/// Stands for the version of the policy in a group that means the same under every policy.
pub const ANY_POLICY: u64 = u64::MAX - 2;

/// The resolved requests of one read of a connection.
#[derive(Clone, Debug, Default)]
pub struct Group {
    /// The commands, in order.
    pub commands: Vec<Command>,
    /// The charges of all commands, one command's after the other's.
    pub charges: Vec<Charge>,
    /// The step of each [`Command::Reservation`], in their order.
    pub steps: Vec<Step>,
    /// The bytes of all commands for the store, and of notes.
    pub calls: Vec<u8>,
    /// Whether its sender wants the outcomes however late they come, because a bill depends on
    /// them. This is not in the log.
    pub is_followed: bool,
}

/// What a command works on.
#[derive(Clone, Copy, Debug, Default)]
pub struct Operands<'a> {
    /// The command's part of the group's charges.
    pub charges: &'a [Charge],
    /// The step, which every [`Command::Reservation`] must have.
    pub step: Option<&'a Step>,
    /// The bytes of a command for the store, or of notes.
    pub calls: &'a [u8],
}

/// What the last command gave besides its outcome.
#[derive(Debug, Default)]
pub struct Details {
    /// The readings of its counters.
    pub readings: Vec<Reading>,
    /// The receipt of its reservation.
    pub receipt: Option<Receipt>,
    /// What came of its calls of the store.
    pub called: Vec<CallOutcome>,
    /// The answer in its record of effects.
    pub answer: Vec<u8>,
    /// What it has changed, if it is an adjustment.
    pub adjusted: Vec<Adjusted>,
    /// The memory for the next command. Whoever applies it sets this.
    pub allowance: Allowance,
    /// The commands before it that wait for [shareholders](crate::memory::Shareholder).
    pub(super) waits: Waits,
}

/// The outcomes of a group.
#[derive(Clone, Debug, Default)]
pub struct Outcomes {
    /// The time at which all commands were applied.
    pub now: Now,
    /// The outcome of each command.
    pub list: Vec<Outcome>,
    /// What came of the calls of the store in the last command that had any.
    pub called: Vec<CallOutcome>,
    /// The answer in the last record of effects.
    pub answer: Vec<u8>,
    /// The readings of all commands, one command's after the other's.
    readings: Vec<Reading>,
    /// Where the readings of each command end.
    ends: Vec<usize>,
    /// The receipts of reservations, each with its command's index.
    receipts: Vec<(usize, Receipt)>,
    /// What adjustments have changed, each with its command's index.
    adjusted: Vec<(usize, Adjusted)>,
}

impl Outcomes {
    /// Adds the outcome of the next command.
    pub fn push(&mut self, outcome: Outcome, readings: &[Reading]) {
        self.list.push(outcome);
        self.readings.extend_from_slice(readings);
        self.ends.push(self.readings.len());
    }

    /// Adds the outcome of the next command, and takes its details.
    #[inline]
    pub fn push_applied(&mut self, outcome: Outcome, details: &mut Details) {
        if let Outcome::Called(_) = outcome {
            self.called = take(&mut details.called);
            self.answer = take(&mut details.answer);
        }

        // Few commands have these details. Looking first saves the others a move.
        if details.receipt.is_some()
            && let Some(receipt) = details.receipt.take()
        {
            self.receipts.push((self.list.len(), receipt));
        }
        if !details.adjusted.is_empty() {
            let index = self.list.len();
            self.adjusted.extend(details.adjusted.drain(..).map(|change| (index, change)));
        }

        self.push(outcome, &details.readings);
    }

    /// The decision of a command and its readings, for a caller that changes how they are shown.
    pub fn decided_mut(&mut self, index: usize) -> Option<(&mut Decision, &mut [Reading])> {
        let (Outcome::Decided(decision) | Outcome::Repeated(decision)) =
            self.list.get_mut(index)?
        else {
            return None;
        };
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        Some((decision, self.readings.get_mut(start..*self.ends.get(index)?)?))
    }

    /// Allocates the memory for the outcomes of a group.
    pub(super) fn reserve(&mut self, group: &Group) {
        self.list.reserve(group.commands.len());
        self.ends.reserve(group.commands.len());
        self.readings.reserve(group.charges.len());
    }

    /// The receipt of a command, by its index.
    #[inline]
    pub fn receipt(&self, index: usize) -> Option<&Receipt> {
        let position = self.receipts.binary_search_by_key(&index, |(command, _)| *command).ok()?;
        let (_, receipt) = &self.receipts[position];
        Some(receipt)
    }

    /// What an adjustment has changed, by its index.
    pub fn adjusted(&self, index: usize) -> impl Iterator<Item = &Adjusted> {
        self.adjusted.iter().filter(move |(command, _)| *command == index).map(|(_, change)| change)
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
        for (index, change) in other.adjusted {
            self.adjusted.push((commands_before + index, change));
        }

        let readings_before = self.readings.len();
        self.now = other.now;
        self.list.extend(other.list);
        self.readings.extend(other.readings);
        self.ends.extend(other.ends.into_iter().map(|end| readings_before + end));
    }

    /// Removes everything and keeps the memory.
    pub fn clear(&mut self) {
        self.list.clear();
        self.readings.clear();
        self.ends.clear();
        self.receipts.clear();
        self.adjusted.clear();
    }

    /// The readings of a command's counters, by the command's index.
    #[inline]
    pub fn readings(&self, index: usize) -> &[Reading] {
        let start = index.checked_sub(1).map_or(Some(0), |before| self.ends.get(before).copied());
        match (start, self.ends.get(index)) {
            (Some(start), Some(end)) => &self.readings[start..*end],
            _ => &[],
        }
    }
}

/// Why a group has no outcomes.
///
/// Each variant begins with who can mend it, as in [`Refusal`](crate::decision::Refusal).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Undecided {
    /// Us: the policy changed before the decision. Nothing was charged; resolve the requests again.
    Stale,
    /// Operator: no leader is in contact with a majority. Nothing was charged.
    NoQuorum,
    /// Operator: the leader has the group and did not answer in time. It may still perform it.
    Unknown,
    /// Operator: too many requests are waiting, or the group is too large. Nothing was charged.
    Overloaded,
    /// Caller: the request's deadline passed before it was sent to the leader. Nothing was charged.
    Late,
    /// Operator: the node is stopping. Nothing was charged.
    Stopping,
    /// Operator: a node of the cluster does not know such requests yet. Nothing was charged.
    OlderNode,
    /// Operator: earlier requests have waited for the log for longer than this one can. Nothing was
    /// charged.
    Slow,
}

impl Undecided {
    /// The reason as a text for people.
    pub const fn describe(self) -> &'static str {
        match self {
            Self::Stale => "the policy changed before the decision; nothing was charged, ask again",
            Self::NoQuorum => "no leader is in contact with a majority; nothing was charged",
            Self::Unknown => "the leader did not answer in time; the request may still be charged",
            Self::Overloaded => "too many requests are waiting at this node; nothing was charged",
            Self::Late => "the request's deadline passed before it was decided",
            Self::OlderNode => "a node runs a version that cannot do this; upgrade all nodes first",
            Self::Slow => "the log does not answer this node in time; nothing was charged",
            Self::Stopping => "the node is stopping; nothing was charged",
        }
    }
}

/// What a node expects of the log, judging by the groups that wait for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogHealth {
    /// It will answer in time.
    Well,
    /// It will not answer before the caller gives up.
    Late(Undecided),
    /// It has not answered for so long that no caller should wait.
    Stalled(Undecided),
}

/// The outcomes of a group, and where in the log it is.
#[derive(Clone, Debug, Default)]
pub struct AppliedGroup {
    /// The outcome of each command.
    pub outcomes: Outcomes,
    /// The index of its log entry.
    pub index: u64,
    /// How many commands of the entry came before it.
    pub position: u32,
}

impl AppliedGroup {
    /// What some checks of the group would have got as a group of their own.
    pub fn part(&self, checks: Range<usize>) -> Self {
        let all = &self.outcomes;
        let position = self.position + checks.start as u32;
        let first_reading = checks.start.checked_sub(1).map_or(0, |before| all.ends[before]);
        let ends = &all.ends[checks.clone()];
        let readings = first_reading..ends.last().copied().unwrap_or(first_reading);

        let outcomes = Outcomes {
            now: all.now,
            list: all.list[checks].to_vec(),
            readings: all.readings[readings].to_vec(),
            ends: ends.iter().map(|end| end - first_reading).collect(),
            ..Outcomes::default()
        };
        Self { outcomes, index: self.index, position }
    }
}

impl Group {
    /// A group of one command for the store, with its bytes.
    pub fn for_store(command: Command, calls: Vec<u8>) -> Self {
        Self { commands: vec![command], calls, ..Self::default() }
    }

    /// Empties the group and keeps the memory.
    pub fn clear(&mut self) {
        self.calls.clear();
        self.commands.clear();
        self.charges.clear();
        self.steps.clear();
        self.is_followed = false;
    }

    /// Adds a command, and copies its operands to the lists of the group.
    #[inline]
    pub fn push(&mut self, command: Command, operands: Operands<'_>) {
        self.commands.push(command);
        self.charges.extend_from_slice(operands.charges);
        if let Some(step) = operands.step {
            self.steps.push(step.clone());
        }
        if !operands.calls.is_empty() {
            self.calls.extend_from_slice(operands.calls);
        }
    }

    /// Adds encoded notes as one command, unless there are none.
    pub fn push_notes(&mut self, notes: &[u8]) {
        if !notes.is_empty() {
            let command = Command::Notes { bytes: notes.len() as u32 };
            self.push(command, Operands { calls: notes, ..Operands::default() });
        }
    }

    /// The commands in order, each with its operands.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (Command, Operands<'_>)> {
        let mut charges = &self.charges[..];
        let mut steps = self.steps.iter();
        let mut calls = &self.calls[..];

        self.commands.iter().map(move |command| {
            let charges = charges.split_off(..command.charges()).unwrap_or_default();
            let mut operands = Operands { charges, ..Operands::default() };
            match *command {
                Command::Reservation { .. } => operands.step = steps.next(),
                Command::Call { bytes, .. }
                | Command::Evaluate { bytes, .. }
                | Command::Effects { bytes }
                | Command::Notes { bytes } => {
                    operands.calls = calls.split_off(..bytes as usize).unwrap_or_default();
                }
                _ => {}
            }
            (*command, operands)
        })
    }
}
