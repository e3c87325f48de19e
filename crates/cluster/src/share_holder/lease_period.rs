//! The commands of one [shareholder](super), from its joining to its leaving. They are numbered,
//! and kept until this node has applied them. If one of them fails, all are sent again under the
//! same numbers.
//!
//! A shareholder first joins, asks for each [`Share`], and sends an empty flush: with two shares,
//! these are the commands 1 to 4. Once they are applied, its lease begins. Each further flush
//! renews the lease, and confirms closings. In the end the shareholder leaves, or it is written
//! off. [`ShareHolderStep`] explains each command.
//!
//! All times here are nanoseconds by `Clocks::since_boot`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_engine::batch::{
    AppliedBatch, Command, CommandBatch, Operands, Outcome, SubmitError,
};
use tollkeeper_engine::charge::{CHARGES_MAX, Charge};
use tollkeeper_engine::shares::{
    Lease, PendingCharges, PendingUnits, Share, ShareHolderId, ShareHolderStep,
};
use tollkeeper_engine::time::Nanos;

use crate::proposals::Proposals;

/// The most commands and charges in one group. Such a group stays below the limit on a group's
/// bytes.
const COMMANDS_AND_CHARGES_MAX: usize = 2048;

/// While this many batches are unapplied, units stay in the journals. Once the journals are full,
/// checks use the log.
const UNAPPLIED_MAX: usize = 1024;

/// How often to look whether unapplied commands must be sent again, in nanoseconds.
const RESEND_NANOS: u64 = 50_000_000;

/// A flush that takes longer than this is late. The time scales with the election timeout.
const LATE_AFTER: Duration = Duration::from_millis(200);

/// Closings are numbered from 1, so a flush with this number confirms none.
const NO_SUSPENSION: u64 = 0;

/// What it takes to submit commands to the log.
#[derive(Clone, Copy)]
pub(super) struct Submitter<'a> {
    pub(super) proposals: &'a Proposals,
    /// The version of the policy in force.
    pub(super) policy: u64,
    /// Nanoseconds since the machine started.
    pub(super) now: u64,
}

/// The time in which this node is a shareholder under one id.
pub(super) struct LeasePeriod {
    pub(super) id: ShareHolderId,
    /// The shares that the shareholder has asked for.
    pub(super) shares: Arc<[Share]>,
    /// The shares that the log has allotted, once that is known. They are sorted by limit, as the
    /// engine's `ShareHolder::shares` returns them.
    pub(super) allotted: Option<Arc<[Share]>>,
    /// Whether it should make way for a new lease period, which asks for its shares again.
    pub(super) needs_restart: bool,
    /// The number of the last command.
    last_sequence: u64,
    /// The last closing that the shareholder has confirmed.
    confirmed_suspension: u64,
    unapplied: VecDeque<FlushBatch>,
    /// The round trip of the last applied batch. `None` until the joining is applied.
    applied: Option<RoundTrip>,
    is_leaving: bool,
    /// When it last sent units, or else began.
    used_at: u64,
}

/// The way of a batch through the log.
#[derive(Clone, Copy)]
struct RoundTrip {
    /// When the batch was first sent.
    sent_at: u64,
    /// Nanoseconds from then until this node applied it.
    elapsed_nanos: u64,
}

/// Commands that were made together.
struct FlushBatch {
    batches: Vec<CommandBatch>,
    /// The number of the last command.
    last_sequence: u64,
    admitted: PendingCharges,
    sent_at: u64,
    /// Tells that the last group has been performed, or never will be.
    reply: Option<oneshot::Receiver<Result<AppliedBatch, SubmitError>>>,
}

impl FlushBatch {
    fn send(&mut self, submitter: Submitter<'_>) {
        // The log ignores a shareholder's command that is out of order. So if the last group takes
        // effect, all earlier ones have, and only its answer is kept.
        for batch in &self.batches {
            self.reply = Some(submitter.proposals.submit(batch, submitter.policy, None));
        }
    }
}

impl LeasePeriod {
    /// Sends the step `join`, the shares and a first flush.
    pub(super) fn begin(
        id: ShareHolderId,
        join: ShareHolderStep,
        shares: Arc<[Share]>,
        submitter: Submitter<'_>,
    ) -> Self {
        let mut steps = vec![join];
        steps.extend(shares.iter().copied().map(ShareHolderStep::Acquire));

        let mut lease_period = Self {
            id,
            shares,
            allotted: None,
            needs_restart: false,
            last_sequence: 0,
            confirmed_suspension: NO_SUSPENSION,
            unapplied: VecDeque::new(),
            applied: None,
            is_leaving: false,
            used_at: submitter.now,
        };
        lease_period.send(
            &steps,
            PendingCharges::default(),
            ShareHolderStep::Flush { confirmed_suspension: NO_SUSPENSION },
            submitter,
        );
        lease_period
    }

    /// Sends some steps, then the admissions, and a last step.
    fn send(
        &mut self,
        first: &[ShareHolderStep],
        pending_charges: PendingCharges,
        last: ShareHolderStep,
        submitter: Submitter<'_>,
    ) {
        if !pending_charges.is_empty() {
            self.used_at = submitter.now;
        }

        let mut batches = vec![CommandBatch::default()];
        for step in first {
            self.push_step(&mut batches, *step, &[]);
        }
        // Only the last step confirms a closing: the log may have other commands in between.
        for charges in pending_charges.charges.chunks(CHARGES_MAX) {
            self.push_step(
                &mut batches,
                ShareHolderStep::Flush { confirmed_suspension: NO_SUSPENSION },
                charges,
            );
        }
        self.push_step(&mut batches, last, &[]);

        let mut batch = FlushBatch {
            batches,
            last_sequence: self.last_sequence,
            admitted: pending_charges,
            sent_at: submitter.now,
            reply: None,
        };
        batch.send(submitter);
        self.unapplied.push_back(batch);
    }

    /// Gives a step the next number, and appends it to the last group, or to a new one if that is
    /// full.
    fn push_step(
        &mut self,
        batches: &mut Vec<CommandBatch>,
        step: ShareHolderStep,
        charges: &[Charge],
    ) {
        if batches.last().is_some_and(|batch| {
            batch.commands.len() + batch.charges.len() >= COMMANDS_AND_CHARGES_MAX
        }) {
            batches.push(CommandBatch::default());
        }

        self.last_sequence += 1;
        let holder = self.id;
        let sequence = self.last_sequence;
        // The caller passes at most `CHARGES_MAX` charges.
        let command =
            Command::ShareHolder { charges: charges.len() as u16, holder, sequence, step };
        let operands = Operands { charges, ..Operands::default() };
        if let Some(batch) = batches.last_mut() {
            batch.push(command, operands);
        }
    }

    fn may_flush(&self) -> bool {
        !self.is_leaving && self.unapplied.len() < UNAPPLIED_MAX
    }

    /// Flushes the units in the journals. Returns whether there were any.
    pub(super) fn flush_units(&mut self, pending: &PendingUnits, submitter: Submitter<'_>) -> bool {
        if !self.may_flush() {
            return false;
        }
        let pending_charges = pending.drain();
        if pending_charges.is_empty() {
            return false;
        }

        self.send(
            &[],
            pending_charges,
            ShareHolderStep::Flush { confirmed_suspension: self.confirmed_suspension },
            submitter,
        );
        true
    }

    /// Whether the shareholder has yet to confirm this closing, and can do so now.
    pub(super) fn must_confirm(&self, suspension: u64) -> bool {
        suspension > self.confirmed_suspension && self.may_flush()
    }

    /// Confirms the closings up to this one.
    pub(super) fn confirm(
        &mut self,
        suspension: u64,
        pending: &PendingUnits,
        submitter: Submitter<'_>,
    ) {
        debug_assert!(self.must_confirm(suspension), "each closing is confirmed once, in order");
        self.confirmed_suspension = suspension;
        self.send(
            &[],
            pending.drain(),
            ShareHolderStep::Flush { confirmed_suspension: suspension },
            submitter,
        );
    }

    /// How often the lease is renewed. An idle shareholder renews it less often, but only if the
    /// log is quick. Otherwise the lease could end before its renewal is applied.
    pub(super) fn renewal_interval(&self, lease: Lease, now: u64) -> Nanos {
        let is_idle = now >= self.used_at + lease.idle_after().get();
        let is_log_quick = self.round_trip_nanos() < lease.renewal_interval().get() / 4;
        if is_idle && is_log_quick {
            lease.idle_renewal_interval()
        } else {
            lease.renewal_interval()
        }
    }

    /// Sends lost commands again, or renews the lease by a flush if one is due. `next_after` maps
    /// the time of one flush to that of the next. Returns when to call this again.
    pub(super) fn renew(
        &mut self,
        next_after: impl Fn(u64) -> u64,
        pending: &PendingUnits,
        submitter: Submitter<'_>,
    ) -> u64 {
        self.resend_if_failed(submitter);
        match self.flushed_at().filter(|_| self.unapplied.is_empty()) {
            Some(at) if submitter.now < next_after(at) => return next_after(at),
            Some(_) => self.send(
                &[],
                pending.drain(),
                ShareHolderStep::Flush { confirmed_suspension: self.confirmed_suspension },
                submitter,
            ),
            None => return submitter.now + RESEND_NANOS,
        }
        next_after(submitter.now)
    }

    /// Sends the last flush. Nothing may be admitted any more. It does nothing before the joining
    /// is applied: the node could then not tell a shareholder that has left from one that never
    /// joined.
    pub(super) fn leave(&mut self, pending: &PendingUnits, submitter: Submitter<'_>) {
        if self.applied.is_some() && !self.is_leaving {
            self.is_leaving = true;
            self.send(&[], pending.drain(), ShareHolderStep::Leave, submitter);
        }
    }

    /// The shares that the shareholder has asked for, and the log has not allotted.
    pub(super) fn refused(&self) -> impl Iterator<Item = &Share> {
        let allotted =
            self.allotted.as_deref().filter(|allotted| allotted.len() < self.shares.len());
        allotted.into_iter().flat_map(|allotted| {
            let is_missing = |requested: &&Share| {
                allotted.binary_search_by_key(&requested.limit, |share| share.limit).is_err()
            };
            self.shares.iter().filter(is_missing)
        })
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Frees the units of the commands up to `number`, which the table now contains. `number` is 0
    /// if the log does not list this shareholder: it has not joined yet, or is gone.
    pub(super) fn record_applied(
        &mut self,
        number: u64,
        pending: &PendingUnits,
        submitter: Submitter<'_>,
    ) {
        while let Some(batch) = self.unapplied.pop_front_if(|batch| batch.last_sequence <= number) {
            pending.release(&batch.admitted);
            let took = submitter.now.saturating_sub(batch.sent_at);
            let late_after = submitter.proposals.timing().scale(LATE_AFTER).as_nanos() as u64;
            if took > late_after {
                pending.record_late_flush();
            } else {
                let since_last = batch.sent_at.saturating_sub(self.flushed_at().unwrap_or(0));
                let since_last = Nanos::new(since_last);
                let late_after = Nanos::new(late_after);
                let queue_bytes =
                    submitter.proposals.pending_bytes_max.load(Ordering::Relaxed) as u64;
                pending.record_timely_flush(&batch.admitted, since_last, late_after, queue_bytes);
            }
            self.applied = Some(RoundTrip { sent_at: batch.sent_at, elapsed_nanos: took });
        }

        let is_listed = number > 0;
        if is_listed {
            self.resend_if_failed(submitter);
        }
    }

    /// Sends all unapplied batches again if the oldest one has failed.
    fn resend_if_failed(&mut self, submitter: Submitter<'_>) {
        let Some(first) = self.unapplied.front_mut() else { return };
        match first.reply.as_mut().map(oneshot::Receiver::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => {}
            // `Accepted` says that the batch's last command took effect. The state machine is
            // about to call `note_applied`, which removes the batch.
            Some(Ok(Ok(applied))) if applied.outcomes.list.last() == Some(&Outcome::Accepted) => {
                first.reply = None;
            }
            Some(_) => {
                for batch in &mut self.unapplied {
                    batch.send(submitter);
                }
            }
        }
    }

    /// Frees all units, because the shareholder has left or is written off.
    pub(super) fn end(self, pending: &PendingUnits) {
        for batch in &self.unapplied {
            pending.release(&batch.admitted);
        }
        pending.release(&pending.drain());
    }

    /// When the last applied flush was sent. The lease counts from there. `None` if the shareholder
    /// has not joined yet.
    pub(super) fn flushed_at(&self) -> Option<u64> {
        self.applied.map(|round_trip| round_trip.sent_at)
    }

    /// How long the last applied flush took, in nanoseconds.
    pub(super) fn round_trip_nanos(&self) -> u64 {
        self.applied.map_or(0, |round_trip| round_trip.elapsed_nanos)
    }
}
