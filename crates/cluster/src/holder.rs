//! This node as a holder of shares: it answers checks from memory, and reports them to the log.
//! `engine::memory` has the words, the rules and the proof.
//!
//! | who | does what |
//! | --- | --- |
//! | a frontend's thread | allows a check by the grant; submits a group, behind a report if that concerns it |
//! | the state machine, after each entry | frees reported units, renews the grant, confirms closings |
//! | the task in `node/holding.rs` | joins, reports in time, and writes off other holders |
//!
//! The last two run on the thread that keeps up heartbeats. A frontend's thread can lose its processor
//! while it has its journal or the holder locked, and a busy machine gives it back only after an election
//! timeout. So they look at these locks first, and if one is taken, they do their part on another thread.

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
    Grant, HolderId, HolderStep, Lease, Pending, REPORT_DELAY_MAX, Recall, Share,
};
use tollkeeper_engine::table::Pinned;
use tollkeeper_engine::time::{Nanos, Now, Timestamp};

use super::host::{Clocks, Host};
use super::proposals::{PENDING_MAX, Proposals};
use super::timing::Timing;
use super::tuning::Tuning;
use lease_period::{LeasePeriod, Log};

/// While there are urgent units, a report is sent this often, in nanoseconds.
const REPORT_NANOS: u64 = 10_000_000;

/// The same for other units. A report costs a sync at each node, so it waits for more.
const LAZY_REPORT_NANOS: u64 = REPORT_DELAY_MAX.get() - 2 * REPORT_NANOS;

/// The period of reports while there is nothing to report.
const NEVER: u64 = u64::MAX;

type Answer = Result<AppliedGroup, Undecided>;

/// This node's part in answers from memory.
pub struct LocalHolder {
    host: Arc<dyn Host>,
    proposals: Arc<Proposals>,
    clocks: Arc<dyn Clocks>,
    timing: Timing,
    /// Made when the node first joins.
    pending: OnceLock<Pending>,
    /// `None` while no check may be answered from memory.
    grant: ArcSwapOption<LeasedGrant>,
    /// The period of reports that the task knows to be needed.
    report_nanos: AtomicU64,
    /// Wakes the task.
    pub(super) wake: Notify,
    inner: Mutex<Inner>,
    /// How many groups have waited for holders.
    pub recalls: AtomicU64,
}

struct LeasedGrant {
    grant: Grant,
    /// The version of the policy in force.
    policy: u64,
    /// When the lease ends, by [`Clocks::since_boot`].
    ends_at: u64,
    /// The most that the leader's clock shows then. The lease counts from the sending of a report, and
    /// the leader has stamped that report later.
    ends_by: Timestamp,
}

impl LeasedGrant {
    /// The most that the leader's clock shows now. `None`: the lease has ended.
    #[inline]
    fn latest_time(&self, since_boot: u64) -> Option<Timestamp> {
        let left = self.ends_at.saturating_sub(since_boot);
        (left > 0).then(|| Timestamp::from_nanos(self.ends_by.as_nanos().saturating_sub(left)))
    }
}

#[derive(Default)]
struct Inner {
    lease_period: Option<LeasePeriod>,
    /// The version of the policy in force, and the shares of its limits.
    policy: (u64, Arc<[Share]>),
    /// Whether these are shares for a cluster with a bound.
    is_bounded: bool,
    /// When the next report is due, if there may be units for it.
    report_at: Option<u64>,
    waiting: Vec<WaitingGroup>,
    is_stopping: bool,
    /// Whether the task sleeps until it is woken.
    is_idle: bool,
}

/// A group that is submitted once the holders have reported.
struct WaitingGroup {
    closing: u64,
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

impl LocalHolder {
    pub(super) fn new(
        host: Arc<dyn Host>,
        proposals: Arc<Proposals>,
        clocks: Arc<dyn Clocks>,
        timing: Timing,
    ) -> Self {
        let (pending, grant, wake, inner, recalls) = Default::default();
        let report_nanos = AtomicU64::new(NEVER);
        Self { host, proposals, clocks, timing, pending, grant, report_nanos, wake, inner, recalls }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether no other thread is stuck with a lock that the task needs.
    pub(super) fn is_free(&self) -> bool {
        self.pending.get().is_none_or(Pending::is_free) && self.inner.try_lock().is_ok()
    }

    /// The lease of a node with these settings.
    pub fn lease_of(timing: Timing, tuning: &Tuning) -> Lease {
        Lease(Nanos::new(timing.scale(tuning.lease).as_nanos() as u64))
    }

    fn lease(&self) -> Lease {
        Self::lease_of(self.timing, self.proposals.tuning())
    }

    fn log(&self) -> Log<'_> {
        Log {
            proposals: &self.proposals,
            policy: self.host.policy_version(),
            now: self.clocks.since_boot(),
        }
    }

    /// Begins to load what [`LocalHolder::allow`] will read besides the counters.
    #[inline]
    pub fn prefetch(&self, charges: &[Charge], pinned: &Pinned<'_>) {
        if let Some(pending) = self.pending.get() {
            for charge in charges.iter() {
                Grant::prefetch(charge, pending, pinned);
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
        // In this order, see `Grant::admit`.
        let mut journal = self.pending.get()?.journal(thread_number());
        let leased = self.grant.load();
        let leased = leased.as_ref().filter(|leased| leased.policy == policy)?;
        let latest = leased.latest_time(self.clocks.since_boot())?;
        let table = self.host.state().table();
        let decision =
            leased.grant.admit(charges, &mut journal, &table.pin(), now, latest, readings)?;
        let period = if journal.is_urgent() { REPORT_NANOS } else { LAZY_REPORT_NANOS };
        // Relaxed: the journal's lock orders this with the report that resets the period.
        if self.report_nanos.load(Ordering::Relaxed) > period
            && self.report_nanos.fetch_min(period, Ordering::Relaxed) > period
        {
            // The task may take this thread's processor, and it needs the journal.
            drop(journal);
            self.wake.notify_one();
        }
        Some(decision)
    }

    fn holds(&self, leased: &LeasedGrant) -> bool {
        leased.latest_time(self.clocks.since_boot()).is_some()
    }

    /// The units that this node has admitted on a counter, and that its table does not contain yet.
    pub fn unreported(&self, charge: &Charge) -> u64 {
        let units = self.pending.get().map_or(0, |pending| pending.units(charge.key));
        if units == 0 || Share::quota_min(&charge.quota).is_none() {
            return 0;
        }
        let shares =
            self.lock().lease_period.as_ref().map(|lease_period| Arc::clone(&lease_period.shares));
        let share =
            shares.iter().flat_map(|all| all.iter()).find(|share| share.limit == charge.limit);
        share.map_or(0, |share| share.units.min(units))
    }

    /// Whether this node answers from memory now.
    pub fn is_answering(&self) -> bool {
        self.grant
            .load()
            .as_ref()
            .is_some_and(|leased| self.holds(leased) && !leased.grant.shares.is_empty())
    }

    /// Like [`Proposals::perform`]. If the group has waited for a `recall`, it is submitted once that
    /// is over. What this node has admitted on its counters goes to the log before it.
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
            lease_period.report_units(pending, self.log());
        }
        let Some(Recall { closing, max_delay }) = recall else {
            return self.proposals.perform(group, policy, deadline_nanos);
        };
        self.recalls.fetch_add(1, Ordering::Relaxed);
        let (reply, answer) = oneshot::channel();
        let mut inner = self.lock();
        if inner.waiting.len() >= PENDING_MAX {
            let _ = reply.send(Err(Undecided::Overloaded));
            return answer;
        }
        let now = self.clocks.since_boot();
        let deadline_at = deadline_nanos.map(|nanos| now.saturating_add(nanos));
        let until = now.saturating_add(max_delay.get()).min(deadline_at.unwrap_or(u64::MAX));
        let group = group.clone();
        inner.waiting.push(WaitingGroup { closing, until, group, policy, deadline_at, reply });
        self.submit_waiting(&mut inner, self.proposals.applied().now);
        self.wake.notify_one();
        answer
    }

    /// Submits the groups whose wait is over. `applied` is the time of the last applied entry.
    fn submit_waiting(&self, inner: &mut Inner, applied: Now) {
        if inner.waiting.is_empty() {
            return;
        }
        let ledger = self.host.state().ledger();
        let now = self.clocks.since_boot();
        let is_over = |it: &mut WaitingGroup| {
            now >= it.until || ledger.is_confirmed(it.closing, applied.time)
        };
        for it in inner.waiting.extract_if(.., is_over) {
            let deadline_nanos = it.deadline_at.map(|at| at.saturating_sub(now));
            self.proposals.perform_for(it.reply, (&it.group, it.policy), deadline_nanos);
        }
    }

    /// Submits a step that has no number.
    pub fn submit(&self, holder: HolderId, step: HolderStep) -> oneshot::Receiver<Answer> {
        let commands = vec![Command::Holder { charges: 0, holder, number: 0, step }];
        self.proposals.perform(
            &Group { commands, ..Group::default() },
            self.host.policy_version(),
            None,
        )
    }

    /// Waits until each holder has reported what it admitted so far and has applied the log up to here,
    /// or has lost its lease. Without a majority it gives up.
    pub async fn recall_all(&self) {
        while !self.host.state().ledger().holders().is_empty() {
            match self.submit(HolderId(0), HolderStep::Recall).await {
                Ok(Err(Undecided::Stale)) => {}
                Ok(Ok(applied)) if let [Outcome::Waiting(recall)] = applied.outcomes.list[..] => {
                    let policy = self.host.policy_version();
                    return drop(self.perform(&Group::default(), policy, None, Some(recall)).await);
                }
                _ => return,
            }
        }
    }

    /// Notes that this node has applied an entry with this time, or a snapshot. Returns `false` if it would
    /// have to wait for another thread. Then [`LocalHolder::note_applied`] must follow before the next entry.
    pub(super) fn try_note_applied(&self, applied: Now) -> bool {
        let seems_taken = (self.proposals.tuning().seems_contended)(applied);
        let may_collect = |pending: &Pending| !seems_taken && pending.is_free();
        self.inner.try_lock().is_ok_and(|mut inner| self.catch_up(&mut inner, applied, may_collect))
    }

    /// The same, but it waits for other threads.
    pub(super) fn note_applied(&self, applied: Now) {
        self.catch_up(&mut self.lock(), applied, |_| true);
    }

    /// Returns `false` if it needs the journals and may not collect them. A second call does the rest.
    fn catch_up(
        &self,
        inner: &mut Inner,
        applied: Now,
        may_collect: impl Fn(&Pending) -> bool,
    ) -> bool {
        let log = self.log();
        let is_bounded = self.host.state().margins().bound().is_some();
        let is_new_bound = core::mem::replace(&mut inner.is_bounded, is_bounded) != is_bounded;
        let is_new_policy = inner.policy.0 != log.policy || is_new_bound;
        if is_new_policy {
            let shares = self.host.shares().into_iter();
            let known =
                |share: Share| Share { is_paid_late: share.is_paid_late && is_bounded, ..share };
            inner.policy = (log.policy, shares.map(known).collect());
            for lease_period in inner.lease_period.iter_mut() {
                lease_period.is_outdated |= is_new_bound;
            }
        }
        let had_lease_period = inner.lease_period.is_some();
        let follow = |pending| self.follow(inner, pending, applied, log, || may_collect(pending));
        let is_done = self.pending.get().is_none_or(follow);
        self.submit_waiting(inner, applied);
        if is_new_policy
            || had_lease_period && inner.lease_period.is_none()
            || inner.is_idle && !self.host.state().ledger().holders().is_empty()
        {
            self.wake.notify_one();
        }
        is_done
    }

    /// Brings the lease period and the grant up to the ledger. Returns whether that is done.
    fn follow(
        &self,
        inner: &mut Inner,
        pending: &Pending,
        applied: Now,
        log: Log<'_>,
        may_collect: impl Fn() -> bool,
    ) -> bool {
        let Some(lease_period) = &mut inner.lease_period else { return true };
        let ledger = self.host.state().ledger();
        let holder = ledger.holders().iter().find(|holder| holder.id == lease_period.id);
        let number = holder.map(|holder| holder.number);
        let stamped_at = holder.map_or(applied.time, |holder| holder.reported_at);
        // Its first command is the joining, and then comes one for each share.
        if let Some(holder) =
            holder.filter(|holder| holder.number > lease_period.shares.len() as u64)
        {
            lease_period.granted.get_or_insert_with(|| holder.shares().collect());
        }
        let last_closing = ledger.last_closing();
        let is_dismissed = ledger.is_dismissed(applied.time);
        drop(ledger);
        lease_period.note_applied(number.unwrap_or_default(), pending, log);
        let Some(reported_at) = lease_period.reported_at() else { return true };
        let is_outdated = lease_period.is_outdated || lease_period.shares != inner.policy.1;
        if number.is_none() || inner.is_stopping || is_dismissed || is_outdated {
            // First, so that nothing is admitted after the journals were emptied.
            self.grant.store(None);
            match number {
                _ if !may_collect() => return false,
                Some(_) => lease_period.leave(pending, log),
                None => inner.lease_period.take().into_iter().for_each(|it| it.end(pending)),
            }
            return true;
        }
        let window_end =
            self.lease().window_end().max(Nanos::new(REPORT_NANOS + 2 * lease_period.round_trip()));
        let margins = self.host.state().margins();
        let shares = lease_period.granted.clone().unwrap_or_default();
        let grant = Grant { applied, margins, shares, window_end };
        let ends_at = reported_at.saturating_add(self.lease().0.get());
        let ends_by = stamped_at.after(self.lease().0);
        let leased = LeasedGrant { grant, policy: log.policy, ends_at, ends_by };
        self.grant.store((!lease_period.is_leaving()).then(|| Arc::new(leased)));
        if lease_period.must_confirm(last_closing) {
            if !may_collect() {
                return false;
            }
            lease_period.confirm(last_closing, pending, log);
        }
        true
    }

    /// Whether this node is no holder, and could get a share.
    pub(super) fn wants_to_join(&self) -> bool {
        let inner = self.lock();
        inner.lease_period.is_none()
            && !inner.is_stopping
            && self.is_any_left(inner.policy.1.iter())
    }

    /// Ends the lease period if a share that it was refused can be had now. The next one asks for it.
    pub(super) fn ask_again(&self) {
        if let Some(lease_period) = &mut self.lock().lease_period {
            lease_period.is_outdated |= self.is_any_left(lease_period.refused());
        }
    }

    fn is_any_left<'s>(&self, mut shares: impl Iterator<Item = &'s Share>) -> bool {
        let ledger = self.host.state().ledger();
        let bound = self.host.state().margins().bound();
        shares.any(|share| ledger.has_share_left(share.limit, bound))
    }

    /// The holder that this node is, or is about to be.
    pub fn id(&self) -> Option<HolderId> {
        self.lock().lease_period.as_ref().map(|lease_period| lease_period.id)
    }

    pub(super) fn join(&self, id: HolderId) {
        self.pending.get_or_init(Pending::default);
        let node = self.proposals.node();
        let lease = self.lease();
        let may_sleep = self.timing.may_sleep;
        let mut inner = self.lock();
        if !inner.is_stopping {
            let join = HolderStep::Join { node, lease, may_sleep };
            inner.lease_period =
                Some(LeasePeriod::begin(id, join, Arc::clone(&inner.policy.1), self.log()));
        }
    }

    /// Answers from memory no more, and sends the last report.
    pub(super) fn stop(&self) {
        let mut inner = self.lock();
        inner.is_stopping = true;
        self.grant.store(None);
        if let (Some(lease_period), Some(pending)) = (&mut inner.lease_period, self.pending.get()) {
            lease_period.leave(pending, self.log());
        }
    }

    /// Does what is due. Returns how long until it must be called again, unless the task is woken. That
    /// is at most `every` while there are shares or holders.
    pub(super) fn tend(&self, every: Duration) -> Option<Duration> {
        let mut inner = self.lock();
        let log = self.log();
        let inner = &mut *inner;
        let applied = self.proposals.applied();
        self.submit_waiting(inner, applied.now);
        // All holders report at multiples of a period in cluster time, so that they can share an entry.
        let offset = applied
            .now_at(self.clocks.read().raw)
            .unwrap_or_default()
            .time
            .as_nanos()
            .wrapping_sub(log.now);
        let next_after = |at: u64, period: u64| {
            let earliest = at + period / 10;
            earliest + period - earliest.wrapping_add(offset) % period
        };
        let mut next = inner.waiting.iter().map(|it| it.until).min();
        if let (Some(lease_period), Some(pending)) = (&mut inner.lease_period, self.pending.get()) {
            if inner.report_at.take_if(|at| *at <= log.now).is_some() {
                self.report_nanos.store(NEVER, Ordering::Relaxed);
                if lease_period.report_units(pending, log) {
                    // More units are likely to follow. Their threads need not wake this one.
                    self.report_nanos.fetch_min(LAZY_REPORT_NANOS, Ordering::Relaxed);
                }
            }
            let period = self.report_nanos.load(Ordering::Relaxed);
            if period != NEVER {
                let due_at = next_after(log.now, period);
                inner.report_at = Some(inner.report_at.map_or(due_at, |at| at.min(due_at)));
            }
            let renews_at =
                lease_period.renew(|at| next_after(at, self.lease().renewal().get()), pending, log);
            next = [next, inner.report_at, Some(renews_at)].into_iter().flatten().min();
        }
        let has_holders = !self.host.state().ledger().holders().is_empty();
        inner.is_idle = next.is_none() && !has_holders;
        let next = next.map(|at| Duration::from_nanos(at.saturating_sub(log.now)));
        next.into_iter().chain((has_holders || !inner.policy.1.is_empty()).then_some(every)).min()
    }
}
