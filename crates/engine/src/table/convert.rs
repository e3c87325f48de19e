//! Converts a bucket whose quota has changed, at the first check by the new quota.
//!
//! | the bucket | what it keeps |
//! | --- | --- |
//! | of a policy | the units used, also if they are more than the new burst |
//! | inline, as in redis-cell | the time at which it is refilled, at most one whole refill from now |
//!
//! The second rule also applies to all buckets while a cluster has a member that knows only this
//! rule. And it applies to a counter that was last charged under it, because its [`Generation`]
//! does not tell the old rate.
//!
//! For example, 30 units are used of 60 a minute, and the quota becomes 120 a minute. By the first
//! rule 30 stay used, and are back in 15 s. By the second the bucket is still refilled in 30 s, so
//! 60 count as used.
//!
//! Slots store [generations] to tell by which quota they were charged. A conversion rewrites the
//! [backlogs], which say how far buckets are from being refilled.
//!
//! [generations]: crate::kinds::generation
//! [backlogs]: crate::kinds::bucket

use alloc::collections::BTreeMap;

use crate::charge::{Charge, LimitId};
use crate::kinds::{Bucket, Fill, Generation};
use crate::quota::{Kind, Quota};
use crate::sync::Ordering;
use crate::time::Now;

use super::locked::LockedCounter;
use super::slot::{Meta, Slot, SlotId, SlotKind, Word};
use super::{Pinned, Table};

/// By which quota a bucket was last charged, compared with that of a charge.
pub(super) enum PastQuota {
    /// The backlog means the same by both quotas.
    Same,
    /// The past quota had the rate of this bucket.
    Rate(Bucket),
    /// The past quota was different, and its rate is unknown.
    Other,
}

impl Table {
    /// Sets whether the buckets of policies keep the units used when their quota changes. They do
    /// in a new table. Replicas must switch between the same two commands.
    pub fn set_keeps_units(&self, keeps: bool) {
        // Relaxed, here and below: only the thread that applies commands depends on the moment.
        self.keeps_units.store(keeps, Ordering::Relaxed);
    }

    /// See [`Table::set_keeps_units`].
    #[inline]
    pub fn keeps_units(&self) -> bool {
        self.keeps_units.load(Ordering::Relaxed)
    }

    /// Whether the table was loaded from one that kept units, as far as its counters show.
    pub fn has_loaded_rates(&self) -> bool {
        self.has_loaded_rates.load(Ordering::Relaxed)
    }

    /// Upgrades buckets that were stored in format 3: if a bucket's generation is the hash of one
    /// of these quotas, it becomes that quota's rate. So the bucket keeps its units even if the
    /// quota changes before its next check. Replicas must not call this.
    pub fn recognize_buckets(&self, quotas: &[(LimitId, Bucket)], now: Now) {
        if quotas.is_empty() || self.has_loaded_rates() {
            return;
        }

        let mut known = BTreeMap::new();
        for &(limit, bucket) in quotas {
            let as_rate = false;
            let hash = bucket.generation(as_rate);
            known.insert((limit, hash.0), bucket);
        }

        self.for_each_slot(|pinned, slot| {
            let meta = slot.meta();
            if slot.word().has_key()
                && meta.contents() == SlotKind::Counter(Kind::Bucket)
                && let Some(bucket) = known.get(&(meta.limit(), meta.generation().0))
                && let charge = Charge::new(slot.key(), Quota::Bucket(*bucket), 0, meta.limit())
                && let Some(mut locked) = pinned.lock_existing(SlotId::of(&charge))
            {
                pinned.convert(&mut locked, &charge, now);
                pinned.unlock(&locked, charge.key);
            }
            true
        });
    }

    /// The generation that a charge on this limit leaves in its bucket's slot.
    #[inline]
    pub(super) fn generation(&self, bucket: &Bucket, limit: LimitId) -> Generation {
        bucket.generation(limit != LimitId::INLINE && self.keeps_units())
    }

    /// Whether a charge's bucket must be locked and brought up to date before it is read. A wide
    /// bucket may need that even if this returns `false`: see [`Pinned::past_quota`].
    #[inline]
    pub(super) fn has_stale_quota(&self, meta: Meta, charge: &Charge) -> bool {
        match &charge.quota {
            Quota::Bucket(bucket) => meta.generation() != self.generation(bucket, charge.limit),
            _ => false,
        }
    }

    /// Like [`Table::has_stale_quota`], for a `word` that was read before and that no swap will
    /// confirm. Another thread may have converted the counter since, which `meta` alone does not
    /// show.
    #[inline]
    pub(super) fn is_stale_word(&self, slot: &Slot, word: Word, charge: &Charge) -> bool {
        matches!(charge.quota, Quota::Bucket(_))
            && (self.has_stale_quota(slot.meta(), charge) || slot.word() != word)
    }
}

impl Pinned<'_> {
    /// By which quota a locked counter was last charged.
    pub(super) fn past_quota(&self, locked: &LockedCounter<'_>, charge: &Charge) -> PastQuota {
        let Quota::Bucket(bucket) = &charge.quota else { return PastQuota::Same };
        let stored = locked.slot.meta().generation();
        let current = self.table.generation(bucket, charge.limit);
        // A fresh bucket has no past, and one with the hash of this quota was charged by it.
        if locked.payload.is_fresh() || stored == bucket.generation(false) {
            return PastQuota::Same;
        }

        let cell = locked.payload.cell().map(|cell| self.table.cells.read(cell));
        if stored == current && bucket.has_ticks_of(cell) {
            return PastQuota::Same;
        }

        let past = Bucket::of_counter(stored, cell).filter(|_| current.is_rate());
        past.map_or(PastQuota::Other, PastQuota::Rate)
    }

    /// The fill of a locked bucket after its conversion. `None`: it needs none.
    pub(super) fn converted(
        &self,
        locked: &LockedCounter<'_>,
        charge: &Charge,
        now: Now,
    ) -> Option<Fill> {
        let Quota::Bucket(bucket) = &charge.quota else { return None };
        let backlog_by = |quota| match self.fill(locked, &Quota::Bucket(quota), 0, now) {
            Fill::Bucket { backlog } => backlog,
            _ => unreachable!("a bucket has a backlog"),
        };

        let backlog = match self.past_quota(locked, charge) {
            PastQuota::Same => return None,
            PastQuota::Rate(past) => bucket.keeping_units(&past, backlog_by(past)),
            PastQuota::Other => bucket.keeping_time(backlog_by(*bucket)),
        };
        Some(Fill::Bucket { backlog })
    }

    /// Converts a locked bucket, if its quota has changed.
    pub(super) fn convert(&self, locked: &mut LockedCounter<'_>, charge: &Charge, now: Now) {
        let Quota::Bucket(bucket) = &charge.quota else { return };
        let generation = self.table.generation(bucket, charge.limit);
        let converted = self.converted(locked, charge, now);
        if converted.is_some() || locked.slot.meta().generation() != generation {
            let stored = self.fill(locked, &charge.quota, 0, now);
            // If the generation is a rate, a cell must get the new ticks even if its backlog stays.
            // If it is a hash, the cell must not, because replicas of an older release (version 5
            // of the rules for applying commands) leave the cell as it is.
            if generation.is_rate() || converted.is_some_and(|fill| fill != stored) {
                self.write_numbers(locked, &charge.quota, converted.unwrap_or(stored), now);
            }
            locked.slot.set_generation(generation);
        }
    }

    /// Whether a check of this charge would convert a bucket that is in use.
    pub fn would_convert(&self, charge: &Charge, now: Now) -> bool {
        matches!(charge.quota, Quota::Bucket(_))
            && self.fill_unlocked(charge, now) == Ok(None)
            && self.is_of_other_quota(charge, now)
    }
}
