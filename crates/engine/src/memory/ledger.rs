//! The replicated part of answers from memory: holders, closings and write-offs.

mod encoding;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::charge::{Charge, ChargeOn, LimitId};

use crate::decision::Refusal;
use crate::key::Key;
use crate::quota::Quota;
use crate::table::{LIMITS_MAX, Pinned, Stamp};
use crate::time::{Nanos, Now, Timestamp};

use super::margins::{Margin, Margins};
use super::marks::Mark;
use super::share::Share;
use super::step::{HolderId, HolderStep, Lease, Recall, StepOutcome};
use super::write_off::{Bound, WriteOff};

/// The most holders. With more, a margin would be larger than the quota.
pub const HOLDERS_MAX: usize = 15;

/// The most closings that are remembered one by one.
const CLOSINGS_MAX: usize = 16_384;

/// How many write-offs are remembered with their nodes.
const LOSSES_MAX: usize = 64;

/// How often write-offs that have ended are removed.
const TIDY_EVERY: Nanos = Nanos::from_secs(1);

/// The holders of a cluster, and what became of earlier ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    holders: Vec<Holder>,
    write_offs: BTreeMap<LimitId, Vec<WriteOff>>,
    /// The number of the last closing.
    last_closing: u64,
    /// Closings that some holder has yet to confirm.
    closings: BTreeMap<Key, Closing>,
    /// Stands for the closing of every other closed counter: none of those is later.
    forgotten: Closing,
    /// The last holders that were written off: their nodes, and when.
    losses: Vec<(u64, Timestamp)>,
    /// How many holders were ever written off.
    written_off: u64,
    dismissed_until: Timestamp,
    tidied_at: Timestamp,
}

/// A run of a node that answers from memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// Its name.
    pub id: HolderId,
    /// Its node.
    pub node: u64,
    /// Its lease.
    pub lease: Lease,
    /// Whether silence is no reason to write it off while it is a member.
    pub may_sleep: bool,
    /// The number of its last command.
    pub number: u64,
    /// When that was applied.
    pub reported_at: Timestamp,
    /// Whether it has sent a report. Before that it admits nothing.
    has_begun: bool,
    /// The last closing that it has confirmed.
    seen: u64,
    shares: BTreeMap<LimitId, Share>,
}

/// A limit whose write-offs leave no share for some of the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The limit.
    pub limit: LimitId,
    /// For how many nodes there is a share.
    pub shares: usize,
    /// When there is one for each voter again.
    pub until: Timestamp,
}

/// When a counter was closed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Closing {
    pub(super) number: u64,
    pub(super) at: Timestamp,
}

impl Holder {
    /// The shares that it was granted, in the order of their limits.
    pub fn shares(&self) -> impl Iterator<Item = Share> {
        self.shares.values().copied()
    }

    /// Its share of a limit, in units.
    pub(super) fn share(&self, limit: LimitId) -> u64 {
        self.shares.get(&limit).filter(|_| self.has_begun).map_or(0, |share| share.units)
    }

    /// Whether its lease has ended for certain. Nobody waits for it then.
    pub(super) fn is_silent(&self, now: Timestamp) -> bool {
        now.since(self.reported_at) >= self.lease.0
    }
}

impl Ledger {
    /// The holders.
    pub fn holders(&self) -> &[Holder] {
        &self.holders
    }

    /// The number of the last closing.
    pub fn last_closing(&self) -> u64 {
        self.last_closing
    }

    /// How many holders were ever written off.
    pub fn written_off(&self) -> u64 {
        self.written_off
    }

    /// The last holders that were written off: their nodes, and when.
    pub fn losses(&self) -> &[(u64, Timestamp)] {
        &self.losses
    }

    /// The longest lease of any holder.
    pub(crate) fn longest_lease(&self) -> Nanos {
        self.holders().iter().map(|holder| holder.lease.0).max().unwrap_or_default()
    }

    /// Whether a command may be waiting for some holder to confirm a closing.
    pub fn is_recalling(&self) -> bool {
        !self.closings.is_empty()
    }

    /// Whether the holders are asked to leave.
    pub fn is_dismissed(&self, now: Timestamp) -> bool {
        now < self.dismissed_until
    }

    /// Whether all holders that may still answer from memory have confirmed a closing.
    pub fn is_confirmed(&self, closing: u64, now: Timestamp) -> bool {
        self.unconfirmed(closing).all(|holder| holder.is_silent(now))
    }

    pub(super) fn unconfirmed(&self, closing: u64) -> impl Iterator<Item = &Holder> + Clone {
        self.holders.iter().filter(move |holder| holder.seen < closing)
    }

    /// The longest lease of a holder.
    fn lease(&self) -> Lease {
        self.holders.iter().map(|holder| holder.lease).max().unwrap_or_default()
    }

    /// The write-offs of a limit that are not forgiven, the oldest first.
    fn write_offs_of(&self, limit: LimitId) -> &[WriteOff] {
        let all = self.write_offs.get(&limit).map_or(&[][..], Vec::as_slice);
        if all.iter().all(|write_off| write_off.units == 0) { &[] } else { all }
    }

    /// How many write-offs a limit has now.
    pub fn write_offs(&self, limit: LimitId) -> usize {
        self.write_offs_of(limit).len()
    }

    /// Whether one more node can get a share of a limit.
    pub fn has_share_left(&self, limit: LimitId, bound: Option<Bound>) -> bool {
        let held = self.holders.iter().filter(|holder| holder.shares.contains_key(&limit));
        bound.is_none_or(|bound| held.count() + self.write_offs(limit) < bound.shares_max())
    }

    /// The limits whose write-offs leave no share for some of the voters.
    pub fn shortages(&self, bound: Bound) -> impl Iterator<Item = Shortage> {
        self.write_offs.keys().filter_map(move |&limit| {
            let all = self.write_offs_of(limit);
            let too_many = (all.len() + bound.voters).saturating_sub(bound.shares_max());
            let until = all.iter().take(too_many).map(WriteOff::weighs_until).max()?;
            Some(Shortage { limit, shares: bound.shares_max().saturating_sub(all.len()), until })
        })
    }

    /// The margins that follow from the ledger.
    pub fn margins(&self, bound: Option<Bound>) -> Margins {
        let mut limits: Vec<Margin> = Vec::new();
        let shares = self.holders.iter().filter(|it| it.has_begun).flat_map(|it| &it.shares);
        let last = shares.clone().map(|(limit, _)| limit).chain(self.write_offs.keys()).max();
        limits.resize(last.map_or(0, |last| usize::from(last.0) + 1), Margin::default());
        for (limit, share) in shares {
            let margin = &mut limits[usize::from(limit.0)];
            margin.units += share.units;
            margin.shares.push(share.units);
        }
        for limit in self.write_offs.keys() {
            limits[usize::from(limit.0)].write_offs = self.write_offs_of(*limit).to_vec();
        }
        Margins::new(limits, self.holders.len() as u64, bound)
    }

    /// Performs a command of a holder.
    pub(crate) fn perform(
        &mut self,
        (id, number, step): (HolderId, u64, HolderStep),
        charges: &[Charge],
        (margins, pinned): (&Margins, &Pinned<'_>),
        now: Now,
    ) -> StepOutcome {
        let found = self.holders.iter().position(|holder| holder.id == id);
        let next = found.filter(|at| self.holders[*at].number.checked_add(1) == Some(number));
        let is_silent = |at: &usize| {
            let holder = &self.holders[*at];
            now.time.since(holder.reported_at) >= holder.lease.silence()
        };
        match (step, next) {
            (HolderStep::Recall, _) => {
                self.last_closing += 1;
                let recall = Recall { closing: self.last_closing, max_delay: self.lease().0 };
                return StepOutcome::Recalled(recall);
            }
            (HolderStep::Dismiss, _) => {
                self.dismissed_until = now.time.after(self.lease().dismissal())
            }
            (HolderStep::Forgive(limit), _) => self.forgive(limit),
            (HolderStep::Join { node, lease, may_sleep }, _)
                if found.is_none() && self.has_place(node, margins.bound, now.time) =>
            {
                self.holders.push(Holder {
                    id,
                    node,
                    lease,
                    may_sleep,
                    number,
                    reported_at: now.time,
                    has_begun: false,
                    seen: self.last_closing,
                    shares: BTreeMap::new(),
                });
            }
            (HolderStep::Hold(share), Some(at)) => {
                self.holders[at].number = number;
                if !self.holders[at].has_begun && self.has_share_left(share.limit, margins.bound) {
                    self.holders[at].shares.insert(share.limit, share);
                }
                return StepOutcome::Done;
            }
            (HolderStep::Report { seen }, Some(at))
                if charge_all(charges, margins, pinned, now) =>
            {
                let holder = &mut self.holders[at];
                holder.number = number;
                holder.reported_at = now.time;
                let begins = !core::mem::replace(&mut holder.has_begun, true);
                if seen > holder.seen {
                    holder.seen = seen.min(self.last_closing);
                    self.forget_closings(now.time);
                }
                return if begins { StepOutcome::Changed } else { StepOutcome::Done };
            }
            // Units that cannot be charged are written off.
            (HolderStep::Report { .. }, Some(at)) => self.write_off(at, now),
            (HolderStep::Leave, Some(at)) => drop(self.holders.remove(at)),
            (HolderStep::Silent, _) if let Some(at) = found.filter(is_silent) => {
                self.write_off(at, now)
            }
            (HolderStep::Ended, _) if let Some(at) = found => self.write_off(at, now),
            _ => return StepOutcome::Ignored,
        }
        StepOutcome::Changed
    }

    fn has_place(&self, node: u64, bound: Option<Bound>, now: Timestamp) -> bool {
        self.holders.len() < HOLDERS_MAX
            && self.holders.iter().all(|holder| holder.node != node)
            && !(bound.is_some() && self.is_dismissed(now))
    }

    fn forgive(&mut self, limit: LimitId) {
        if let Some(all) = self.write_offs.get_mut(&limit) {
            all.drain(..all.len().saturating_sub(1));
            for last in all.iter_mut() {
                last.units = 0;
            }
        }
    }

    fn write_off(&mut self, at: usize, now: Now) {
        let Holder { node, shares, has_begun, .. } = self.holders.remove(at);
        for (limit, share) in shares.into_iter().filter(|_| has_begun) {
            WriteOff::add(self.write_offs.entry(limit).or_default(), share, now);
        }
        if self.losses.len() == LOSSES_MAX {
            self.losses.remove(0);
        }
        self.losses.push((node, now.time));
        self.written_off = self.written_off.saturating_add(1);
    }

    /// Writes off all holders, because another instance goes on with this state.
    pub fn write_off_all(&mut self, now: Now) {
        for at in (0..self.holders.len()).rev() {
            self.write_off(at, now);
        }
        self.losses.clear();
    }

    /// Closes a counter, or keeps it closed.
    pub(super) fn close(
        &mut self,
        key: Key,
        (margins, pinned): (&Margins, &Pinned<'_>),
        now: Now,
    ) -> Result<Closing, Refusal> {
        let end = now.time.after(self.lease().closed());
        if margins.marks.extend((Mark::Closed, key), end, pinned, now)? {
            self.last_closing += 1;
            let closing = Closing { number: self.last_closing, at: now.time };
            if self.closings.len() < CLOSINGS_MAX {
                self.closings.insert(key, closing);
            } else {
                self.closings.remove(&key);
                self.forgotten = closing;
            }
        }
        Ok(self.closings.get(&key).copied().unwrap_or(self.forgotten))
    }

    /// Forgets the closings for which no command waits any more.
    fn forget_closings(&mut self, now: Timestamp) {
        let seen = self.holders.iter().map(|holder| holder.seen).min().unwrap_or(u64::MAX);
        let lease = self.lease().0;
        let is_over = |_: &Key, it: &mut Closing| it.number <= seen || now.since(it.at) >= lease;
        let latest = self.closings.extract_if(.., is_over).map(|(_, closing)| closing).max();
        self.forgotten = self.forgotten.max(latest.unwrap_or_default());
    }

    /// Now and then, removes what has ended. Returns whether the margins have changed.
    pub(crate) fn tidy(&mut self, now: Now) -> bool {
        if now.time.since(self.tidied_at) < TIDY_EVERY {
            return false;
        }
        self.tidied_at = now.time;
        self.forget_closings(now.time);
        let before = self.write_offs.clone();
        self.write_offs.retain(|_, all| {
            all.retain_mut(|write_off| !write_off.has_ended(now));
            !all.is_empty()
        });
        before != self.write_offs
    }

    /// Gives the limits the numbers that they have in another policy.
    pub fn renumber(&mut self, number_of: impl Fn(LimitId) -> LimitId) {
        let write_offs = core::mem::take(&mut self.write_offs).into_iter();
        let write_offs = write_offs.map(|(limit, all)| (number_of(limit), all));
        self.write_offs = write_offs.filter(|(limit, _)| is_of_policy(*limit)).collect();
    }
}

fn is_of_policy(limit: LimitId) -> bool {
    limit != LimitId::INLINE && usize::from(limit.0) < LIMITS_MAX
}

/// Charges the units of a report. Returns false if some cannot be charged: the clock was set since
/// they were admitted, so their calendar window is unknown.
fn charge_all(charges: &[Charge], margins: &Margins, pinned: &Pinned<'_>, now: Now) -> bool {
    charges.iter().all(|charge| {
        !matches!(charge.quota, Quota::Calendar(calendar) if !calendar.is_for(now))
            && margins.pay(charge, pinned, now).is_ok()
            && (is_charged_at_once(charge, pinned, now)
                || pinned.overrun(charge, charge.cost, &mut Stamp::at(now)).is_ok())
    })
}

/// Charges units that fit an existing counter, which is the usual case and needs no lock.
#[inline]
fn is_charged_at_once(charge: &Charge, pinned: &Pinned<'_>, now: Now) -> bool {
    let try_one =
        || pinned.try_one_bucket(charge, now).or_else(|| pinned.try_one_other(charge, now));
    charge.on == ChargeOn::Allow && try_one().is_some_and(|reading| reading.fits)
}
