//! Decides how many steps the sweeper takes per tick. No I/O.
//!
//! At a fixed pace, a flood of short-lived keys fills the table with expired counters, and new keys
//! are refused although capacity could be freed. Sweeping at full speed whenever the table is full
//! would waste a core during a flood of long-lived keys. So the pace follows what the sweep finds:
//! it doubles while expired counters are a large part of the capacity that is left, and halves
//! otherwise.
//!
//! For example, take a limit that is 80 % full. Its free capacity is a quarter of its counters, so
//! the sweep speeds up if more than an eighth of the counters that it visits have expired.
//!
//! Each limit has a pace of its own, as does the whole table, and the fastest applies. Otherwise one
//! limit's long-lived counters would hide another's expired ones.

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::table::Table;

/// At this pace the sweep visits 26 million slots per second, if the CPU allows.
const STEPS_MAX: u32 = 64;

/// The pace changes once the sweep has visited this many counters, or an eighth of them.
const SAMPLE_COUNTERS: u64 = 64;

/// Even without free capacity, the sweep speeds up only if one in this many counters has expired.
/// This bounds the CPU time per freed counter.
const VISITS_PER_FREED_MAX: u64 = 16;

#[derive(Default)]
pub(super) struct SweepPace {
    table: Pace,
    /// Indexed by limit id.
    limits: Vec<Pace>,
}

#[derive(Clone, Copy, Default)]
struct Pace {
    visited: u64,
    freed: u64,
    /// The pace is two to the power of this, in steps per tick.
    doublings: u32,
}

impl SweepPace {
    /// Records that the sweep has visited a counter of `limit`.
    #[inline]
    pub(super) fn record(&mut self, limit: LimitId, is_freed: bool) {
        let index = usize::from(limit.0);
        if index >= self.limits.len() {
            self.limits.resize(index + 1, Pace::default());
        }
        self.limits[index].visited += 1;
        self.limits[index].freed += u64::from(is_freed);
        self.table.visited += 1;
        self.table.freed += u64::from(is_freed);
    }

    /// Updates the pace after a step, and returns the number of steps per tick.
    pub(super) fn update(&mut self, table: &Table) -> u32 {
        let keys = table.keys();
        let free = if table.is_tight() { 0 } else { table.ample_keys_max().saturating_sub(keys) };
        let mut doublings = self.table.update(keys, free);

        for (id, pace) in (0..).zip(&mut self.limits) {
            let keys = table.keys_of(LimitId(id));
            let free = table.keys_max(LimitId(id)).saturating_sub(keys);
            doublings = doublings.max(pace.update(keys, free));
        }
        1 << doublings
    }
}

impl Pace {
    /// Returns the new `doublings`, for `keys` counters and capacity for `free` more.
    fn update(&mut self, keys: u64, free: u64) -> u32 {
        if keys <= free {
            *self = Self::default();
        } else if self.visited >= SAMPLE_COUNTERS.min(keys.div_ceil(8)) {
            let expired = keys.saturating_mul(self.freed) / self.visited;
            let doublings = if expired > (free / 2).max(keys / VISITS_PER_FREED_MAX) {
                (self.doublings + 1).min(STEPS_MAX.ilog2())
            } else {
                self.doublings.saturating_sub(1)
            };
            *self = Self { doublings, ..Self::default() };
        }
        self.doublings
    }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::charge::Charge;
    use tollkeeper_engine::key::{KeySpace, Seed};
    use tollkeeper_engine::quota::Quota;
    use tollkeeper_engine::state::State;
    use tollkeeper_engine::table::{DecisionClock, SweepCursor};
    use tollkeeper_engine::time::{Nanos, Now};

    use super::*;

    const TICK: Nanos = Nanos::from_millis(20);
    const HOUR: Nanos = Nanos::from_secs(3600);
    const FLOODED: LimitId = LimitId(1);

    struct Flood {
        state: State,
        cursor: SweepCursor,
        pace: SweepPace,
        now: Now,
        next_key: u64,
    }

    impl Flood {
        fn new(keys_max: u64) -> Self {
            let state = State::new(keys_max, &Seed::new([7; 16]));
            let (cursor, pace, now) = Default::default();
            Self { state, cursor, pace, now, next_key: 0 }
        }

        /// Checks `count` new keys whose counters last for `lifetime`. Returns how many were refused.
        fn insert(&mut self, limit: LimitId, count: usize, lifetime: Nanos) -> usize {
            let space = KeySpace::derive(self.state.seed(), []);
            let quota = Quota::bucket(1, lifetime, 1).unwrap();
            let table = self.state.table();
            let pinned = table.pin();
            let mut readings = Vec::new();
            let is_refused = |_: &usize| {
                self.next_key += 1;
                let charge =
                    Charge::new(space.key_of_one(&self.next_key.to_le_bytes()), quota, 1, limit);
                pinned.check(&[charge], &mut DecisionClock::at(self.now), &mut readings).is_err()
            };
            (0..count).filter(is_refused).count()
        }

        /// Sweeps for one tick, and returns the number of steps.
        fn tick(&mut self) -> u32 {
            self.now = self.now.after(TICK);
            let mut steps = 0;
            loop {
                let record = |limit, is_freed| self.pace.record(limit, is_freed);
                self.state.sweep_with(&mut self.cursor, || self.now, record);
                steps += 1;
                if steps >= self.pace.update(&self.state.table()) {
                    return steps;
                }
            }
        }

        /// Adds `count` short-lived keys per tick, and returns how many were refused.
        fn run(&mut self, count: usize, ticks: usize) -> usize {
            let refused = |_| {
                self.tick();
                self.insert(FLOODED, count, TICK)
            };
            (0..ticks).map(refused).sum()
        }
    }

    /// Regression: the sweeper freed 150,000 counters per second, so a faster flood filled the table.
    #[test]
    fn expired_counters_do_not_crowd_out_a_fast_flood() {
        assert_eq!(Flood::new(100_000).run(15_000, 11), 0);
    }

    #[test]
    fn a_small_limit_in_a_large_table_is_swept_in_time() {
        let mut flood = Flood::new(200_000);
        flood.state.table().set_limit_cap(FLOODED, 2000);
        assert_eq!(flood.insert(LimitId(2), 50_000, HOUR), 0);
        assert_eq!(flood.run(400, 14), 0);
    }

    #[test]
    fn a_table_full_of_counters_in_use_is_swept_slowly() {
        let mut flood = Flood::new(20_000);
        assert_eq!(flood.insert(FLOODED, 21_000, HOUR), 1000);
        assert_eq!([(); 5].map(|()| flood.tick()), [1; 5]);
    }
}
