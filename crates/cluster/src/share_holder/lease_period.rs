//! The commands that a [share holder](super) sends to the log during one *lease period*, which
//! lasts from joining to leaving.
//!
//! The commands have sequence numbers, and are kept until this node has applied them. If one fails,
//! all unapplied commands are resent with the same numbers.
//!
//! A share holder first joins, requests each [`Share`] and sends an empty flush. With two shares,
//! these are commands 1 to 4. The lease begins once they are applied. Each later flush renews the
//! lease and confirms suspensions. Finally the share holder leaves, or is written off.
//! [`ShareHolderStep`] describes each command.
//!
//! Times are nanoseconds on `Clocks::since_boot`.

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

/// A new command batch is started at this many commands plus charges, which keeps each batch below
/// the size limit for a proposal.
const COMMANDS_AND_CHARGES_MAX: usize = 2048;

/// Backpressure: while this many flushes are unapplied, units stay in the journals. Once the
/// journals are full, checks go through the log.
const UNAPPLIED_MAX: usize = 1024;

/// How often to check whether unapplied commands must be resent.
const RESEND_NANOS: u64 = 50_000_000;

/// A flush that takes longer than this is late. Scaled with the election timeout.
const LATE_AFTER: Duration = Duration::from_millis(200);

/// Suspensions are numbered from 1, so a flush with this number confirms none.
const NO_SUSPENSION: u64 = 0;

/// The context for submitting commands to the log.
#[derive(Clone, Copy)]
pub(super) struct Submitter<'a> {
    pub(super) proposals: &'a Proposals,
    /// The version of the policy in force.
    pub(super) policy: u64,
    pub(super) now: u64,
}

/// This node's state as a share holder under one id.
pub(super) struct LeasePeriod {
    pub(super) id: ShareHolderId,
    /// The requested shares.
    pub(super) shares: Arc<[Share]>,
    /// The shares that the log has allotted, or `None` until that is known. Sorted by limit, as the
    /// engine's `QuotaShareHolder::shares` returns them.
    pub(super) allotted: Option<Arc<[Share]>>,
    /// Whether to end this lease period, so that a new one requests the shares again.
    pub(super) needs_restart: bool,
    last_sequence: u64,
    confirmed_suspension: u64,
    unapplied: VecDeque<FlushBatch>,
    /// The round trip of the last applied flush. `None` until the join is applied.
    applied: Option<RoundTrip>,
    is_leaving: bool,
    /// When units were last flushed, or else when the lease period began.
    used_at: u64,
}

/// The time from first sending a flush until this node applied it.
#[derive(Clone, Copy)]
struct RoundTrip {
    sent_at: u64,
    elapsed_nanos: u64,
}

/// The commands of one flush, which are sent and resent together.
struct FlushBatch {
    batches: Vec<CommandBatch>,
    last_sequence: u64,
    admitted: PendingCharges,
    sent_at: u64,
    /// The result of the last command batch. `None` once that is known to have been accepted.
    reply: Option<oneshot::Receiver<Result<AppliedBatch, SubmitError>>>,
}

impl FlushBatch {
    fn send(&mut self, submitter: Submitter<'_>) {
        // The state machine ignores a share holder's command that is out of sequence. If the last
        // batch takes effect, all earlier ones have too, so only the last reply is kept.
        for batch in &self.batches {
            self.reply = Some(submitter.proposals.submit(batch, submitter.policy, None));
        }
    }
}

impl LeasePeriod {
    /// Sends the `join` step, a request for each share, and a first flush.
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

    /// Sends the steps in `first`, then the pending charges, then `last`.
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
        // Only `last` may confirm a suspension, because the log can interleave other commands with
        // these chunks.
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

    /// Gives `step` the next sequence number and appends it to the last batch, or to a new batch if
    /// the last is full. `charges` must have at most `CHARGES_MAX` elements.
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

    /// Flushes the units in the journals. Returns whether anything was sent.
    pub(super) fn flush_units(&mut self, pending: &PendingUnits, submitter: Submitter<'_>) -> bool {
        if !self.may_flush() {
            return false;
        }
        let charges = pending.drain();
        if charges.is_empty() {
            return false;
        }

        self.send(
            &[],
            charges,
            ShareHolderStep::Flush { confirmed_suspension: self.confirmed_suspension },
            submitter,
        );
        true
    }

    /// Returns whether `suspension` is still unconfirmed, and can be confirmed now.
    pub(super) fn must_confirm(&self, suspension: u64) -> bool {
        suspension > self.confirmed_suspension && self.may_flush()
    }

    /// Flushes the journals, and confirms all suspensions up to `suspension`.
    pub(super) fn confirm(
        &mut self,
        suspension: u64,
        pending: &PendingUnits,
        submitter: Submitter<'_>,
    ) {
        debug_assert!(self.must_confirm(suspension), "each suspension is confirmed once, in order");
        self.confirmed_suspension = suspension;
        self.send(
            &[],
            pending.drain(),
            ShareHolderStep::Flush { confirmed_suspension: suspension },
            submitter,
        );
    }

    /// Returns how often to renew the lease.
    ///
    /// An idle share holder renews less often, but only while commits are fast. Otherwise the lease
    /// could expire before its renewal is applied.
    pub(super) fn renewal_interval(&self, lease: Lease, now: u64) -> Nanos {
        let is_idle = now >= self.used_at + lease.idle_after().get();
        let is_log_quick = self.round_trip_nanos() < lease.renewal_interval().get() / 4;
        if is_idle && is_log_quick {
            lease.idle_renewal_interval()
        } else {
            lease.renewal_interval()
        }
    }

    /// Resends failed commands, or sends a flush to renew the lease if that is due. Returns when to
    /// call this again.
    ///
    /// `next_after` maps the time of one flush to the time of the next.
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

    /// Sends the final flush. The caller must have stopped admitting checks.
    ///
    /// Does nothing until the join is applied, because the node could otherwise not tell a share
    /// holder that has left from one that never joined.
    pub(super) fn leave(&mut self, pending: &PendingUnits, submitter: Submitter<'_>) {
        if self.applied.is_some() && !self.is_leaving {
            self.is_leaving = true;
            self.send(&[], pending.drain(), ShareHolderStep::Leave, submitter);
        }
    }

    /// Returns the requested shares that the log did not allot.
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

    /// Releases the units of the commands up to sequence number `number`, which are now in the
    /// table.
    ///
    /// `number` is 0 if the registry does not list this share holder, because it has not joined yet
    /// or is gone.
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

    /// Resends all unapplied flushes if the oldest one has failed.
    fn resend_if_failed(&mut self, submitter: Submitter<'_>) {
        let Some(first) = self.unapplied.front_mut() else { return };
        match first.reply.as_mut().map(oneshot::Receiver::try_recv) {
            None | Some(Err(TryRecvError::Empty)) => {}
            // The last command took effect. The state machine is about to call `record_applied`,
            // which removes the flush.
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

    /// Releases all pending units, once the share holder has left or been written off.
    pub(super) fn end(self, pending: &PendingUnits) {
        for batch in &self.unapplied {
            pending.release(&batch.admitted);
        }
        pending.release(&pending.drain());
    }

    /// Returns when the last applied flush was sent, which is when the lease counts from. `None`
    /// until the join is applied.
    pub(super) fn flushed_at(&self) -> Option<u64> {
        self.applied.map(|round_trip| round_trip.sent_at)
    }

    pub(super) fn round_trip_nanos(&self) -> u64 {
        self.applied.map_or(0, |round_trip| round_trip.elapsed_nanos)
    }
}
