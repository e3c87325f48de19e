//! A single fallback counter, and how its units combine with the table's.
//!
//! If the table shows 60 units used and this node has admitted 30 locally, the fallback counter
//! stores 30 and reads as 90.

use alloc::boxed::Box;

use crate::charge::{Charge, ChargeOn, PastCharge};
use crate::kinds::{Cell, Fill, PackedRing, Sliding};
use crate::quota::Quota;
use crate::sync::AtomicU64;
use crate::time::{Nanos, Now, UtcTime};

use super::{LocalCharge, LocalTime};

const RING_BITS: u32 = 64;
const RING_WORDS: usize = PackedRing::word_count(RING_BITS);

/// The units that this node admitted locally on one key. Always stored in the wide form.
pub(super) struct FallbackCounter {
    /// The quota of the latest request.
    quota: Quota,
    cell: Cell,
    /// Replaces `cell` for a sliding window.
    ring: Option<Box<[AtomicU64; RING_WORDS]>>,
    /// For a bucket with a delay, the combined backlog after the last delayed request. The table
    /// and `cell` both refill, so their sum alone would assign the same start time twice.
    queue: Option<Cell>,
    charged_at: LocalTime,
    /// The sequence number of the decision that created the counter.
    pub(super) serial: u64,
    /// How often the counter has been read. The least used counters are evicted first.
    pub(super) uses: u32,
}

impl FallbackCounter {
    pub(super) fn new(quota: Quota, time: LocalTime, serial: u64) -> Self {
        let (cell, ring) = match &quota {
            Quota::Sliding(sliding) => {
                let words = Box::new(core::array::from_fn(|_| AtomicU64::new(0)));
                PackedRing::new(&words[..], RING_BITS).clear(sliding);
                (Cell::default(), Some(words))
            }
            _ => (quota.wide(quota.fill_narrow(0, time.now), time.now), None),
        };
        Self { quota, cell, ring, queue: None, charged_at: time, serial, uses: 1 }
    }

    /// Estimates the memory used, including the index and the spare capacity of the collection.
    pub(super) fn bytes(&self) -> u64 {
        let ring_bytes = if self.ring.is_some() { size_of::<u64>() * RING_WORDS } else { 0 };
        (2 * (size_of::<Self>() + 24) + ring_bytes) as u64
    }

    fn ring(&self) -> Option<(PackedRing<'_>, &Sliding)> {
        let Quota::Sliding(sliding) = &self.quota else { return None };
        Some((PackedRing::new(&self.ring.as_ref()?[..], RING_BITS), sliding))
    }

    pub(super) fn is_fresh(&self, now: Now) -> bool {
        match self.ring() {
            Some((ring, _)) => ring.is_fresh(now),
            // The counter was charged under a stale clock. Its window cannot be judged until the
            // next request brings current boundaries.
            None if self.charged_at.is_stale && self.age(now) < max_window_length(&self.quota) => {
                false
            }
            None => {
                self.quota.fill_wide(self.cell, now).is_fresh() && self.queued_backlog(now) == 0
            }
        }
    }

    /// Returns the backlog behind which the next request must wait, whatever the table shows.
    fn queued_backlog(&self, now: Now) -> u128 {
        match self.queue.map(|queue| self.quota.fill_wide(queue, now)) {
            Some(Fill::Bucket { backlog }) => backlog,
            _ => 0,
        }
    }

    fn age(&self, now: Now) -> Nanos {
        now.time.since(self.charged_at.now.time)
    }

    /// Switches to a request's `quota`, keeping the units used.
    pub(super) fn update_quota(&mut self, quota: Quota, LocalTime { now, is_stale }: LocalTime) {
        let old = core::mem::replace(&mut self.quota, quota);

        if let Quota::Bucket(past) = &old
            && let Quota::Bucket(bucket) = &quota
            && past != bucket
        {
            for cell in core::iter::once(&mut self.cell).chain(&mut self.queue) {
                let Fill::Bucket { backlog } = old.fill_wide(*cell, now) else { return };
                let fill = Fill::Bucket { backlog: bucket.convert_keeping_units(past, backlog) };
                *cell = quota.wide(fill, now);
            }
        } else if self.charged_at.is_stale
            && let Some(opening) = quota.window_at(now.into())
            && Some(opening) != old.window_at(self.charged_at.now.into())
            && self.age(now) < wall_time(&quota, now) - opening
        {
            // Wall time has jumped since the last charge, which was really made in the current
            // window.
            let used = old.fill_wide(self.cell, self.charged_at.now).used().unwrap_or(0);
            let fill = quota.charged(quota.fill_narrow(0, now), used);
            self.charged_at = LocalTime { now, is_stale };
            self.cell = quota.wide(fill, now);
        }
    }

    /// Returns the sum of the table's fill and this counter's.
    #[inline]
    pub(super) fn read(&self, LocalCharge { replicated, .. }: &LocalCharge, now: Now) -> Fill {
        if let Some((ring, sliding)) = self.ring() {
            return combine_with_ring(replicated.fill, ring, sliding.units(), replicated.cost, now);
        }

        match (replicated.fill, self.quota.fill_wide(self.cell, now)) {
            (Fill::Bucket { backlog: replicated }, Fill::Bucket { backlog }) => Fill::Bucket {
                backlog: backlog.saturating_add(replicated).max(self.queued_backlog(now)),
            },
            (Fill::Window { used: 0, .. }, private) => private,
            (
                Fill::Window { used: replicated, ends_after: known_end, .. },
                Fill::Window { used, opened, ends_after },
            ) => {
                let used = used.saturating_add(replicated);
                let ends_after = ends_after.max(known_end);
                Fill::Window { used, opened, ends_after }
            }
            (replicated, _) => replicated,
        }
    }

    /// Adds the difference between two fills, both of which include the table's units.
    pub(super) fn add(&mut self, on: ChargeOn, before: Fill, after: Fill, time: LocalTime) {
        let now = time.now;
        let used_before = before.used();
        let used = after.used();
        let units = used.unwrap_or(0) - used_before.unwrap_or(0);
        self.charged_at = time;

        if let Some((ring, sliding)) = self.ring() {
            ring.advance(sliding, now);
            ring.charge(units);
            let is_full = |used: Option<u64>| used >= Some(sliding.units());
            if sliding.block() != Nanos::ZERO && is_full(used) && !is_full(used_before) {
                // Fill the ring, because the table's units may expire before the lockout ends.
                ring.charge(sliding.units().saturating_sub(ring.total()));
                ring.start_block(sliding.block(), now);
            }
            return;
        }

        if matches!(on, ChargeOn::Delay(_)) || self.queued_backlog(now) > 0 {
            self.queue = Some(self.quota.wide(after, now));
        }

        let fill = match (self.quota.fill_wide(self.cell, now), before, after) {
            (
                Fill::Bucket { backlog },
                Fill::Bucket { backlog: from },
                Fill::Bucket { backlog: to },
            ) => Fill::Bucket { backlog: backlog.saturating_add(to - from) },
            (private, ..) => self.quota.charged(private, units),
        };
        self.cell = self.quota.wide(fill, now);
    }

    /// Removes a withdrawn request from the queue of delayed requests.
    pub(super) fn cancel_delay(&mut self, charge: &Charge, at: Now, now: Now) {
        let Some(queue) = &mut self.queue else { return };
        let past = PastCharge { units: charge.cost, at: at.time, window: None };
        let fill = self.quota.fill_wide(*queue, now);
        let fill = self.quota.refunded(fill, charge.cost, past, Nanos::ZERO, now);
        *queue = self.quota.wide(fill, now);
    }

    /// Removes the units of a charge made at `at`, as far as they still count.
    pub(super) fn undo_charge(&mut self, charge: &Charge, at: Now, now: Now) {
        if let Some((ring, sliding)) = self.ring() {
            ring.advance(sliding, now);
            return ring.refund(sliding, charge.cost, at.time, now);
        }

        let fill = self.quota.fill_wide(self.cell, now);
        let window = match (charge.quota.window_at(at.into()), fill) {
            (opening, _) if opening != self.quota.window_at(now.into()) => return,
            (Some(_), Fill::Window { opened, .. }) => Some(opened),
            _ => None,
        };

        let past = PastCharge { units: charge.cost, at: at.time, window };
        let fill = self.quota.refunded(fill, charge.cost, past, Nanos::ZERO, now);
        self.cell = self.quota.wide(fill, now);
    }
}

fn max_window_length(quota: &Quota) -> Nanos {
    match quota {
        Quota::Fixed(fixed) => fixed.window(),
        Quota::Calendar(calendar) => calendar.period().max_length(),
        _ => Nanos::ZERO,
    }
}

/// Returns the time that the quota's windows follow.
fn wall_time(quota: &Quota, now: Now) -> UtcTime {
    if matches!(quota, Quota::Calendar(_)) { now.calendar() } else { now.aligned() }
}

/// Adds a fallback ring to the table's fill `known`. The fill does not say when each of its units
/// expires, so `fits_after` may be too long, but never too short.
fn combine_with_ring(known: Fill, ring: PackedRing<'_>, units: u64, cost: u64, now: Now) -> Fill {
    let Fill::Sliding { used, fits_after, next_unit_after, refilled_after } = known else {
        return known;
    };
    let Fill::Sliding {
        used: private_used @ 1..,
        fits_after: private_fits_after,
        next_unit_after: private_next_after,
        refilled_after: private_refilled_after,
    } = ring.fill(units, cost, now)
    else {
        return known;
    };

    // The cost fits once enough fallback units have expired to make space beside the table's, or
    // once the table's have all expired and the fallback ring alone admits it.
    let beside_table = match units.checked_sub(used).filter(|left| *left >= cost) {
        Some(left) => match ring.fill(left, cost, now) {
            Fill::Sliding { used: 1.., fits_after, .. } => fits_after,
            _ => Nanos::ZERO,
        },
        None => fits_after.max(private_refilled_after),
    };
    let after_table = refilled_after.max(private_fits_after);

    Fill::Sliding {
        used: used.saturating_add(private_used),
        fits_after: beside_table.min(after_table),
        next_unit_after: if used == 0 {
            private_next_after
        } else {
            next_unit_after.min(private_next_after)
        },
        refilled_after: refilled_after.max(private_refilled_after),
    }
}
