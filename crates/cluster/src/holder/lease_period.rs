//! The commands of one holder, from its joining to its leaving. They are numbered, and kept until
//! this node has applied them. If one of them fails, all are sent again under the same numbers.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_engine::charge::{CHARGES_MAX, Charge};
use tollkeeper_engine::group::{AppliedGroup, Command, Group, Operands, Outcome, Undecided};
use tollkeeper_engine::memory::{Admitted, HolderId, HolderStep, Pending, Share};
use tollkeeper_engine::time::Nanos;

use crate::proposals::Proposals;

/// The most commands and charges in one group. Such a group stays below the limit on a group's
/// bytes.
const GROUP_PARTS_MAX: usize = 2048;

/// While this many batches are unapplied, units stay in the journals. Once the journals are full,
/// checks use the log.
const UNAPPLIED_MAX: usize = 1024;

/// How often to look whether unapplied commands must be sent again, in nanoseconds.
const RESEND_NANOS: u64 = 50_000_000;

/// A flush that takes longer than this is late. The time scales with the election timeout.
const LATE_AFTER: Duration = Duration::from_millis(200);

/// Where commands go, and when.
#[derive(Clone, Copy)]
pub(super) struct Log<'a> {
    pub(super) proposals: &'a Proposals,
    /// The version of the policy in force.
    pub(super) policy: u64,
    /// Nanoseconds since the machine started.
    pub(super) now: u64,
}

/// The time in which this node is a holder under one id.
pub(super) struct LeasePeriod {
    pub(super) id: HolderId,
    /// The shares that the holder has asked for.
    pub(super) shares: Arc<[Share]>,
    /// The shares that the log has granted, once that is known.
    pub(super) granted: Option<Arc<[Share]>>,
    /// Whether it should make way for a new lease period, which asks for its shares again.
    pub(super) is_outdated: bool,
    /// The number of the last command.
    number: u64,
    /// The last closing that the holder has confirmed.
    seen: u64,
    unapplied: VecDeque<Batch>,
    /// The round trip of the last applied batch. `None` until the joining is applied.
    applied: Option<RoundTrip>,
    is_leaving: bool,
}

/// The way of a batch through the log.
#[derive(Clone, Copy)]
struct RoundTrip {
    /// When the batch was first sent.
    sent_at: u64,
    /// Nanoseconds from then until this node applied it.
    took: u64,
}

/// Commands that were made together.
struct Batch {
    groups: Vec<Group>,
    /// The number of the last command.
    number: u64,
    admitted: Admitted,
    sent_at: u64,
    /// Tells that the last group has been performed, or never will be.
    answer: Option<oneshot::Receiver<Result<AppliedGroup, Undecided>>>,
}

impl Batch {
    fn send(&mut self, log: Log<'_>) {
        for group in &self.groups {
            self.answer = Some(log.proposals.perform(group, log.policy, None));
        }
    }
}

impl LeasePeriod {
    /// Sends the step `join`, the shares and a first flush.
    pub(super) fn begin(
        id: HolderId,
        join: HolderStep,
        shares: Arc<[Share]>,
        log: Log<'_>,
    ) -> Self {
        let mut steps = vec![join];
        steps.extend(shares.iter().copied().map(HolderStep::Hold));

        let mut lease_period = Self {
            id,
            shares,
            granted: None,
            is_outdated: false,
            number: 0,
            seen: 0,
            unapplied: VecDeque::new(),
            applied: None,
            is_leaving: false,
        };
        lease_period.send(&steps, Admitted::default(), HolderStep::Flush { seen: 0 }, log);
        lease_period
    }

    /// Sends some steps, then the admissions, and a last step.
    fn send(&mut self, first: &[HolderStep], admitted: Admitted, last: HolderStep, log: Log<'_>) {
        let mut groups = vec![Group::default()];
        for step in first {
            self.push_step(&mut groups, *step, &[]);
        }
        // Only the last step confirms a closing: the log may have other commands in between.
        for charges in admitted.charges.chunks(CHARGES_MAX) {
            self.push_step(&mut groups, HolderStep::Flush { seen: 0 }, charges);
        }
        self.push_step(&mut groups, last, &[]);

        let mut batch =
            Batch { groups, number: self.number, admitted, sent_at: log.now, answer: None };
        batch.send(log);
        self.unapplied.push_back(batch);
    }

    /// Gives a step the next number, and appends it to the last group, or to a new one if that is
    /// full.
    fn push_step(&mut self, groups: &mut Vec<Group>, step: HolderStep, charges: &[Charge]) {
        if groups
            .last()
            .is_some_and(|group| group.commands.len() + group.charges.len() >= GROUP_PARTS_MAX)
        {
            groups.push(Group::default());
        }

        self.number += 1;
        let holder = self.id;
        let number = self.number;
        let command = Command::Holder { charges: charges.len() as u16, holder, number, step };
        let operands = Operands { charges, ..Operands::default() };
        if let Some(group) = groups.last_mut() {
            group.push(command, operands);
        }
    }

    fn may_flush(&self) -> bool {
        !self.is_leaving && self.unapplied.len() < UNAPPLIED_MAX
    }

    /// Flushes the units in the journals. Returns whether there were any.
    pub(super) fn flush_units(&mut self, pending: &Pending, log: Log<'_>) -> bool {
        if !self.may_flush() {
            return false;
        }
        let admitted = pending.collect();
        if admitted.is_empty() {
            return false;
        }

        self.send(&[], admitted, HolderStep::Flush { seen: self.seen }, log);
        true
    }

    /// Whether the holder has yet to confirm this closing, and can do so now.
    pub(super) fn must_confirm(&self, closing: u64) -> bool {
        closing > self.seen && self.may_flush()
    }

    /// Confirms the closings up to this one.
    pub(super) fn confirm(&mut self, closing: u64, pending: &Pending, log: Log<'_>) {
        debug_assert!(self.must_confirm(closing), "each closing is confirmed once, in order");
        self.seen = closing;
        self.send(&[], pending.collect(), HolderStep::Flush { seen: closing }, log);
    }

    /// Sends lost commands again, or renews the lease by a flush if one is due. `next_after` maps
    /// the time of one flush to that of the next. Returns when to call this again.
    pub(super) fn renew(
        &mut self,
        next_after: impl Fn(u64) -> u64,
        pending: &Pending,
        log: Log<'_>,
    ) -> u64 {
        self.send_again(log);
        match self.flushed_at().filter(|_| self.unapplied.is_empty()) {
            Some(at) if log.now < next_after(at) => return next_after(at),
            Some(_) => {
                self.send(&[], pending.collect(), HolderStep::Flush { seen: self.seen }, log)
            }
            None => return log.now + RESEND_NANOS,
        }
        next_after(log.now)
    }

    /// Sends the last flush. Nothing may be admitted any more. It does nothing before the joining
    /// is applied: the node could then not tell a holder that has left from one that never joined.
    pub(super) fn leave(&mut self, pending: &Pending, log: Log<'_>) {
        if self.applied.is_some() && !self.is_leaving {
            self.is_leaving = true;
            self.send(&[], pending.collect(), HolderStep::Leave, log);
        }
    }

    /// The shares that the holder has asked for, and the log has not granted.
    pub(super) fn refused(&self) -> impl Iterator<Item = &Share> {
        let granted = self.granted.as_deref().filter(|granted| granted.len() < self.shares.len());
        granted.into_iter().flat_map(|granted| {
            let lacks = |asked: &&Share| {
                granted.binary_search_by_key(&asked.limit, |share| share.limit).is_err()
            };
            self.shares.iter().filter(lacks)
        })
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Frees the units of the commands up to this number, which the table now contains.
    pub(super) fn note_applied(&mut self, number: u64, pending: &Pending, log: Log<'_>) {
        while let Some(batch) = self.unapplied.pop_front_if(|batch| batch.number <= number) {
            pending.free(&batch.admitted);
            let took = log.now.saturating_sub(batch.sent_at);
            let late_after = log.proposals.timing().scale(LATE_AFTER).as_nanos() as u64;
            if took > late_after {
                pending.note_late_flush();
            } else {
                let since_last = batch.sent_at.saturating_sub(self.flushed_at().unwrap_or(0));
                let since_last = Nanos::new(since_last);
                let late_after = Nanos::new(late_after);
                let queue_bytes = log.proposals.pending_bytes_max.load(Ordering::Relaxed) as u64;
                pending.note_timely_flush(&batch.admitted, since_last, late_after, queue_bytes);
            }
            self.applied = Some(RoundTrip { sent_at: batch.sent_at, took });
        }

        if number > 0 {
            self.send_again(log);
        }
    }

    /// Sends all unapplied batches again if the oldest one has failed.
    fn send_again(&mut self, log: Log<'_>) {
        let Some(first) = self.unapplied.front_mut() else { return };
        match first.answer.as_mut().map(oneshot::Receiver::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => {}
            // The batch was applied, and the state machine is about to call `note_applied`.
            Some(Ok(Ok(applied))) if applied.outcomes.list.last() == Some(&Outcome::Held(true)) => {
                first.answer = None;
            }
            Some(_) => {
                for batch in &mut self.unapplied {
                    batch.send(log);
                }
            }
        }
    }

    /// Frees all units, because the holder has left or is written off.
    pub(super) fn end(self, pending: &Pending) {
        for batch in &self.unapplied {
            pending.free(&batch.admitted);
        }
        pending.free(&pending.collect());
    }

    /// When the last applied flush was sent. The lease counts from there. `None` if the holder has
    /// not joined yet.
    pub(super) fn flushed_at(&self) -> Option<u64> {
        self.applied.map(|round_trip| round_trip.sent_at)
    }

    /// How long the last applied flush took, in nanoseconds.
    pub(super) fn round_trip(&self) -> u64 {
        self.applied.map_or(0, |round_trip| round_trip.took)
    }
}
