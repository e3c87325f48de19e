//! This node as a [shareholder]: it answers checks from memory, and flushes their units to the log.
//! [`tollkeeper_engine::memory`] has the terms, the rules and the proof.
//!
//! The frontends use the node's [shares] under a [`Mandate`], and each of their threads notes what
//! it admits in a journal. Each flush charges the journals' units in the log, renews the lease, and
//! confirms closings. A *recall* makes a group of commands wait until all shareholders have
//! confirmed a closing.
//!
//! Times of type `u64` are nanoseconds by `Clocks::since_boot`.
//!
//! - A frontend's thread allows a check by the mandate. Or it submits a group, after a flush if its
//!   counters have unflushed units.
//! - The state machine, after each entry, frees flushed units, renews the mandate, confirms
//!   closings.
//! - The task in `node/shares.rs` joins, flushes in time, and writes off other shareholders.
//!
//! The last two run on the thread that keeps up heartbeats. A frontend's thread can lose its
//! processor while it has its journal or the shareholder locked, and a busy machine gives it back
//! only after an election timeout. So they look at these locks first, and if one is taken, they do
//! their part on another thread.
//!
//! [shareholder]: tollkeeper_engine::memory::Shareholder
//! [shares]: tollkeeper_engine::memory::Share

mod lease_period;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tokio::sync::{Notify, oneshot};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::{Decision, Reading};
use tollkeeper_engine::group::{AppliedGroup, Command, Group, Outcome, Undecided};
use tollkeeper_engine::memory::{
    FLUSH_DELAY_MAX, Lease, Mandate, Pending, Recall, Share, ShareholderId, ShareholderStep,
};
use tollkeeper_engine::table::Pinned;
use tollkeeper_engine::time::{Nanos, Now, Timestamp};

use crate::host::{Clocks, Host};
use crate::proposals::{PENDING_MAX, Proposals};
use crate::timing::Timing;
use crate::timing::tuning::Tuning;

use lease_period::{LeasePeriod, Submitter};

/// While there are urgent units, the shareholder flushes this often, in nanoseconds.
const FLUSH_NANOS: u64 = 10_000_000;

/// How often it flushes other units. A flush costs a sync at each node, so it waits for more units.
const LAZY_FLUSH_NANOS: u64 = FLUSH_DELAY_MAX.get() - 2 * FLUSH_NANOS;

/// The period of flushes while there is nothing to flush.
const NEVER: u64 = u64::MAX;
/// The id in a step that concerns all shareholders, and so names none.
pub(crate) const NO_SHAREHOLDER: ShareholderId = ShareholderId(0);

type Answer = Result<AppliedGroup, Undecided>;

/// This node's part in answers from memory.
pub struct LocalShareholder {
    host: Arc<dyn Host>,
    proposals: Arc<Proposals>,
    clocks: Arc<dyn Clocks>,
    timing: Timing,
    /// The admitted units that the table does not contain yet. Made when the node first joins.
    pending: OnceLock<Pending>,
    /// `None` while no check may be answered from memory.
    mandate: ArcSwapOption<LeasedMandate>,
    /// The shortest period of flushes that the task has been told to keep.
    flush_nanos: AtomicU64,
    /// Wakes the task in `node/shares.rs`.
    pub(crate) wake: Notify,
    state: Mutex<ShareholderState>,
    /// How many groups have waited for shareholders.
    pub recalls: AtomicU64,
}

/// A mandate, and the conditions under which it is valid.
struct LeasedMandate {
    mandate: Mandate,
    /// The version of the policy in force.
    policy: u64,
    /// When the lease ends, by [`Clocks::since_boot`].
    ends_at: u64,
    /// The latest time that the leader's clock can show at `ends_at`. The lease counts from the
    /// sending of a flush, and the leader has stamped that flush later.
    ends_by: Timestamp,
}

impl LeasedMandate {
    /// The latest time that the leader's clock can show now, or `None` if the lease has ended.
    #[inline]
    fn latest_time(&self, since_boot: u64) -> Option<Timestamp> {
        let left = self.ends_at.saturating_sub(since_boot);
        (left > 0).then(|| Timestamp::from_nanos(self.ends_by.as_nanos().saturating_sub(left)))
    }
}

#[derive(Default)]
struct ShareholderState {
    lease_period: Option<LeasePeriod>,
    /// The version of the policy in force.
    policy: u64,
    /// The shares of that policy's limits.
    shares: Arc<[Share]>,
    /// Whether the cluster had a [`Bound`](tollkeeper_engine::memory::Bound) when `shares` were
    /// made.
    is_bounded: bool,
    /// When the next flush is due, if there may be units for it.
    flush_at: Option<u64>,
    waiting: Vec<WaitingGroup>,
    is_stopping: bool,
    /// Whether the task sleeps until it is woken.
    is_idle: bool,
}

/// A group that is submitted once the shareholders have flushed.
struct WaitingGroup {
    /// The number of the closing that all shareholders must confirm.
    closing: u64,
    /// When the group is submitted even without that, by [`Clocks::since_boot`].
    until: u64,
    group: Group,
    policy: u64,
    deadline_at: Option<u64>,
    reply: oneshot::Sender<Answer>,
}

/// A number for each thread, which picks its journal.
fn thread_number() -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static NUMBER: usize = THREADS.fetch_add(1, Ordering::Relaxed));
    NUMBER.with(|number| *number)
}

impl LocalShareholder {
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
            pending: OnceLock::new(),
            mandate: ArcSwapOption::empty(),
            flush_nanos: AtomicU64::new(NEVER),
            wake: Notify::new(),
            state: Mutex::default(),
            recalls: AtomicU64::new(0),
        }
    }

    fn lock(&self) -> MutexGuard<'_, ShareholderState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether no other thread is stuck with a lock that the task needs.
    pub(crate) fn is_free(&self) -> bool {
        self.pending.get().is_none_or(Pending::is_free) && self.state.try_lock().is_ok()
    }

    /// The lease of a node with these settings.
    pub fn lease_of(timing: Timing, tuning: &Tuning) -> Lease {
        Lease(Nanos::new(timing.scale(tuning.lease).as_nanos() as u64))
    }

    fn lease(&self) -> Lease {
        Self::lease_of(self.timing, self.proposals.tuning())
    }

    fn submitter(&self) -> Submitter<'_> {
        Submitter {
            proposals: &self.proposals,
            policy: self.host.policy_version(),
            now: self.clocks.since_boot(),
        }
    }

    /// Begins to load what [`LocalShareholder::allow`] will read besides the counters.
    #[inline]
    pub fn prefetch(&self, charges: &[Charge], pinned: &Pinned<'_>) {
        if let Some(pending) = self.pending.get() {
            for charge in charges {
                Mandate::prefetch(charge, pending, pinned);
            }
        }
    }

    /// Allows a check that was resolved by this version of the policy. `None`: it must use the log.
    pub fn allow(
        &self,
        charges: &[Charge],
        policy: u64,
        now: Now,
        readings: &mut Vec<Reading>,
    ) -> Option<Decision> {
        // The journal must be locked before the mandate is loaded, see `Mandate::admit`.
        let mut journal = self.pending.get()?.journal(thread_number());
        let leased = self.mandate.load();
        let leased = leased.as_ref().filter(|leased| leased.policy == policy)?;
        let latest = leased.latest_time(self.clocks.since_boot())?;

        let table = self.host.state().table();
        let decision =
            leased.mandate.admit(charges, &mut journal, &table.pin(), now, latest, readings)?;

        let period = if journal.is_urgent() { FLUSH_NANOS } else { LAZY_FLUSH_NANOS };
        // Relaxed: the journal's lock orders this with the flush that resets the period.
        if self.flush_nanos.load(Ordering::Relaxed) > period
            && self.flush_nanos.fetch_min(period, Ordering::Relaxed) > period
        {
            // The task may take this thread's processor, and it needs the journal.
            drop(journal);
            self.wake.notify_one();
        }
        Some(decision)
    }

    fn is_lease_valid(&self, leased: &LeasedMandate) -> bool {
        leased.latest_time(self.clocks.since_boot()).is_some()
    }

    /// The units that this node has admitted on a counter, and that its table does not contain yet.
    pub fn unflushed(&self, charge: &Charge) -> u64 {
        let units = self.pending.get().map_or(0, |pending| pending.units(charge.key));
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

    /// Whether this node answers from memory now.
    pub fn is_answering(&self) -> bool {
        self.mandate
            .load()
            .as_ref()
            .is_some_and(|leased| self.is_lease_valid(leased) && !leased.mandate.shares.is_empty())
    }

    /// Like [`Proposals::perform`]. If the group has waited for a `recall`, it is submitted once
    /// that is over. What this node has admitted on its counters goes to the log before it.
    pub fn perform(
        &self,
        group: &Group,
        policy: u64,
        deadline_nanos: Option<u64>,
        recall: Option<Recall>,
    ) -> oneshot::Receiver<Answer> {
        if let Some(pending) = self.pending.get()
            && self.host.state().has_margin(&group.charges)
            && group.charges.iter().any(|charge| pending.has_units(charge.key))
            && let Some(lease_period) = &mut self.lock().lease_period
        {
            lease_period.flush_units(pending, self.submitter());
        }

        let Some(Recall { closing, wait_max }) = recall else {
            return self.proposals.perform(group, policy, deadline_nanos);
        };

        self.recalls.fetch_add(1, Ordering::Relaxed);
        let (reply, answer) = oneshot::channel();
        let mut state = self.lock();
        if state.waiting.len() >= PENDING_MAX {
            // This cannot fail, because the receiver `answer` is still here.
            let _ = reply.send(Err(Undecided::Overloaded));
            return answer;
        }

        let now = self.clocks.since_boot();
        let deadline_at = deadline_nanos.map(|nanos| now.saturating_add(nanos));
        let until = now.saturating_add(wait_max.get()).min(deadline_at.unwrap_or(u64::MAX));
        let group = group.clone();
        state.waiting.push(WaitingGroup { closing, until, group, policy, deadline_at, reply });

        self.submit_waiting(&mut state, self.proposals.applied().now);
        self.wake.notify_one();
        answer
    }

    /// Submits the groups whose wait is over. `applied` is the time of the last applied entry.
    fn submit_waiting(&self, state: &mut ShareholderState, applied: Now) {
        if state.waiting.is_empty() {
            return;
        }

        let registry = self.host.state().registry();
        let now = self.clocks.since_boot();
        let is_over = |waiting: &mut WaitingGroup| {
            now >= waiting.until || registry.is_confirmed(waiting.closing, applied.time)
        };
        for waiting in state.waiting.extract_if(.., is_over) {
            let deadline_nanos = waiting.deadline_at.map(|at| at.saturating_sub(now));
            self.proposals.perform_for(
                waiting.reply,
                &waiting.group,
                waiting.policy,
                deadline_nanos,
            );
        }
    }

    /// Submits a step that is not one of the numbered commands of a lease period.
    pub fn submit(
        &self,
        shareholder: ShareholderId,
        step: ShareholderStep,
    ) -> oneshot::Receiver<Answer> {
        let commands = vec![Command::Shareholder { charges: 0, shareholder, number: 0, step }];
        self.proposals.perform(
            &Group { commands, ..Group::default() },
            self.host.policy_version(),
            None,
        )
    }

    /// Waits until each shareholder has flushed what it admitted so far and has applied the log up
    /// to here, or has lost its lease. Without a majority it gives up.
    pub async fn recall_all(&self) {
        while !self.host.state().registry().shareholders().is_empty() {
            match self.submit(NO_SHAREHOLDER, ShareholderStep::Recall).await {
                Ok(Err(Undecided::Stale)) => {}
                Ok(Ok(applied)) if let [Outcome::Waiting(recall)] = applied.outcomes.list[..] => {
                    let policy = self.host.policy_version();
                    // Only the wait matters: an empty group has no outcome.
                    let _ = self.perform(&Group::default(), policy, None, Some(recall)).await;
                    return;
                }
                _ => return,
            }
        }
    }

    /// Notes that this node has applied an entry with this time, or a snapshot. Returns `false` if
    /// it would have to wait for another thread. Then [`LocalShareholder::note_applied`] must
    /// follow before the next entry.
    pub(crate) fn try_note_applied(&self, applied: Now) -> bool {
        let seems_taken = (self.proposals.tuning().seems_contended)(applied);
        let may_collect = |pending: &Pending| !seems_taken && pending.is_free();
        self.state.try_lock().is_ok_and(|mut state| self.catch_up(&mut state, applied, may_collect))
    }

    /// Like [`LocalShareholder::try_note_applied`], but waits for other threads.
    pub(crate) fn note_applied(&self, applied: Now) {
        self.catch_up(&mut self.lock(), applied, |_| true);
    }

    /// Adapts the shares, the mandate and the waiting groups to the entry that was just applied.
    ///
    /// Returns `false` if it needs the journals and may not collect them. A second call does the
    /// rest.
    fn catch_up(
        &self,
        state: &mut ShareholderState,
        applied: Now,
        may_collect: impl Fn(&Pending) -> bool,
    ) -> bool {
        let submitter = self.submitter();
        let is_bounded = self.host.state().margins().bound().is_some();
        let is_new_bound = core::mem::replace(&mut state.is_bounded, is_bounded) != is_bounded;
        let is_new_policy = state.policy != submitter.policy || is_new_bound;
        if is_new_policy {
            let shares = self.host.shares().into_iter();
            state.policy = submitter.policy;
            state.shares = shares
                .map(|share| Share { is_paid_late: share.is_paid_late && is_bounded, ..share })
                .collect();
            if let Some(lease_period) = &mut state.lease_period {
                lease_period.is_outdated |= is_new_bound;
            }
        }

        let had_lease_period = state.lease_period.is_some();
        let is_done = match self.pending.get() {
            Some(pending) => {
                self.follow_registry(state, pending, applied, submitter, || may_collect(pending))
            }
            None => true,
        };
        self.submit_waiting(state, applied);

        let has_period_ended = had_lease_period && state.lease_period.is_none();
        let must_watch_shareholders =
            || state.is_idle && !self.host.state().registry().shareholders().is_empty();
        if is_new_policy || has_period_ended || must_watch_shareholders() {
            self.wake.notify_one();
        }
        is_done
    }

    /// Brings the lease period and the mandate up to the registry. Returns `false` if it must empty
    /// the journals and `may_collect` forbids that. The caller must then call it again.
    fn follow_registry(
        &self,
        state: &mut ShareholderState,
        pending: &Pending,
        applied: Now,
        submitter: Submitter<'_>,
        may_collect: impl Fn() -> bool,
    ) -> bool {
        let Some(lease_period) = &mut state.lease_period else { return true };

        let registry = self.host.state().registry();
        let shareholder =
            registry.shareholders().iter().find(|shareholder| shareholder.id == lease_period.id);
        let number = shareholder.map(|shareholder| shareholder.number);
        let stamped_at = shareholder.map_or(applied.time, |shareholder| shareholder.flushed_at);
        // A shareholder's first command joins, and one for each share follows. After those, the
        // registry shows which shares were allotted.
        if let Some(shareholder) =
            shareholder.filter(|shareholder| shareholder.number > lease_period.shares.len() as u64)
        {
            lease_period.allotted.get_or_insert_with(|| shareholder.shares().collect());
        }
        let last_closing = registry.last_closing();
        let is_dismissed = registry.is_dismissed(applied.time);
        drop(registry);

        lease_period.note_applied(number.unwrap_or_default(), pending, submitter);
        let Some(flushed_at) = lease_period.flushed_at() else { return true };

        let is_outdated = lease_period.is_outdated || lease_period.shares != state.shares;
        let is_unlisted = number.is_none();
        let must_leave = state.is_stopping || is_dismissed || is_outdated;
        if is_unlisted || must_leave {
            // The mandate ends first, so that nothing is admitted after the journals were emptied.
            self.mandate.store(None);
            if !may_collect() {
                return false;
            }
            if number.is_some() {
                lease_period.leave(pending, submitter);
            } else if let Some(ended) = state.lease_period.take() {
                ended.end(pending);
            }
            return true;
        }

        let window_end = self
            .lease()
            .window_end()
            .max(Nanos::new(FLUSH_NANOS + 2 * lease_period.round_trip_nanos()));
        let margins = self.host.state().margins();
        let shares = lease_period.allotted.clone().unwrap_or_default();
        let mandate = Mandate { applied, margins, shares, window_end };
        let ends_at = flushed_at.saturating_add(self.lease().0.get());
        let ends_by = stamped_at.after(self.lease().0);
        let leased = LeasedMandate { mandate, policy: submitter.policy, ends_at, ends_by };
        self.mandate.store((!lease_period.is_leaving()).then(|| Arc::new(leased)));

        if lease_period.must_confirm(last_closing) {
            if !may_collect() {
                return false;
            }
            lease_period.confirm(last_closing, pending, submitter);
        }
        true
    }

    /// Whether this node is no shareholder, and could get a share.
    pub(crate) fn wants_to_join(&self) -> bool {
        let state = self.lock();
        state.lease_period.is_none()
            && !state.is_stopping
            && self.is_any_share_left(state.shares.iter())
    }

    /// Ends the lease period if a share that it was refused can be had now. The next one asks for
    /// it.
    pub(crate) fn ask_again(&self) {
        if let Some(lease_period) = &mut self.lock().lease_period {
            lease_period.is_outdated |= self.is_any_share_left(lease_period.refused());
        }
    }

    fn is_any_share_left<'s>(&self, mut shares: impl Iterator<Item = &'s Share>) -> bool {
        let registry = self.host.state().registry();
        let bound = self.host.state().margins().bound();
        shares.any(|share| registry.has_share_left(share.limit, bound))
    }

    /// The shareholder that this node is, or is about to be.
    pub fn id(&self) -> Option<ShareholderId> {
        self.lock().lease_period.as_ref().map(|lease_period| lease_period.id)
    }

    /// Begins a lease period under this id, unless the node stops.
    pub(crate) fn join(&self, id: ShareholderId) {
        self.pending.get_or_init(Pending::default);
        let node = self.proposals.node();
        let lease = self.lease();
        let may_sleep = self.timing.may_sleep;
        let mut state = self.lock();

        if !state.is_stopping {
            debug_assert!(state.lease_period.is_none(), "a node has one lease period at a time");
            let join = ShareholderStep::Join { node, lease, may_sleep };
            state.lease_period =
                Some(LeasePeriod::begin(id, join, Arc::clone(&state.shares), self.submitter()));
        }
    }

    /// Stops answering from memory, and sends the last flush.
    pub(crate) fn stop(&self) {
        let mut state = self.lock();
        state.is_stopping = true;
        self.mandate.store(None);
        if let Some(lease_period) = &mut state.lease_period
            && let Some(pending) = self.pending.get()
        {
            lease_period.leave(pending, self.submitter());
        }
    }

    /// Does what is due. Returns how long until it must be called again, unless the task is woken.
    /// That is at most `every` while there are shares or shareholders.
    pub(crate) fn tend(&self, every: Duration) -> Option<Duration> {
        let mut state = self.lock();
        let submitter = self.submitter();
        let state = &mut *state;
        let applied = self.proposals.applied();
        self.submit_waiting(state, applied.now);

        // All shareholders flush at multiples of a period in cluster time, so that they can share
        // an entry. If the next multiple is less than a tenth of a period away, they take the one
        // after it.
        let cluster_time = applied.now_at(self.clocks.raw()).unwrap_or_default().time;
        let offset = cluster_time.as_nanos().wrapping_sub(submitter.now);
        let next_after = |at: u64, period: u64| {
            let earliest = at + period / 10;
            earliest + period - earliest.wrapping_add(offset) % period
        };

        let mut next = state.waiting.iter().map(|waiting| waiting.until).min();
        if let Some(lease_period) = &mut state.lease_period
            && let Some(pending) = self.pending.get()
        {
            if state.flush_at.take_if(|at| *at <= submitter.now).is_some() {
                self.flush_nanos.store(NEVER, Ordering::Relaxed);
                if lease_period.flush_units(pending, submitter) {
                    // More units are likely to follow. The next flush is planned now, so that the
                    // threads that admit them need not wake this task.
                    self.flush_nanos.fetch_min(LAZY_FLUSH_NANOS, Ordering::Relaxed);
                }
            }

            let period = self.flush_nanos.load(Ordering::Relaxed);
            if period != NEVER {
                let due_at = next_after(submitter.now, period);
                state.flush_at = Some(state.flush_at.map_or(due_at, |at| at.min(due_at)));
            }

            let renewal = lease_period.renewal(self.lease(), submitter.now);
            let renews_at =
                lease_period.renew(|at| next_after(at, renewal.get()), pending, submitter);
            next = [next, state.flush_at, Some(renews_at)].into_iter().flatten().min();
        }

        let has_shareholders = !self.host.state().registry().shareholders().is_empty();
        state.is_idle = next.is_none() && !has_shareholders;
        let wait = next.map(|at| Duration::from_nanos(at.saturating_sub(submitter.now)));
        if has_shareholders || !state.shares.is_empty() {
            Some(wait.map_or(every, |wait| wait.min(every)))
        } else {
            wait
        }
    }
}
