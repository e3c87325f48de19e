//! Lets this node allow checks from its quota shares, and replicates the charges afterwards.
//!
//! Replicating a check before responding costs a Raft round trip. If nodes simply decided from
//! their own tables, they would over-admit, because no node sees the others' unreplicated charges.
//! Instead, the log allots each [share holder] a small [share] of every counter, and leaves
//! capacity for all shares. [`tollkeeper_engine::shares`] has the rules and the proof. This module
//! is the node's side of the protocol:
//!
//! - Frontend threads admit checks under the current [`ShareTerms`]. Each thread records the
//!   admitted units in a *journal*.
//! - A *flush* charges the journals' units through the log. It also renews the share holder's
//!   lease, and confirms suspensions.
//! - A *suspension* stops the use of a counter's shares. A command batch that needs the exact count
//!   waits until all share holders have confirmed the suspension.
//!
//! # Threads
//!
//! - Frontend threads allow checks, or submit batches. A batch whose counters have unflushed units
//!   is preceded by a flush.
//! - After an entry, the state machine releases flushed units, renews the terms and confirms
//!   suspensions.
//! - The task in `node/shares.rs` joins, flushes on schedule and writes off other share holders.
//!
//! The state machine and the task run on the thread that sends heartbeats, which must not block. A
//! frontend thread can be preempted while it holds its journal or the share holder's lock, and on a
//! busy machine that can last longer than an election timeout. The state machine and the task
//! therefore test these locks first, and move their work to another thread if a lock is held.
//!
//! Times of type `u64` are nanoseconds on [`Clocks::since_boot`].
//!
//! [share holder]: tollkeeper_engine::shares::QuotaShareHolder
//! [share]: tollkeeper_engine::shares::Share

mod lease_period;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tokio::sync::{Notify, oneshot};
use tollkeeper_engine::batch::{AppliedBatch, Command, CommandBatch, Outcome, SubmitError};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Decision, Reading};
use tollkeeper_engine::shares::{
    FLUSH_DELAY_MAX, FlushWait, Lease, PendingUnits, Share, ShareHolderId, ShareHolderStep,
    ShareTerms,
};
use tollkeeper_engine::table::Pinned;
use tollkeeper_engine::time::{Nanos, Now, Timestamp};

use crate::host::{Clocks, Host};
use crate::proposals::{PENDING_MAX, Proposals};
use crate::timing::Timing;
use crate::timing::tuning::Tuning;

use lease_period::{LeasePeriod, Submitter};

/// The flush interval while a journal has urgent units.
const FLUSH_NANOS: u64 = 10_000_000;

/// The flush interval otherwise. A flush costs an fsync on every node, so it pays to collect more
/// units first.
const LAZY_FLUSH_NANOS: u64 = FLUSH_DELAY_MAX.get() - 2 * FLUSH_NANOS;

/// The flush interval while there is nothing to flush.
const NEVER: u64 = u64::MAX;
/// The placeholder id for a step that concerns all share holders.
pub(crate) const NO_SHARE_HOLDER: ShareHolderId = ShareHolderId(0);

type BatchResult = Result<AppliedBatch, SubmitError>;

/// This node's share holder, which decides checks for limits with `answer = "memory"`.
pub struct LocalShareHolder {
    host: Arc<dyn Host>,
    proposals: Arc<Proposals>,
    clocks: Arc<dyn Clocks>,
    timing: Timing,
    /// Admitted units that are not in the table yet. Allocated when the node first joins.
    pending_units: OnceLock<PendingUnits>,
    /// `None` while no check may be allowed from a share.
    terms: ArcSwapOption<LeasedTerms>,
    /// The shortest flush interval requested since the last scheduled flush, or `NEVER`.
    flush_nanos: AtomicU64,
    /// Wakes the task in `node/shares.rs`.
    pub(crate) wake: Notify,
    state: Mutex<ShareHolderState>,
    /// How many batches have had to wait for share holders to flush.
    pub flush_waits: AtomicU64,
}

/// Share terms, and the lease that limits how long they may be used.
struct LeasedTerms {
    terms: ShareTerms,
    /// The policy version that the terms are valid for.
    policy: u64,
    expires_at: u64,
    /// An upper bound on the leader's clock at `expires_at`. The bound holds because the lease
    /// counts from when a flush was sent, and the leader timestamped that flush later.
    leader_time_at_expiry: Timestamp,
}

impl LeasedTerms {
    /// Returns an upper bound on the leader's clock now, or `None` if the lease has expired.
    #[inline]
    fn latest_time(&self, since_boot: u64) -> Option<Timestamp> {
        let left = self.expires_at.saturating_sub(since_boot);
        (left > 0).then(|| {
            Timestamp::from_nanos(self.leader_time_at_expiry.as_nanos().saturating_sub(left))
        })
    }
}

#[derive(Default)]
struct ShareHolderState {
    lease_period: Option<LeasePeriod>,
    /// The version of the policy in force.
    policy: u64,
    /// The shares that the policy's limits call for.
    shares: Arc<[Share]>,
    /// Whether the cluster had a [`ShareBound`](tollkeeper_engine::shares::ShareBound) when
    /// `shares` was computed.
    is_bounded: bool,
    /// When the next flush is due. `None` if no units are expected.
    flush_at: Option<u64>,
    waiting: Vec<WaitingBatch>,
    is_stopping: bool,
    /// Whether the task has nothing to flush and no share holder to watch, so that it must be woken
    /// when that changes.
    is_idle: bool,
}

/// A batch that is held back until the share holders have flushed.
struct WaitingBatch {
    /// The number of the suspension that all share holders must confirm.
    suspension: u64,
    /// When to submit the batch even without the confirmations.
    until: u64,
    batch: CommandBatch,
    policy: u64,
    deadline_at: Option<u64>,
    reply: oneshot::Sender<BatchResult>,
}

/// Returns a number that is unique to the calling thread, and selects its journal.
fn thread_index() -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static NUMBER: usize = THREADS.fetch_add(1, Ordering::Relaxed));
    NUMBER.with(|number| *number)
}

impl LocalShareHolder {
    pub(crate) fn new(
        host: Arc<dyn Host>,
        proposals: Arc<Proposals>,
        clocks: Arc<dyn Clocks>,
        timing: Timing,
    ) -> Self {
        Self {
            host,
            proposals,
            clocks,
            timing,
            pending_units: OnceLock::new(),
            terms: ArcSwapOption::empty(),
            flush_nanos: AtomicU64::new(NEVER),
            wake: Notify::new(),
            state: Mutex::default(),
            flush_waits: AtomicU64::new(0),
        }
    }

    fn lock(&self) -> MutexGuard<'_, ShareHolderState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the locks that the task needs are free at the moment.
    pub(crate) fn is_uncontended(&self) -> bool {
        self.pending_units.get().is_none_or(PendingUnits::is_uncontended)
            && self.state.try_lock().is_ok()
    }

    pub fn lease_for(timing: Timing, tuning: &Tuning) -> Lease {
        Lease(Nanos::new(timing.scale(tuning.lease).as_nanos() as u64))
    }

    fn lease(&self) -> Lease {
        Self::lease_for(self.timing, self.proposals.tuning())
    }

    fn submitter(&self) -> Submitter<'_> {
        Submitter {
            proposals: &self.proposals,
            policy: self.host.policy_version(),
            now: self.clocks.since_boot(),
        }
    }

    /// Prefetches the memory that [`Self::try_allow`] will read, other than the counters.
    #[inline]
    pub fn prefetch(&self, charges: &[Charge], pinned: &Pinned<'_>) {
        if let Some(pending_units) = self.pending_units.get() {
            for charge in charges {
                ShareTerms::prefetch(charge, pending_units, pinned);
            }
        }
    }

    /// Tries to allow a check from this node's shares. `policy` is the policy version that the
    /// check was resolved under. Returns `None` if the check must go through the log.
    pub fn try_allow(
        &self,
        charges: &[Charge],
        policy: u64,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Option<Decision> {
        // The journal must be locked before the terms are loaded. See `ShareTerms::admit`.
        let mut journal = self.pending_units.get()?.journal(thread_index());
        let leased = self.terms.load();
        let leased = leased.as_ref().filter(|leased| leased.policy == policy)?;
        let latest = leased.latest_time(self.clocks.since_boot())?;

        let table = self.host.state().table();
        let decision =
            leased.terms.admit(charges, &mut journal, &table.pin(), now, latest, readings)?;

        let period = if journal.is_urgent() { FLUSH_NANOS } else { LAZY_FLUSH_NANOS };
        // Relaxed is enough: the journal's lock orders this with the flush in `tick` that resets
        // the interval.
        if self.flush_nanos.load(Ordering::Relaxed) > period
            && self.flush_nanos.fetch_min(period, Ordering::Relaxed) > period
        {
            // Unlock first: the woken task needs the journal, and may preempt this thread.
            drop(journal);
            self.wake.notify_one();
        }
        Some(decision)
    }

    fn is_lease_valid(&self, leased: &LeasedTerms) -> bool {
        leased.latest_time(self.clocks.since_boot()).is_some()
    }

    /// Returns the units that this node has admitted on the counter of `charge`, and that are not
    /// in its table yet.
    pub fn unflushed(&self, charge: &Charge) -> u64 {
        let units =
            self.pending_units.get().map_or(0, |pending_units| pending_units.units(charge.key));
        if units == 0 || Share::quota_min(&charge.quota).is_none() {
            return 0;
        }

        let shares =
            self.lock().lease_period.as_ref().map(|lease_period| Arc::clone(&lease_period.shares));
        let share = shares
            .iter()
            .flat_map(|shares| shares.iter())
            .find(|share| share.limit == charge.limit);
        share.map_or(0, |share| share.units.min(units))
    }

    /// Returns whether this node holds a valid lease and at least one share.
    pub fn is_active(&self) -> bool {
        self.terms
            .load()
            .as_ref()
            .is_some_and(|leased| self.is_lease_valid(leased) && !leased.terms.shares.is_empty())
    }

    /// Submits a batch like [`Proposals::submit`], after flushing any units that this node has
    /// admitted on the batch's counters.
    ///
    /// With a `flush_wait`, the batch is held back until all share holders have confirmed the
    /// suspension, or until the wait or the deadline runs out.
    pub fn submit(
        &self,
        batch: &CommandBatch,
        policy: u64,
        deadline_nanos: Option<u64>,
        flush_wait: Option<FlushWait>,
    ) -> oneshot::Receiver<BatchResult> {
        if let Some(pending_units) = self.pending_units.get()
            && self.host.state().has_outstanding_shares_for(&batch.charges)
            && batch.charges.iter().any(|charge| pending_units.has_units(charge.key))
            && let Some(lease_period) = &mut self.lock().lease_period
        {
            lease_period.flush_units(pending_units, self.submitter());
        }

        let Some(FlushWait { suspension, wait_max }) = flush_wait else {
            return self.proposals.submit(batch, policy, deadline_nanos);
        };

        self.flush_waits.fetch_add(1, Ordering::Relaxed);
        let (reply, answer) = oneshot::channel();
        let mut state = self.lock();
        if state.waiting.len() >= PENDING_MAX {
            // Cannot fail, because the receiver is still in scope.
            let _ = reply.send(Err(SubmitError::Overloaded));
            return answer;
        }

        let now = self.clocks.since_boot();
        let deadline_at = deadline_nanos.map(|nanos| now.saturating_add(nanos));
        let until = now.saturating_add(wait_max.get()).min(deadline_at.unwrap_or(u64::MAX));
        let batch = batch.clone();
        state.waiting.push(WaitingBatch { suspension, until, batch, policy, deadline_at, reply });

        self.submit_waiting(&mut state, self.proposals.applied().now);
        self.wake.notify_one();
        answer
    }

    /// Submits the batches whose wait is over. `applied` is the time of the last applied entry.
    fn submit_waiting(&self, state: &mut ShareHolderState, applied: Now) {
        if state.waiting.is_empty() {
            return;
        }

        let registry = self.host.state().share_registry();
        let now = self.clocks.since_boot();
        let is_over = |waiting: &mut WaitingBatch| {
            now >= waiting.until || registry.is_confirmed(waiting.suspension, applied.time)
        };
        for waiting in state.waiting.extract_if(.., is_over) {
            let deadline_nanos = waiting.deadline_at.map(|at| at.saturating_sub(now));
            self.proposals.submit_with_reply(
                waiting.reply,
                &waiting.batch,
                waiting.policy,
                deadline_nanos,
            );
        }
    }

    /// Submits a step that is outside the numbered command sequence of a lease period.
    pub fn submit_step(
        &self,
        holder: ShareHolderId,
        step: ShareHolderStep,
    ) -> oneshot::Receiver<BatchResult> {
        let commands = vec![Command::ShareHolder { charges: 0, holder, sequence: 0, step }];
        self.proposals.submit(
            &CommandBatch { commands, ..CommandBatch::default() },
            self.host.policy_version(),
            None,
        )
    }

    /// Waits until every share holder has either applied the log up to this point and flushed what
    /// it has admitted, or lost its lease. Gives up if there is no quorum.
    pub async fn wait_for_all_flushes(&self) {
        while !self.host.state().share_registry().holders().is_empty() {
            match self.submit_step(NO_SHARE_HOLDER, ShareHolderStep::RequestFlush).await {
                Ok(Err(SubmitError::StalePolicy)) => {}
                Ok(Ok(applied))
                    if let [Outcome::AwaitingFlush(flush_wait)] = applied.outcomes.list[..] =>
                {
                    let policy = self.host.policy_version();
                    // The empty batch is submitted only for its wait, and has no outcome.
                    let _ =
                        self.submit(&CommandBatch::default(), policy, None, Some(flush_wait)).await;
                    return;
                }
                _ => return,
            }
        }
    }

    /// Updates the share holder after this node has applied an entry or a snapshot with the time
    /// `applied`.
    ///
    /// Returns `false` if that would block on another thread. The caller must then call
    /// [`Self::record_applied`] before it applies the next entry.
    pub(crate) fn try_record_applied(&self, applied: Now) -> bool {
        let seems_contended = (self.proposals.tuning().simulate_contention)(applied);
        let may_drain = |pending: &PendingUnits| !seems_contended && pending.is_uncontended();
        self.state.try_lock().is_ok_and(|mut state| self.catch_up(&mut state, applied, may_drain))
    }

    /// The blocking version of [`Self::try_record_applied`].
    pub(crate) fn record_applied(&self, applied: Now) {
        self.catch_up(&mut self.lock(), applied, |_| true);
    }

    /// Updates the shares, the terms and the waiting batches for the entry that was just applied.
    ///
    /// Returns `false` if the journals must be drained and `may_drain` forbids that. A second
    /// call finishes the work.
    fn catch_up(
        &self,
        state: &mut ShareHolderState,
        applied: Now,
        may_drain: impl Fn(&PendingUnits) -> bool,
    ) -> bool {
        let submitter = self.submitter();
        let is_bounded = self.host.state().outstanding_shares().bound().is_some();
        let is_new_bound = core::mem::replace(&mut state.is_bounded, is_bounded) != is_bounded;
        let is_new_policy = state.policy != submitter.policy || is_new_bound;
        if is_new_policy {
            let shares = self.host.shares().into_iter();
            state.policy = submitter.policy;
            state.shares = shares
                .map(|share| Share { is_paid_late: share.is_paid_late && is_bounded, ..share })
                .collect();
            if let Some(lease_period) = &mut state.lease_period {
                lease_period.needs_restart |= is_new_bound;
            }
        }

        let had_lease_period = state.lease_period.is_some();
        let is_done = match self.pending_units.get() {
            Some(pending) => {
                self.sync_with_registry(state, pending, applied, submitter, || may_drain(pending))
            }
            None => true,
        };
        self.submit_waiting(state, applied);

        let has_period_ended = had_lease_period && state.lease_period.is_none();
        let must_watch_share_holders =
            || state.is_idle && !self.host.state().share_registry().holders().is_empty();
        if is_new_policy || has_period_ended || must_watch_share_holders() {
            self.wake.notify_one();
        }
        is_done
    }

    /// Updates the lease period and the terms from the replicated share registry. The result is as
    /// for [`Self::catch_up`].
    fn sync_with_registry(
        &self,
        state: &mut ShareHolderState,
        pending: &PendingUnits,
        applied_at: Now,
        submitter: Submitter<'_>,
        may_drain: impl Fn() -> bool,
    ) -> bool {
        let Some(lease_period) = &mut state.lease_period else { return true };

        let registry = self.host.state().share_registry();
        let share_holder =
            registry.holders().iter().find(|share_holder| share_holder.id == lease_period.id);
        let last_sequence = share_holder.map(|share_holder| share_holder.last_sequence);
        let stamped_at =
            share_holder.map_or(applied_at.time, |share_holder| share_holder.flushed_at);
        // The first command is the join, followed by one command per share. Once those are applied,
        // the registry shows which shares were allotted.
        if let Some(share_holder) = share_holder
            .filter(|share_holder| share_holder.last_sequence > lease_period.shares.len() as u64)
        {
            lease_period.allotted.get_or_insert_with(|| share_holder.shares().collect());
        }
        let last_suspension = registry.last_suspension();
        let is_dismissed = registry.is_dismissed(applied_at.time);
        drop(registry);

        lease_period.record_applied(last_sequence.unwrap_or_default(), pending, submitter);
        let Some(flushed_at) = lease_period.flushed_at() else { return true };

        let needs_restart = lease_period.needs_restart || lease_period.shares != state.shares;
        let is_unlisted = last_sequence.is_none();
        let must_leave = state.is_stopping || is_dismissed || needs_restart;
        if is_unlisted || must_leave {
            // Revoke the terms first, so that nothing is admitted after the journals are drained.
            self.terms.store(None);
            if !may_drain() {
                return false;
            }
            if last_sequence.is_some() {
                lease_period.leave(pending, submitter);
            } else if let Some(ended) = state.lease_period.take() {
                ended.end(pending);
            }
            return true;
        }

        let window_end_margin = self
            .lease()
            .window_end_margin()
            .max(Nanos::new(FLUSH_NANOS + 2 * lease_period.round_trip_nanos()));
        let outstanding = self.host.state().outstanding_shares();
        let shares = lease_period.allotted.clone().unwrap_or_default();
        let terms = ShareTerms { applied_at, outstanding, shares, window_end_margin };
        let expires_at = flushed_at.saturating_add(self.lease().0.get());
        let leader_time_at_expiry = stamped_at.after(self.lease().0);
        let leased =
            LeasedTerms { terms, policy: submitter.policy, expires_at, leader_time_at_expiry };
        self.terms.store((!lease_period.is_leaving()).then(|| Arc::new(leased)));

        if lease_period.must_confirm(last_suspension) {
            if !may_drain() {
                return false;
            }
            lease_period.confirm(last_suspension, pending, submitter);
        }
        true
    }

    /// Returns whether this node is not a share holder, but could acquire a share.
    pub(crate) fn wants_to_join(&self) -> bool {
        let state = self.lock();
        state.lease_period.is_none()
            && !state.is_stopping
            && self.is_any_share_left(state.shares.iter())
    }

    /// Schedules a restart of the lease period if a share that was refused has become available.
    /// The next lease period requests the share again.
    pub(crate) fn retry_refused_shares(&self) {
        if let Some(lease_period) = &mut self.lock().lease_period {
            lease_period.needs_restart |= self.is_any_share_left(lease_period.refused());
        }
    }

    fn is_any_share_left<'s>(&self, mut shares: impl Iterator<Item = &'s Share>) -> bool {
        let registry = self.host.state().share_registry();
        let bound = self.host.state().outstanding_shares().bound();
        shares.any(|share| registry.has_share_available(share.limit, bound))
    }

    /// Returns this node's share holder id, even if its join is not applied yet.
    pub fn id(&self) -> Option<ShareHolderId> {
        self.lock().lease_period.as_ref().map(|lease_period| lease_period.id)
    }

    /// Begins a lease period under `id`, unless the node is shutting down.
    pub(crate) fn join(&self, id: ShareHolderId) {
        self.pending_units.get_or_init(PendingUnits::default);
        let node = self.proposals.node();
        let lease = self.lease();
        let may_idle = self.timing.may_suspend;
        let mut state = self.lock();

        if !state.is_stopping {
            debug_assert!(state.lease_period.is_none(), "a node has one lease period at a time");
            let join = ShareHolderStep::Join { node, lease, may_idle };
            state.lease_period =
                Some(LeasePeriod::begin(id, join, Arc::clone(&state.shares), self.submitter()));
        }
    }

    /// Stops allowing checks from shares, and sends the final flush.
    pub(crate) fn stop(&self) {
        let mut state = self.lock();
        state.is_stopping = true;
        self.terms.store(None);
        if let Some(lease_period) = &mut state.lease_period
            && let Some(pending_units) = self.pending_units.get()
        {
            lease_period.leave(pending_units, self.submitter());
        }
    }

    /// Submits the flushes, lease renewals and waiting batches that are due.
    ///
    /// Returns the delay until the next call, or `None` to sleep until `wake` is notified. The
    /// delay is at most `every` while there are shares or share holders.
    pub(crate) fn tick(&self, every: Duration) -> Option<Duration> {
        let mut state = self.lock();
        let submitter = self.submitter();
        let state = &mut *state;
        let applied = self.proposals.applied();
        self.submit_waiting(state, applied.now);

        // All share holders flush at multiples of the period in cluster time, so that their flushes
        // can share a log entry. A multiple that is less than a tenth of a period away is skipped.
        let cluster_time = applied.now_at(self.clocks.raw()).unwrap_or_default().time;
        let offset = cluster_time.as_nanos().wrapping_sub(submitter.now);
        let next_after = |at: u64, period: u64| {
            let earliest = at + period / 10;
            earliest + period - earliest.wrapping_add(offset) % period
        };

        let mut next = state.waiting.iter().map(|waiting| waiting.until).min();
        if let Some(lease_period) = &mut state.lease_period
            && let Some(pending_units) = self.pending_units.get()
        {
            if state.flush_at.take_if(|at| *at <= submitter.now).is_some() {
                self.flush_nanos.store(NEVER, Ordering::Relaxed);
                if lease_period.flush_units(pending_units, submitter) {
                    // More units are likely to follow. Schedule the next flush now, so that the
                    // admitting threads need not wake this task.
                    self.flush_nanos.fetch_min(LAZY_FLUSH_NANOS, Ordering::Relaxed);
                }
            }

            let period = self.flush_nanos.load(Ordering::Relaxed);
            if period != NEVER {
                let due_at = next_after(submitter.now, period);
                state.flush_at = Some(state.flush_at.map_or(due_at, |at| at.min(due_at)));
            }

            let renewal = lease_period.renewal_interval(self.lease(), submitter.now);
            let renews_at =
                lease_period.renew(|at| next_after(at, renewal.get()), pending_units, submitter);
            next = [next, state.flush_at, Some(renews_at)].into_iter().flatten().min();
        }

        let has_share_holders = !self.host.state().share_registry().holders().is_empty();
        state.is_idle = next.is_none() && !has_share_holders;
        let wait = next.map(|at| Duration::from_nanos(at.saturating_sub(submitter.now)));
        if has_share_holders || !state.shares.is_empty() {
            Some(wait.map_or(every, |wait| wait.min(every)))
        } else {
            wait
        }
    }
}
