//! The replicated part of answers from memory: shareholders, closings and
//! [write-offs](crate::memory).
//!
//! A shareholder joins, takes its [shares], and *begins* with its first [flush]. Each flush renews
//! its [`Lease`]. In the end it leaves, or is written off.
//!
//! [shares]: crate::memory::Share
//! [flush]: crate::memory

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

/// The most shareholders. With more, a margin would be larger than the quota.
pub const SHARE_HOLDERS_MAX: usize = 15;

/// The most closings that are remembered one by one.
const SUSPENSIONS_MAX: usize = 16_384;

/// How many write-offs are remembered with their nodes.
const LOSSES_MAX: usize = 64;

/// How often write-offs that have ended are removed.
const PRUNE_INTERVAL: Nanos = Nanos::from_secs(1);

/// The shareholders of a cluster, and what became of earlier ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShareRegistry {
    holders: Vec<QuotaShareHolder>,
    write_offs: BTreeMap<LimitId, Vec<WriteOff>>,
    /// The number of the last closing.
    last_suspension: u64,
    /// Closings that some shareholder has yet to confirm.
    suspensions: BTreeMap<Key, ShareSuspension>,
    /// Stands for the closing of every closed counter that is not in `closings`. None of them was
    /// closed later.
    pruned_suspension: ShareSuspension,
    /// The last shareholders that were written off: their nodes, and when.
    losses: Vec<(u64, Timestamp)>,
    /// How many shareholders were ever written off.
    written_off: u64,
    /// The shareholders are asked to stay away until this time.
    dismissed_until: Timestamp,
    pruned_at: Timestamp,
}

/// A run of a node that allows checks from memory, up to its [`Share`] on each counter, and tells
/// the log later. It joins through the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaShareHolder {
    /// The name under which it has joined.
    pub id: ShareHolderId,
    /// The id of the node on which it runs.
    pub node: u64,
    /// For how long it answers from memory after a flush.
    pub lease: Lease,
    /// Whether silence is no reason to write it off while it is a member.
    pub may_idle: bool,
    /// The number of its last command.
    pub last_sequence: u64,
    /// When its last flush was applied, or its join if it has not flushed yet.
    pub flushed_at: Timestamp,
    /// Whether it has sent a flush. Before that it admits nothing.
    has_flushed: bool,
    /// The last closing that it has confirmed.
    confirmed_suspension: u64,
    shares: BTreeMap<LimitId, Share>,
}

/// A limit whose write-offs leave no share for some of the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShareShortage {
    /// The limit that has the write-offs.
    pub limit: LimitId,
    /// For how many nodes there is a share.
    pub shares: usize,
    /// When there is a share for each voter again.
    pub until: Timestamp,
}

/// Tells the shareholders to stop answering from memory for one counter. Each *confirms* it with
/// its next flush. Closings are numbered, so that a flush confirms all up to one number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShareSuspension {
    pub(super) number: u64,
    pub(super) at: Timestamp,
}

impl QuotaShareHolder {
    /// The shares that it was given, in the order of their limits.
    pub fn shares(&self) -> impl Iterator<Item = Share> {
        self.shares.values().copied()
    }

    /// Its share of a limit, in units.
    pub(super) fn share(&self, limit: LimitId) -> u64 {
        self.shares.get(&limit).filter(|_| self.has_flushed).map_or(0, |share| share.units)
    }

    /// Whether its lease has ended for certain. Nobody waits for it then.
    pub(super) fn is_lease_expired(&self, now: Timestamp) -> bool {
        now.since(self.flushed_at) >= self.lease.0
    }
}

impl ShareRegistry {
    /// The shareholders, in the order in which they have joined.
    pub fn holders(&self) -> &[QuotaShareHolder] {
        &self.holders
    }

    /// The number of the last closing.
    pub fn last_suspension(&self) -> u64 {
        self.last_suspension
    }

    /// How many shareholders were ever written off.
    pub fn written_off(&self) -> u64 {
        self.written_off
    }

    /// The last shareholders that were written off: their nodes, and when.
    pub fn losses(&self) -> &[(u64, Timestamp)] {
        &self.losses
    }

    /// The longest lease of any shareholder.
    pub(crate) fn longest_lease(&self) -> Nanos {
        self.lease().0
    }

    /// Whether a command may be waiting for some shareholder to confirm a closing.
    pub fn is_awaiting_flush(&self) -> bool {
        !self.suspensions.is_empty()
    }

    /// Whether the shareholders are asked to leave.
    pub fn is_dismissed(&self, now: Timestamp) -> bool {
        now < self.dismissed_until
    }

    /// Whether all shareholders that may still answer from memory have confirmed a closing.
    pub fn is_confirmed(&self, suspension: u64, now: Timestamp) -> bool {
        self.unconfirmed(suspension).all(|share_holder| share_holder.is_lease_expired(now))
    }

    /// The shareholders that have not confirmed the closing with this number.
    pub(super) fn unconfirmed(
        &self,
        suspension: u64,
    ) -> impl Iterator<Item = &QuotaShareHolder> + Clone {
        self.holders
            .iter()
            .filter(move |share_holder| share_holder.confirmed_suspension < suspension)
    }

    /// The longest lease of any shareholder. The waits that concern all shareholders follow from
    /// it.
    fn lease(&self) -> Lease {
        self.holders.iter().map(|share_holder| share_holder.lease).max().unwrap_or_default()
    }

    /// The write-offs of a limit that are not forgiven, the oldest first.
    fn write_offs_of(&self, limit: LimitId) -> &[WriteOff] {
        let write_offs = self.write_offs.get(&limit).map_or(&[][..], Vec::as_slice);
        if write_offs.iter().all(|write_off| write_off.units == 0) { &[] } else { write_offs }
    }

    /// How many write-offs a limit has now.
    pub fn write_off_count(&self, limit: LimitId) -> usize {
        self.write_offs_of(limit).len()
    }

    /// Whether one more node can get a share of a limit.
    pub fn has_share_available(&self, limit: LimitId, bound: Option<ShareBound>) -> bool {
        bound.is_none_or(|bound| self.shares_allocated(limit) < bound.shares_max())
    }

    /// How many shares of a limit are in use or written off.
    fn shares_allocated(&self, limit: LimitId) -> usize {
        let in_use =
            self.holders.iter().filter(|share_holder| share_holder.shares.contains_key(&limit));
        in_use.count() + self.write_off_count(limit)
    }

    /// The limits whose write-offs leave no share for some of the voters.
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

    /// The margins that follow from the registry.
    pub fn outstanding_shares(&self, bound: Option<ShareBound>) -> OutstandingSharesMap {
        let begun = self.holders.iter().filter(|share_holder| share_holder.has_flushed);
        let shares = begun.flat_map(|share_holder| &share_holder.shares);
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

    /// Performs a command of a shareholder.
    pub(crate) fn apply(
        &mut self,
        ShareHolderCommand { holder: id, sequence: last_sequence, step }: ShareHolderCommand,
        charges: &[Charge],
        outstanding: &OutstandingSharesMap,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> StepOutcome {
        let known = self.holders.iter().position(|share_holder| share_holder.id == id);
        // A numbered step counts only if it directly follows the shareholder's last one.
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
            // Units that cannot be charged are written off.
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

    /// Gives a share to the shareholder at `index`, unless it has begun or the bound is reached.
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

    /// Notes a flush of the shareholder at `index`, which confirms the closings up to `seen`.
    fn record_flush(
        &mut self,
        index: usize,
        number: u64,
        seen: u64,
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

        if seen > share_holder.confirmed_suspension {
            share_holder.confirmed_suspension = seen.min(self.last_suspension);
            self.prune_suspensions(now);
        }

        // The shareholder's shares count in the margins from its first flush on.
        if is_first { StepOutcome::SharesChanged } else { StepOutcome::Applied }
    }

    fn may_join(&self, node: u64, bound: Option<ShareBound>, now: Timestamp) -> bool {
        if self.holders.len() >= SHARE_HOLDERS_MAX {
            return false;
        }
        if self.holders.iter().any(|share_holder| share_holder.node == node) {
            return false;
        }

        // Without a bound, a member runs an older release, and a dismissal does not bar a join.
        bound.is_none() || !self.is_dismissed(now)
    }

    /// Drops the write-offs of a limit. The last one stays without units, see [`WriteOff::units`].
    fn forgive(&mut self, limit: LimitId) {
        let Some(write_offs) = self.write_offs.get_mut(&limit) else { return };
        write_offs.drain(..write_offs.len().saturating_sub(1));
        if let Some(last) = write_offs.last_mut() {
            last.units = 0;
        }
    }

    /// Removes the shareholder at `index`, and counts its shares as spent.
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

    /// Writes off all shareholders, because another instance goes on with this state.
    pub fn write_off_all(&mut self, now: Now) {
        for index in (0..self.holders.len()).rev() {
            self.write_off(index, now);
        }
        self.losses.clear();
    }

    /// Closes a counter, or keeps it closed.
    pub(super) fn suspend(
        &mut self,
        key: Key,
        outstanding: &OutstandingSharesMap,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<ShareSuspension, Refusal> {
        let end = now.time.after(self.lease().suspension_duration());
        let was_open = outstanding.flags.extend(CounterFlag::Suspended, key, end, pinned, now)?;
        if was_open {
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

    /// Forgets the closings for which no command waits any more.
    fn prune_suspensions(&mut self, now: Timestamp) {
        let seen = self
            .holders
            .iter()
            .map(|share_holder| share_holder.confirmed_suspension)
            .min()
            .unwrap_or(u64::MAX);
        let lease = self.lease().0;
        let is_over = |_: &Key, suspension: &mut ShareSuspension| {
            suspension.number <= seen || now.since(suspension.at) >= lease
        };
        let latest =
            self.suspensions.extract_if(.., is_over).map(|(_, suspension)| suspension).max();
        self.pruned_suspension = self.pruned_suspension.max(latest.unwrap_or_default());
    }

    /// Now and then, removes what has ended. Returns whether the margins have changed.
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

    /// Gives the limits the numbers that they have in another policy.
    pub fn renumber(&mut self, number_of: impl Fn(LimitId) -> LimitId) {
        for (limit, write_offs) in core::mem::take(&mut self.write_offs) {
            let limit = number_of(limit);
            if is_policy_limit(limit) {
                self.write_offs.insert(limit, write_offs);
            }
        }
    }
}

/// Whether a limit of a policy can have this number.
fn is_policy_limit(limit: LimitId) -> bool {
    limit != LimitId::INLINE && usize::from(limit.0) < LIMITS_MAX
}

/// Charges the units of a flush. Returns false if some cannot be charged: the clock was set since
/// they were admitted, so their calendar window is unknown.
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

/// Charges units that fit an existing counter, which is the usual case and needs no lock.
#[inline]
fn try_charge_fast(charge: &Charge, pinned: &Pinned<'_>, now: Now) -> bool {
    if charge.on != ChargeOn::Allow {
        return false;
    }
    let reading = pinned.try_one_bucket(charge, now).or_else(|| pinned.try_one_other(charge, now));
    reading.is_some_and(|reading| reading.fits)
}
