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
use crate::table::{LIMITS_MAX, Pinned, Stamp};
use crate::time::{Nanos, Now, Timestamp};

use super::margins::{Margin, Margins};
use super::marks::Mark;
use super::share::Share;
use super::step::{Lease, Recall, ShareholderCommand, ShareholderId, ShareholderStep, StepOutcome};
use super::write_off::{Bound, WriteOff};

/// The most shareholders. With more, a margin would be larger than the quota.
pub const SHAREHOLDERS_MAX: usize = 15;

/// The most closings that are remembered one by one.
const CLOSINGS_MAX: usize = 16_384;

/// How many write-offs are remembered with their nodes.
const LOSSES_MAX: usize = 64;

/// How often write-offs that have ended are removed.
const TIDY_EVERY: Nanos = Nanos::from_secs(1);

/// The shareholders of a cluster, and what became of earlier ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registry {
    shareholders: Vec<Shareholder>,
    write_offs: BTreeMap<LimitId, Vec<WriteOff>>,
    /// The number of the last closing.
    last_closing: u64,
    /// Closings that some shareholder has yet to confirm.
    closings: BTreeMap<Key, Closing>,
    /// Stands for the closing of every closed counter that is not in `closings`. None of them was
    /// closed later.
    forgotten: Closing,
    /// The last shareholders that were written off: their nodes, and when.
    losses: Vec<(u64, Timestamp)>,
    /// How many shareholders were ever written off.
    written_off: u64,
    /// The shareholders are asked to stay away until this time.
    dismissed_until: Timestamp,
    tidied_at: Timestamp,
}

/// A run of a node that allows checks from memory, up to its [`Share`] on each counter, and tells
/// the log later. It joins through the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shareholder {
    /// The name under which it has joined.
    pub id: ShareholderId,
    /// The id of the node on which it runs.
    pub node: u64,
    /// For how long it answers from memory after a flush.
    pub lease: Lease,
    /// Whether silence is no reason to write it off while it is a member.
    pub may_sleep: bool,
    /// The number of its last command.
    pub number: u64,
    /// When its last flush was applied, or its join if it has not flushed yet.
    pub flushed_at: Timestamp,
    /// Whether it has sent a flush. Before that it admits nothing.
    has_begun: bool,
    /// The last closing that it has confirmed.
    seen: u64,
    shares: BTreeMap<LimitId, Share>,
}

/// A limit whose write-offs leave no share for some of the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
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
pub(super) struct Closing {
    pub(super) number: u64,
    pub(super) at: Timestamp,
}

impl Shareholder {
    /// The shares that it was given, in the order of their limits.
    pub fn shares(&self) -> impl Iterator<Item = Share> {
        self.shares.values().copied()
    }

    /// Its share of a limit, in units.
    pub(super) fn share(&self, limit: LimitId) -> u64 {
        self.shares.get(&limit).filter(|_| self.has_begun).map_or(0, |share| share.units)
    }

    /// Whether its lease has ended for certain. Nobody waits for it then.
    pub(super) fn is_silent(&self, now: Timestamp) -> bool {
        now.since(self.flushed_at) >= self.lease.0
    }
}

impl Registry {
    /// The shareholders, in the order in which they have joined.
    pub fn shareholders(&self) -> &[Shareholder] {
        &self.shareholders
    }

    /// The number of the last closing.
    pub fn last_closing(&self) -> u64 {
        self.last_closing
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
    pub fn is_recalling(&self) -> bool {
        !self.closings.is_empty()
    }

    /// Whether the shareholders are asked to leave.
    pub fn is_dismissed(&self, now: Timestamp) -> bool {
        now < self.dismissed_until
    }

    /// Whether all shareholders that may still answer from memory have confirmed a closing.
    pub fn is_confirmed(&self, closing: u64, now: Timestamp) -> bool {
        self.unconfirmed(closing).all(|shareholder| shareholder.is_silent(now))
    }

    /// The shareholders that have not confirmed the closing with this number.
    pub(super) fn unconfirmed(&self, closing: u64) -> impl Iterator<Item = &Shareholder> + Clone {
        self.shareholders.iter().filter(move |shareholder| shareholder.seen < closing)
    }

    /// The longest lease of any shareholder. The waits that concern all shareholders follow from
    /// it.
    fn lease(&self) -> Lease {
        self.shareholders.iter().map(|shareholder| shareholder.lease).max().unwrap_or_default()
    }

    /// The write-offs of a limit that are not forgiven, the oldest first.
    fn write_offs_of(&self, limit: LimitId) -> &[WriteOff] {
        let write_offs = self.write_offs.get(&limit).map_or(&[][..], Vec::as_slice);
        if write_offs.iter().all(|write_off| write_off.units == 0) { &[] } else { write_offs }
    }

    /// How many write-offs a limit has now.
    pub fn write_offs(&self, limit: LimitId) -> usize {
        self.write_offs_of(limit).len()
    }

    /// Whether one more node can get a share of a limit.
    pub fn has_share_left(&self, limit: LimitId, bound: Option<Bound>) -> bool {
        bound.is_none_or(|bound| self.shares_taken(limit) < bound.shares_max())
    }

    /// How many shares of a limit are in use or written off.
    fn shares_taken(&self, limit: LimitId) -> usize {
        let in_use =
            self.shareholders.iter().filter(|shareholder| shareholder.shares.contains_key(&limit));
        in_use.count() + self.write_offs(limit)
    }

    /// The limits whose write-offs leave no share for some of the voters.
    pub fn shortages(&self, bound: Bound) -> impl Iterator<Item = Shortage> {
        self.write_offs.keys().filter_map(move |&limit| {
            let write_offs = self.write_offs_of(limit);
            let too_many = (write_offs.len() + bound.voters).saturating_sub(bound.shares_max());
            let until = write_offs.iter().take(too_many).map(WriteOff::weighs_until).max()?;
            Some(Shortage {
                limit,
                shares: bound.shares_max().saturating_sub(write_offs.len()),
                until,
            })
        })
    }

    /// The margins that follow from the registry.
    pub fn margins(&self, bound: Option<Bound>) -> Margins {
        let begun = self.shareholders.iter().filter(|shareholder| shareholder.has_begun);
        let shares = begun.flat_map(|shareholder| &shareholder.shares);
        let last_limit = shares.clone().map(|(limit, _)| limit).chain(self.write_offs.keys()).max();
        let limit_count = last_limit.map_or(0, |last| usize::from(last.0) + 1);

        let mut limits = vec![Margin::default(); limit_count];
        for (limit, share) in shares {
            let margin = &mut limits[usize::from(limit.0)];
            margin.units += share.units;
            margin.shares.push(share.units);
        }
        for limit in self.write_offs.keys() {
            limits[usize::from(limit.0)].write_offs = self.write_offs_of(*limit).to_vec();
        }
        Margins::new(limits, self.shareholders.len() as u64, bound)
    }

    /// Performs a command of a shareholder.
    pub(crate) fn perform(
        &mut self,
        ShareholderCommand { shareholder: id, number, step }: ShareholderCommand,
        charges: &[Charge],
        margins: &Margins,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> StepOutcome {
        let known = self.shareholders.iter().position(|shareholder| shareholder.id == id);
        // A numbered step counts only if it directly follows the shareholder's last one.
        let in_order =
            known.filter(|index| self.shareholders[*index].number.checked_add(1) == Some(number));
        let is_silent = |index: &usize| {
            let shareholder = &self.shareholders[*index];
            now.time.since(shareholder.flushed_at) >= shareholder.lease.silence()
        };

        match (step, in_order) {
            (ShareholderStep::Recall, _) => {
                self.last_closing += 1;
                let recall = Recall { closing: self.last_closing, wait_max: self.lease().0 };
                return StepOutcome::Recalled(recall);
            }
            (ShareholderStep::Dismiss, _) => {
                self.dismissed_until = now.time.after(self.lease().dismissal())
            }
            (ShareholderStep::Forgive(limit), _) => self.forgive(limit),
            (ShareholderStep::Join { node, lease, may_sleep }, _)
                if known.is_none() && self.may_join(node, margins.bound, now.time) =>
            {
                self.shareholders.push(Shareholder {
                    id,
                    node,
                    lease,
                    may_sleep,
                    number,
                    flushed_at: now.time,
                    has_begun: false,
                    seen: self.last_closing,
                    shares: BTreeMap::new(),
                });
            }
            (ShareholderStep::Hold(share), Some(index)) => {
                self.shareholders[index].number = number;
                self.give_share(index, share, margins.bound);
                return StepOutcome::Done;
            }
            (ShareholderStep::Flush { seen }, Some(index))
                if charge_all(charges, margins, pinned, now) =>
            {
                return self.note_flush(index, number, seen, now.time);
            }
            // Units that cannot be charged are written off.
            (ShareholderStep::Flush { .. }, Some(index)) => self.write_off(index, now),
            (ShareholderStep::Leave, Some(index)) => drop(self.shareholders.remove(index)),
            (ShareholderStep::Silent, _) if let Some(index) = known.filter(is_silent) => {
                self.write_off(index, now)
            }
            (ShareholderStep::Ended, _) if let Some(index) = known => self.write_off(index, now),
            _ => return StepOutcome::Ignored,
        }
        StepOutcome::Changed
    }

    /// Gives a share to the shareholder at `index`, unless it has begun or the bound is reached.
    fn give_share(&mut self, index: usize, share: Share, bound: Option<Bound>) {
        if self.shareholders[index].has_begun || !self.has_share_left(share.limit, bound) {
            return;
        }

        self.shareholders[index].shares.insert(share.limit, share);
        debug_assert!(
            bound.is_none_or(|bound| self.shares_taken(share.limit) <= bound.shares_max()),
            "used and written-off shares must stay within the bound"
        );
    }

    /// Notes a flush of the shareholder at `index`, which confirms the closings up to `seen`.
    fn note_flush(&mut self, index: usize, number: u64, seen: u64, now: Timestamp) -> StepOutcome {
        let shareholder = &mut self.shareholders[index];
        debug_assert_eq!(shareholder.number + 1, number, "flushes are applied once and in order");
        let is_first = !shareholder.has_begun;
        shareholder.has_begun = true;
        shareholder.number = number;
        shareholder.flushed_at = now;

        if seen > shareholder.seen {
            shareholder.seen = seen.min(self.last_closing);
            self.forget_closings(now);
        }

        // The shareholder's shares count in the margins from its first flush on.
        if is_first { StepOutcome::Changed } else { StepOutcome::Done }
    }

    fn may_join(&self, node: u64, bound: Option<Bound>, now: Timestamp) -> bool {
        if self.shareholders.len() >= SHAREHOLDERS_MAX {
            return false;
        }
        if self.shareholders.iter().any(|shareholder| shareholder.node == node) {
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
        let Shareholder { node, shares, has_begun, .. } = self.shareholders.remove(index);
        if has_begun {
            for (limit, share) in &shares {
                WriteOff::add(self.write_offs.entry(*limit).or_default(), *share, now);
            }
        }
        debug_assert!(
            !has_begun || shares.keys().all(|limit| self.write_offs.contains_key(limit)),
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
        for index in (0..self.shareholders.len()).rev() {
            self.write_off(index, now);
        }
        self.losses.clear();
    }

    /// Closes a counter, or keeps it closed.
    pub(super) fn close(
        &mut self,
        key: Key,
        margins: &Margins,
        pinned: &Pinned<'_>,
        now: Now,
    ) -> Result<Closing, Refusal> {
        let end = now.time.after(self.lease().closed());
        let was_open = margins.marks.extend(Mark::Closed, key, end, pinned, now)?;
        if was_open {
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
        let seen =
            self.shareholders.iter().map(|shareholder| shareholder.seen).min().unwrap_or(u64::MAX);
        let lease = self.lease().0;
        let is_over = |_: &Key, closing: &mut Closing| {
            closing.number <= seen || now.since(closing.at) >= lease
        };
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
        self.write_offs.retain(|_, write_offs| {
            write_offs.retain_mut(|write_off| {
                write_off.follow_clock_back(now);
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
            if is_of_policy(limit) {
                self.write_offs.insert(limit, write_offs);
            }
        }
    }
}

/// Whether a limit of a policy can have this number.
fn is_of_policy(limit: LimitId) -> bool {
    limit != LimitId::INLINE && usize::from(limit.0) < LIMITS_MAX
}

/// Charges the units of a flush. Returns false if some cannot be charged: the clock was set since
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
    if charge.on != ChargeOn::Allow {
        return false;
    }
    let reading = pinned.try_one_bucket(charge, now).or_else(|| pinned.try_one_other(charge, now));
    reading.is_some_and(|reading| reading.fits)
}
