//! Rebuilds the table when windows are set back, by a clock repair or by cluster recovery.
//!
//! Counters of `fixed` and `calendar` limits may then belong to windows in the future. They are
//! moved to the current window and keep their usage. If the clock is corrected from Friday to
//! Monday, a daily counter's 40 units for Friday count for Monday.
//!
//! The table is copied, because the sweeper may still be working on it with the old time. Counters
//! that were fresh at the old time are omitted. Some replicas have already swept those counters,
//! and on the other replicas they would come back into effect.

use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::kinds::{Calendar, Fixed};
use crate::quota::Kind;
use crate::sync::Ordering;
use crate::time::{Now, UtcTime};

use super::CounterState::{Cell, Narrow};
use super::{Counter, LIMITS_MAX, Loader, Table};

impl Table {
    /// Copies the counters that are in use at `now` into `empty`, adjusted for the wall time `to`.
    ///
    /// Returns `None` if a snapshot is running. The caller has the same obligations as for
    /// [`Table::hash`].
    pub fn with_clock_set(&self, now: Now, to: UtcTime, mut empty: Self) -> Option<Self> {
        let to = Now::new(now.time, to);
        empty.reserve(self.usage().keys);
        empty.set_next_permit(self.next_permit.load(Ordering::Relaxed));
        let limits: Vec<LimitId> = (0..LIMITS_MAX as u16).map(LimitId).collect();

        // A loader pins the table, so create it lazily. Otherwise the walk would wait forever for
        // this thread to unpin.
        let mut loader = None;
        self.for_each_in_use(now, &mut |counter, window| {
            let state = match (counter.state, counter.kind) {
                (Narrow(value), Kind::Fixed) => Narrow(Fixed::rewind_narrow(value, window, to)),
                (Narrow(value), Kind::Calendar) => Narrow(Calendar::rewind_narrow(value, to)),
                (Cell(cell), Kind::Fixed) => Cell(Fixed::rewind_wide(cell, to)),
                (Cell(cell), Kind::Calendar) => Cell(Calendar::rewind_wide(cell, to)),
                (state, _) => state,
            };

            // The loader rejects only impossible counters, such as an unused window in 1970.
            if let Ok(loader) = loader
                .get_or_insert_with(|| Loader::new(&empty, &limits, &self.window_lengths.lengths()))
            {
                let _ = loader.load(&Counter { state, ..*counter });
            }
        })?;

        drop(loader);
        empty.set_loaded_at(now.time);
        Some(empty)
    }
}

#[cfg(all(test, not(table_model)))]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::charge::Charge;
    use crate::decision::Verdict;
    use crate::key::{KeySpace, Seed};
    use crate::kinds::{Boundaries, Period};
    use crate::quota::{Align, Quota};
    use crate::table::{DecisionClock, SweepCursor};
    use crate::time::{Nanos, SECOND, Timestamp};

    const DAY: u32 = 86_400;

    fn table() -> Table {
        Table::new(100, &Seed::new([1; 16]))
    }

    fn at(second: u32) -> Now {
        Now::new(Timestamp::from_nanos(1), UtcTime::from_nanos(u64::from(second) * SECOND))
    }

    /// Windows of `length` seconds, one after the other since 1970.
    #[derive(Clone, Copy, Debug)]
    struct Limit {
        period: Option<Period>,
        length: u32,
        units: u64,
    }

    impl Limit {
        fn any() -> impl Strategy<Value = Self> {
            let periods = Period::ALL.into_iter().zip([1, 7, 31, 92, 366]);
            let mut windows: Vec<_> = periods
                .map(|(calendar_period, days)| (Some(calendar_period), days * DAY))
                .collect();
            windows.extend([(None, 5), (None, DAY)]);
            // Narrow and wide counters.
            (prop::sample::select(windows), prop::sample::select(&[10, 1 << 50][..]))
                .prop_map(|((period, length), units)| Self { period, length, units })
        }

        /// Requests the whole quota.
        fn allows(self, table: &Table, second: u32) -> bool {
            let Self { period, length, units } = self;
            let opens_at = second / length * length;
            let (ends_at, next_ends_at) = (opens_at + length, opens_at + 2 * length);
            let quota = match period {
                Some(period) => {
                    Quota::calendar(units, period, Boundaries { opens_at, ends_at, next_ends_at })
                }
                None => Quota::fixed(units, Nanos::from_secs(length.into()), Align::Clock),
            };
            let key = KeySpace::derive(&Seed::new([1; 16]), [&b"a"[..]]).key_of_one(b"k");
            let charges = [Charge::new(key, quota.unwrap(), units, LimitId(1))];
            let decision =
                table.pin().check(&charges, &mut DecisionClock::at(at(second)), &mut Vec::new());
            decision.unwrap().verdict == Verdict::Allow
        }
    }

    proptest! {
        #[test]
        fn usage_moves_to_the_current_window_and_ends_with_it(
            limit in Limit::any(), right in 20_000 * DAY..20_100 * DAY, ahead in 0..90 * DAY,
        ) {
            let old = table();
            prop_assert!(limit.allows(&old, right + ahead));
            let new = old.with_clock_set(at(right + ahead), at(right).utc, table()).unwrap();
            let next = (right / limit.length + 1) * limit.length;
            prop_assert!(!limit.allows(&new, right));
            new.sweep(&mut SweepCursor::default(), at(next - 1), usize::MAX);
            prop_assert!(!limit.allows(&new, next - 1));
            prop_assert!(limit.allows(&new, next));
        }

        #[test]
        fn replicas_agree_whether_they_have_swept_or_not(
            limit in Limit::any(), right in 20_000 * DAY..20_100 * DAY, ahead in 0..90 * DAY,
        ) {
            let hashes = [0, usize::MAX].map(|slots| {
                let (old, wrong) = (table(), at(right + ahead));
                limit.allows(&old, right);
                old.sweep(&mut SweepCursor::default(), wrong, slots);
                old.with_clock_set(wrong, at(right).utc, table()).unwrap().hash(at(right))
            });
            prop_assert_eq!(hashes[0], hashes[1]);
        }
    }
}
