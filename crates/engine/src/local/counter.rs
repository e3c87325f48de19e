//! One [private counter], and how its units add to those of the table.
//!
//! In this file, `known` is the [fill] that the node's table has. A private counter uses the [wide]
//! form, and `fill_narrow(0, now)` is the fill of an unused counter. A counter is *early* if it was
//! charged before the node had applied a new log entry.
//!
//! For example, the table has 60 used of 100, and this node has admitted 30 by itself. The private
//! counter stores only the 30, and reads as 90. Like all [fresh counters], it can be freed once
//! none of its units count any more.
//!
//! [private counter]: crate::local
//! [fill]: crate::kinds::Fill
//! [wide]: crate::kinds#narrow-and-wide
//! [fresh counters]: crate::kinds#fresh-counters

use alloc::boxed::Box;

use crate::charge::{Charge, ChargeOn, PastCharge};
use crate::kinds::{Cell, Fill, PackedRing, Sliding};
use crate::quota::Quota;
use crate::sync::AtomicU64;
use crate::time::{Nanos, Now, UtcTime};

use super::{LocalCharge, LocalTime};

/// The bits for each sub-window in the ring of a sliding window.
const RING_BITS: u32 = 64;
const RING_WORDS: usize = PackedRing::word_count(RING_BITS);

/// The units that this node has admitted by itself on one key.
pub(super) struct FallbackCounter {
    /// The quota of its last request.
    quota: Quota,
    /// Its numbers, unless it has a ring.
    cell: Cell,
    ring: Option<Box<[AtomicU64; RING_WORDS]>>,
    /// For a bucket with a delay: the backlog that the last turn has left, with that of the table.
    /// The table and `cell` both refill, so their sum alone would give the same turn twice.
    queue: Option<Cell>,
    /// When it was last charged.
    charged_at: LocalTime,
    /// The serial number of the admission that made it.
    pub(super) serial: u64,
    /// How many requests have read it. The counters with the fewest are dropped first.
    pub(super) uses: u32,
}

impl FallbackCounter {
    /// A counter without units.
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

    /// An estimate of the memory that it takes in a map whose nodes are half full.
    pub(super) fn bytes(&self) -> u64 {
        let ring_bytes = if self.ring.is_some() { size_of::<u64>() * RING_WORDS } else { 0 };
        (2 * (size_of::<Self>() + 24) + ring_bytes) as u64
    }

    fn ring(&self) -> Option<(PackedRing<'_>, &Sliding)> {
        let Quota::Sliding(sliding) = &self.quota else { return None };
        Some((PackedRing::new(&self.ring.as_ref()?[..], RING_BITS), sliding))
    }

    /// Whether nothing counts any more.
    pub(super) fn is_fresh(&self, now: Now) -> bool {
        match self.ring() {
            Some((ring, _)) => ring.is_fresh(now),
            // Only the next request brings the calendar by which to judge an early counter.
            None if self.charged_at.is_stale && self.age(now) < max_window_length(&self.quota) => {
                false
            }
            None => {
                self.quota.fill_wide(self.cell, now).is_fresh() && self.queued_backlog(now) == 0
            }
        }
    }

    /// The backlog behind which the next request must wait, whatever the table has.
    fn queued_backlog(&self, now: Now) -> u128 {
        match self.queue.map(|queue| self.quota.fill_wide(queue, now)) {
            Some(Fill::Bucket { backlog }) => backlog,
            _ => 0,
        }
    }

    fn age(&self, now: Now) -> Nanos {
        now.time.since(self.charged_at.now.time)
    }

    /// Takes the quota of a request, and keeps the units.
    pub(super) fn catch_up(&mut self, quota: Quota, LocalTime { now, is_stale }: LocalTime) {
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
            // Wall time has jumped since the last charge, which was really made in the present
            // window.
            let used = old.fill_wide(self.cell, self.charged_at.now).used().unwrap_or(0);
            let fill = quota.charged(quota.fill_narrow(0, now), used);
            self.charged_at = LocalTime { now, is_stale };
            self.cell = quota.wide(fill, now);
        }
    }

    /// The fill of the counter together with that of the table.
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

    /// Adds what lies between two fills, which both include the table's units. For example, from 90
    /// used to 95 used it adds 5.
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
                // The table's units may end before the block does.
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

    /// Frees the turn of a charge that was added at `at`, because its request will not start.
    pub(super) fn cancel_delay(&mut self, charge: &Charge, at: Now, now: Now) {
        let Some(queue) = &mut self.queue else { return };
        let past = PastCharge { units: charge.cost, at: at.time, window: None };
        let fill = self.quota.fill_wide(*queue, now);
        let fill = self.quota.refunded(fill, charge.cost, past, Nanos::ZERO, now);
        *queue = self.quota.wide(fill, now);
    }

    /// Removes what still counts of a charge that was added at `at`.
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

/// How long a window of a fixed or calendar quota lasts at most.
fn max_window_length(quota: &Quota) -> Nanos {
    match quota {
        Quota::Fixed(fixed) => fixed.window(),
        Quota::Calendar(calendar) => calendar.period().max_length(),
        _ => Nanos::ZERO,
    }
}

/// The time that the windows of a quota follow.
fn wall_time(quota: &Quota, now: Now) -> UtcTime {
    if matches!(quota, Quota::Calendar(_)) { now.calendar() } else { now.aligned() }
}

/// The table's sliding window together with a private one. The table does not say when each of its
/// units ends, so a wait may be longer than it has to be, but never shorter.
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

    // The cost fits once enough private units have ended beside those of the table, or once the
    // table is empty and the private counter alone admits it.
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
