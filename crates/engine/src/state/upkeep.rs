//! The work that time brings, and that no command asks for.
//!
//! [`State::expire`] changes later decisions, so all replicas call it at the same entry of the log.
//! [`State::sweep`] only frees memory, so each node calls it when it likes.

use crate::allowance::Allowance;
use crate::table::{Stamp, SweepCursor};
use crate::time::Now;

use super::{State, lock};

/// How many slots of the table one sweep looks at.
const SWEEP_SLOTS: usize = 8192;

/// The most calls of [`Table::sweep`] in one sweep.
const SWEEP_STEPS_MAX: usize = 64;

/// Each pool of the table keeps free memory for new counters: the maximum of the state divided by
/// this.
const SPARE_DIVISOR: u64 = 256;

/// The most free memory that a pool keeps.
const SPARE_BYTES_MAX: u64 = 1 << 20;

/// How many pages of the store one sweep looks at.
const SWEEP_PAGES: usize = 8;

impl State {
    /// Ends [write-offs](crate::memory), request ids, reservations and totals that are due. It may
    /// leave some for the next call, and returns whether [grants](crate::billing::credits::Grant)
    /// are among those: their notices should not wait.
    pub fn expire<F: FnMut() -> Now>(&self, stamp: &mut Stamp<F>) -> bool {
        self.table().reach(stamp.now());
        self.shareholders.expire(stamp.now());
        if self.sessions.bytes() > 0 {
            lock(&self.sessions).text_ids.expire(stamp.now().time);
        }

        let mut reservations = lock(&self.reservations);
        if reservations.is_due(stamp.now().time) {
            let table = self.table();
            let pinned = table.pin();
            reservations.expire(&mut self.billing.payments(&pinned, &Allowance::NONE), stamp);
            self.billing.settle_expired(reservations.take_changes(), stamp.now());
        }
        self.billing.maintain_totals(stamp.now(), &|key| reservations.is_held(key));
        drop(reservations);

        self.billing.maintain_credits(stamp.now())
    }

    /// Frees some counters and keys that equal [fresh](crate::kinds#fresh-counters) ones, which
    /// changes no decision. `time` returns a time before which nothing is decided any more.
    pub fn sweep(&self, cursor: &mut SweepCursor, time: impl FnOnce() -> Now) {
        // Take the stores before the time. Whoever replaces them sets the time first, so the new
        // ones are never judged by the old time, which may be later.
        let table = self.table();
        let mut store = lock(&self.store);
        let now = time();

        store.sweep(now.time, SWEEP_PAGES);
        let retired = store.take_retired();
        // Large values take long to free, so unlock the store first.
        drop(store);
        drop(retired);

        let mut slots = 0;
        // One step stays within a shard, so small shards take several.
        for _ in 0..SWEEP_STEPS_MAX {
            slots += table.sweep(cursor, now, SWEEP_SLOTS - slots);
            if slots >= SWEEP_SLOTS {
                break;
            }
        }

        table.shrink((self.budget.max() / SPARE_DIVISOR).min(SPARE_BYTES_MAX));
    }

    /// Frees some keys that Redis clients have cleared. Returns whether there is more to do.
    pub fn free_cleared(&self) -> bool {
        lock(&self.store).free_cleared()
    }
}
