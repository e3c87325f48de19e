//! The replicated state of quota shares: holders, suspensions and write-offs.
//!
//! A holder joins, acquires its shares, and activates them with its first flush. Each flush renews
//! its [`Lease`]. Finally the holder leaves or is written off.

mod encoding;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::charge::{Charge, ChargeOn, LimitId};
use crate::decision::Refusal;
use crate::key::Key;
use crate::quota::Quota;
use crate::table::{DecisionClock, LIMITS_MAX, Pinned};
use crate::time::{Nanos, Now, Timestamp};

use super::flags::CounterFlag;
use super::outstanding::{OutstandingShares, OutstandingSharesMap};
use super::share::Share;
use super::step::{
    FlushWait, Lease, ShareHolderCommand, ShareHolderId, ShareHolderStep, StepOutcome,
};
use super::write_off::{ShareBound, WriteOff};

/// With more holders, the outstanding shares could take up the whole quota.
pub const SHARE_HOLDERS_MAX: usize = 15;

/// The maximum number of suspensions that are tracked individually.
const SUSPENSIONS_MAX: usize = 16_384;

const LOSSES_MAX: usize = 64;

/// The minimum time between two runs of `prune`.
const PRUNE_INTERVAL: Nanos = Nanos::from_secs(1);

/// The share holders, and what the log must leave room for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShareRegistry {
    holders: Vec<QuotaShareHolder>,
    /// Oldest first for each limit.
    write_offs: BTreeMap<LimitId, Vec<WriteOff>>,
    /// The number of the latest suspension or flush request.
    last_suspension: u64,
    /// The suspensions that may still await confirmation, by counter.
    suspensions: BTreeMap<Key, ShareSuspension>,
    /// Stands in for the suspension of any suspended counter that is not in `suspensions`. None of
    /// those suspensions is later than this one.
    pruned_suspension: ShareSuspension,
    losses: Vec<(u64, Timestamp)>,
    written_off: u64,
    dismissed_until: Timestamp,
    pruned_at: Timestamp,
}

/// One incarnation of a node that may admit requests from shares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaShareHolder {
    pub id: ShareHolderId,
    pub node: u64,
    pub lease: Lease,
    /// Whether the node's machine may be suspended. While the node is a member, silence does not
    /// cause a write-off.
    pub may_idle: bool,
    /// The sequence number of the holder's last applied step.
    pub last_sequence: u64,
    /// When the holder last flushed, or else joined.
    pub flushed_at: Timestamp,
    /// The first flush activates the shares. The holder admits nothing before it, and cannot
    /// acquire shares after it.
    has_flushed: bool,
    /// The number of the latest suspension that the holder has confirmed.
    confirmed_suspension: u64,
    shares: BTreeMap<LimitId, Share>,
}

/// A limit with so many write-offs that not every voter can get a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShareShortage {
    pub limit: LimitId,
    /// The number of shares that can still be held.
    pub shares: usize,
    /// When every voter can get a share again.
    pub until: Timestamp,
}

/// The start of a counter's suspension. Numbers increase, so confirming one confirms all earlier
/// ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShareSuspension {
    pub(super) number: u64,
    pub(super) at: Timestamp,
}

impl QuotaShareHolder {
    /// Returns the holder's shares, ordered by limit id.
    pub fn shares(&self) -> impl Iterator<Item = Share> {
        self.shares.values().copied()
    }

    /// Returns the units of the holder's active share of `limit`, or 0.
    pub(super) fn share(&self, limit: LimitId) -> u64 {
        self.shares.get(&limit).filter(|_| self.has_flushed).map_or(0, |share| share.units)
    }

    /// Returns whether the lease has certainly ended, in which case commands do not wait for this
    /// holder.
    pub(super) fn is_lease_expired(&self, now: Timestamp) -> bool {
        now.since(self.flushed_at) >= self.lease.0
    }
}

impl ShareRegistry {
    /// Returns the holders in the order in which they joined.
    pub fn holders(&self) -> &[QuotaShareHolder] {
        &self.holders
    }

    pub fn last_suspension(&self) -> u64 {
        self.last_suspension
    }

    /// Returns the number of holders ever written off.
    pub fn written_off(&self) -> u64 {
        self.written_off
    }

    /// Returns the node and time of the most recent write-offs, oldest first.
    pub fn losses(&self) -> &[(u64, Timestamp)] {
        &self.losses
    }

    pub(crate) fn longest_lease(&self) -> Nanos {
        self.lease().0
    }

    /// Returns whether a command may be waiting for a holder to confirm a suspension.
    pub fn is_awaiting_flush(&self) -> bool {
        !self.suspensions.is_empty()
    }

    /// Returns whether holders are currently required to leave.
    pub fn is_dismissed(&self, now: Timestamp) -> bool {
        now < self.dismissed_until
    }

    /// Returns whether every holder has confirmed `suspension` or has an expired lease.
    pub fn is_confirmed(&self, suspension: u64, now: Timestamp) -> bool {
        self.unconfirmed(suspension).all(|share_holder| share_holder.is_lease_expired(now))
    }

    pub(super) fn unconfirmed(
        &self,
        suspension: u64,
    ) -> impl Iterator<Item = &QuotaShareHolder> + Clone {
        self.holders
            .iter()
            .filter(move |share_holder| share_holder.confirmed_suspension < suspension)
    }

    /// Returns the longest lease of any holder, from which cluster-wide timeouts are derived.
    fn lease(&self) -> Lease {
        self.holders.iter().map(|share_holder| share_holder.lease).max().unwrap_or_default()
    }

    /// Returns the limit's write-offs, or none if they were forgiven.
    fn write_offs_of(&self, limit: LimitId) -> &[WriteOff] {
        let write_offs = self.write_offs.get(&limit).map_or(&[][..], Vec::as_slice);
        if write_offs.iter().all(|write_off| write_off.units == 0) { &[] } else { write_offs }
    }

    pub fn write_off_count(&self, limit: LimitId) -> usize {
        self.write_offs_of(limit).len()
    }

    /// Returns whether `bound` permits another share of `limit`.
    pub fn has_share_available(&self, limit: LimitId, bound: Option<ShareBound>) -> bool {
        bound.is_none_or(|bound| self.shares_allocated(limit) < bound.shares_max())
    }

    /// Returns the number of the limit's shares that are held or written off.
    fn shares_allocated(&self, limit: LimitId) -> usize {
        let in_use =
            self.holders.iter().filter(|share_holder| share_holder.shares.contains_key(&limit));
        in_use.count() + self.write_off_count(limit)
    }

    pub fn shortages(&self, bound: ShareBound) -> impl Iterator<Item = ShareShortage> {
        self.write_offs.keys().filter_map(move |&limit| {
            let write_offs = self.write_offs_of(limit);
            let too_many = (write_offs.len() + bound.voters).saturating_sub(bound.shares_max());
            let until = write_offs.iter().take(too_many).map(WriteOff::blocks_share_until).max()?;
            Some(ShareShortage {
                limit,
                shares: bound.shares_max().saturating_sub(write_offs.len()),
                until,
            })
        })
    }

    pub fn outstanding_shares(&self, bound: Option<ShareBound>) -> OutstandingSharesMap {
        let active = self.holders.iter().filter(|share_holder| share_holder.has_flushed);
        let shares = active.flat_map(|share_holder| &share_holder.shares);
        let last_limit = shares.clone().map(|(limit, _)| limit).chain(self.write_offs.keys()).max();
        let limit_count = last_limit.map_or(0, |last| usize::from(last.0) + 1);

        let mut limits = vec![OutstandingShares::default(); limit_count];
        for (limit, share) in shares {
            let limit_shares = &mut limits[usize::from(limit.0)];
            limit_shares.units += share.units;
            limit_shares.shares.push(share.units);
        }
        for limit in self.write_offs.keys() {
            limits[usize::from(limit.0)].write_offs = self.write_offs_of(*limit).to_vec();
        }
        OutstandingSharesMap::new(limits, self.holders.len() as u64, bound)
    }

    /// Applies a step. A holder's own steps are ignored unless they have the next sequence number,
    /// so they can be resent safely.
    pub(crate) fn apply(
        &mut self,
        ShareHolderCommand { holder: id, sequence: last_sequence, step }: ShareHolderCommand,
        charges: &[Charge],
        outstanding: &OutstandingSharesMap,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> StepOutcome {
        let known = self.holders.iter().position(|share_holder| share_holder.id == id);
        let in_order = known.filter(|index| {
            self.holders[*index].last_sequence.checked_add(1) == Some(last_sequence)
        });
        let is_silent = |index: &usize| {
            let share_holder = &self.holders[*index];
            now.time.since(share_holder.flushed_at) >= share_holder.lease.write_off_after()
        };

        match (step, in_order) {
            (ShareHolderStep::RequestFlush, _) => {
                self.last_suspension += 1;
                let flush_wait =
                    FlushWait { suspension: self.last_suspension, wait_max: self.lease().0 };
                return StepOutcome::FlushRequested(flush_wait);
            }
            (ShareHolderStep::Dismiss, _) => {
                self.dismissed_until = now.time.after(self.lease().dismissal_duration())
            }
            (ShareHolderStep::Forgive(limit), _) => self.forgive(limit),
            (ShareHolderStep::Join { node, lease, may_idle }, _)
                if known.is_none() && self.may_join(node, outstanding.bound, now.time) =>
            {
                self.holders.push(QuotaShareHolder {
                    id,
                    node,
                    lease,
                    may_idle,
                    last_sequence,
                    flushed_at: now.time,
                    has_flushed: false,
                    confirmed_suspension: self.last_suspension,
                    shares: BTreeMap::new(),
                });
            }
            (ShareHolderStep::Acquire(share), Some(index)) => {
                self.holders[index].last_sequence = last_sequence;
                self.issue_share(index, share, outstanding.bound);
                return StepOutcome::Applied;
            }
            (ShareHolderStep::Flush { confirmed_suspension }, Some(index))
                if charge_all(charges, outstanding, pinned, now) =>
            {
                return self.record_flush(index, last_sequence, confirmed_suspension, now.time);
            }
            // The flush could not be charged, so the holder's shares must count as spent.
            (ShareHolderStep::Flush { .. }, Some(index)) => self.write_off(index, now),
            (ShareHolderStep::Leave, Some(index)) => drop(self.holders.remove(index)),
            (ShareHolderStep::WriteOffSilent, _) if let Some(index) = known.filter(is_silent) => {
                self.write_off(index, now)
            }
            (ShareHolderStep::WriteOffEnded, _) if let Some(index) = known => {
                self.write_off(index, now)
            }
            _ => return StepOutcome::Ignored,
        }
        StepOutcome::SharesChanged
    }

    fn issue_share(&mut self, index: usize, share: Share, bound: Option<ShareBound>) {
        if self.holders[index].has_flushed || !self.has_share_available(share.limit, bound) {
            return;
        }

        self.holders[index].shares.insert(share.limit, share);
        debug_assert!(
            bound.is_none_or(|bound| self.shares_allocated(share.limit) <= bound.shares_max()),
            "used and written-off shares must stay within the bound"
        );
    }

    /// Records the flush with sequence `number`, which confirms all suspensions up to
    /// `confirmed_suspension`.
    fn record_flush(
        &mut self,
        index: usize,
        number: u64,
        confirmed_suspension: u64,
        now: Timestamp,
    ) -> StepOutcome {
        let share_holder = &mut self.holders[index];
        debug_assert_eq!(
            share_holder.last_sequence + 1,
            number,
            "flushes are applied once and in order"
        );
        let is_first = !share_holder.has_flushed;
        share_holder.has_flushed = true;
        share_holder.last_sequence = number;
        share_holder.flushed_at = now;

        if confirmed_suspension > share_holder.confirmed_suspension {
            share_holder.confirmed_suspension = confirmed_suspension.min(self.last_suspension);
            self.prune_suspensions(now);
        }

        if is_first { StepOutcome::SharesChanged } else { StepOutcome::Applied }
    }

    fn may_join(&self, node: u64, bound: Option<ShareBound>, now: Timestamp) -> bool {
        if self.holders.len() >= SHARE_HOLDERS_MAX {
            return false;
        }
        if self.holders.iter().any(|share_holder| share_holder.node == node) {
            return false;
        }

        // Without a bound, the entry has earlier rules, under which a dismissal does not prevent a
        // join.
        bound.is_none() || !self.is_dismissed(now)
    }

    /// Cancels a limit's write-offs. The last one stays with 0 units, so that later write-offs end
    /// after every `WriteOffsPaid` flag.
    fn forgive(&mut self, limit: LimitId) {
        let Some(write_offs) = self.write_offs.get_mut(&limit) else { return };
        write_offs.drain(..write_offs.len().saturating_sub(1));
        if let Some(last) = write_offs.last_mut() {
            last.units = 0;
        }
    }

    /// Removes a holder, and counts its active shares as spent.
    fn write_off(&mut self, index: usize, now: Now) {
        let QuotaShareHolder { node, shares, has_flushed, .. } = self.holders.remove(index);
        if has_flushed {
            for (limit, share) in &shares {
                WriteOff::add(self.write_offs.entry(*limit).or_default(), *share, now);
            }
        }
        debug_assert!(
            !has_flushed || shares.keys().all(|limit| self.write_offs.contains_key(limit)),
            "each share that may have been spent must leave a write-off"
        );

        if self.losses.len() == LOSSES_MAX {
            self.losses.remove(0);
        }
        self.losses.push((node, now.time));
        self.written_off = self.written_off.saturating_add(1);
    }

    /// Writes off every holder, for use when a different instance takes over this state.
    pub fn write_off_all(&mut self, now: Now) {
        for index in (0..self.holders.len()).rev() {
            self.write_off(index, now);
        }
        self.losses.clear();
    }

    /// Suspends the counter's shares, or extends the current suspension, which keeps its number.
    pub(super) fn suspend(
        &mut self,
        key: Key,
        outstanding: &OutstandingSharesMap,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<ShareSuspension, Refusal> {
        let end = now.time.after(self.lease().suspension_duration());
        let is_new = outstanding.flags.extend(CounterFlag::Suspended, key, end, pinned, now)?;
        if is_new {
            self.last_suspension += 1;
            let suspension = ShareSuspension { number: self.last_suspension, at: now.time };
            if self.suspensions.len() < SUSPENSIONS_MAX {
                self.suspensions.insert(key, suspension);
            } else {
                self.suspensions.remove(&key);
                self.pruned_suspension = suspension;
            }
        }
        Ok(self.suspensions.get(&key).copied().unwrap_or(self.pruned_suspension))
    }

    /// Stops tracking suspensions that all holders have confirmed, or that are older than a lease.
    fn prune_suspensions(&mut self, now: Timestamp) {
        let confirmed_suspension = self
            .holders
            .iter()
            .map(|share_holder| share_holder.confirmed_suspension)
            .min()
            .unwrap_or(u64::MAX);
        let lease = self.lease().0;
        let is_over = |_: &Key, suspension: &mut ShareSuspension| {
            suspension.number <= confirmed_suspension || now.since(suspension.at) >= lease
        };
        let latest =
            self.suspensions.extract_if(.., is_over).map(|(_, suspension)| suspension).max();
        self.pruned_suspension = self.pruned_suspension.max(latest.unwrap_or_default());
    }

    /// Removes finished suspensions and write-offs. Returns whether the write-offs changed.
    pub(crate) fn prune(&mut self, now: Now) -> bool {
        if now.time.since(self.pruned_at) < PRUNE_INTERVAL {
            return false;
        }

        self.pruned_at = now.time;
        self.prune_suspensions(now.time);

        let before = self.write_offs.clone();
        self.write_offs.retain(|_, write_offs| {
            write_offs.retain_mut(|write_off| {
                write_off.clamp_to_now(now);
                !write_off.has_ended(now)
            });
            !write_offs.is_empty()
        });
        before != self.write_offs
    }

    /// Translates the write-offs to the limit ids of another policy, and drops those whose limit no
    /// longer exists.
    pub fn renumber(&mut self, number_of: impl Fn(LimitId) -> LimitId) {
        for (limit, write_offs) in core::mem::take(&mut self.write_offs) {
            let limit = number_of(limit);
            if is_policy_limit(limit) {
                self.write_offs.insert(limit, write_offs);
            }
        }
    }
}

fn is_policy_limit(limit: LimitId) -> bool {
    limit != LimitId::INLINE && usize::from(limit.0) < LIMITS_MAX
}

/// Charges a flush, as debt if necessary. Returns `false` at the first charge that fails, as when
/// the clock was set after its admission and its calendar window is unknown.
fn charge_all(
    charges: &[Charge],
    outstanding: &OutstandingSharesMap,
    pinned: &Pinned<'_>,
    now: Now,
) -> bool {
    charges.iter().all(|charge| {
        !matches!(charge.quota, Quota::Calendar(calendar) if !calendar.is_valid_at(now))
            && outstanding.charge_write_offs(charge, pinned, now).is_ok()
            && (try_charge_fast(charge, pinned, now)
                || pinned.overrun(charge, charge.cost, &mut DecisionClock::at(now)).is_ok())
    })
}

/// Handles the common case without a lock: the counter exists and the units fit. Returns `false` if
/// nothing was charged.
#[inline]
fn try_charge_fast(charge: &Charge, pinned: &Pinned<'_>, now: Now) -> bool {
    if charge.on != ChargeOn::Allow {
        return false;
    }
    let reading = pinned.try_one_bucket(charge, now).or_else(|| pinned.try_one_other(charge, now));
    reading.is_some_and(|reading| reading.fits)
}
