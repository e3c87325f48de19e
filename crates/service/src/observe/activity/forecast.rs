//! Predicts when a counter will run out at the rate at which it is being used. It reads no clock
//! and no table: callers pass the time and the counter's [`Reading`].
//!
//! Counters have no history, so the rate comes from one of two sources:
//!
//! | when | rate |
//! | --- | --- |
//! | usage has grown since a forecast was asked for in the last minute | that growth |
//! | otherwise, for fixed and calendar windows | the average since the window opened |
//!
//! Either rate can give `RunsOutNs` as soon as it is known. But for a finite quota, `Lasts` needs
//! readings that span `WATCH_TIME_MIN`, and until then the answer is `Unknown`: the average of a
//! month says nothing about a customer who began to hammer a minute ago.

use std::collections::{HashMap, VecDeque};

use serde::{Deserialize, Serialize};
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::{Fill, finite};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::{Nanos, SECOND, Timestamp};

/// The most counters whose earlier readings are kept.
const WATCHED_MAX: usize = 1024;

/// A reading is forgotten after this time.
const SAMPLE_AGE_MAX: Nanos = Nanos::from_secs(60);

/// Two readings must be at least this far apart to give a rate.
const SAMPLE_GAP_MIN: Nanos = Nanos::from_secs(1);

/// A counter must be watched for this long before it is said to last.
const WATCH_TIME_MIN: Nanos = Nanos::from_secs(10);

/// A smaller change is no trend. A bucket that is used at its own rate goes up and down by one.
const CHANGE_MIN: u64 = 2;

/// What becomes of a counter at the present rate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Forecast {
    /// The rate is not known yet. Ask again in some seconds.
    #[default]
    Unknown,
    /// It does not run out.
    Lasts,
    /// It runs out after this many nanoseconds. Zero means that it has run out.
    RunsOutNs(u64),
}

#[derive(Clone, Copy)]
struct CounterSample {
    at: Timestamp,
    remaining: u64,
    limit: u64,
}

/// So many units were used in so many nanoseconds.
struct UsageRate {
    units: u64,
    nanos: u64,
}

/// What operators have seen of some counters.
#[derive(Default)]
pub(super) struct Forecasts(HashMap<Key, VecDeque<CounterSample>>);

impl Forecasts {
    /// Records a reading of a counter, and returns its forecast.
    pub(super) fn record_and_predict(
        &mut self,
        key: Key,
        reading: &Reading,
        now: Timestamp,
    ) -> Forecast {
        let Some(remaining) = finite(reading.remaining()) else { return Forecast::Lasts };
        let first =
            self.record_sample(key, CounterSample { at: now, remaining, limit: reading.limit() });

        if remaining == 0 {
            return Forecast::RunsOutNs(0);
        }

        let is_watched = first.is_some_and(|first| now.since(first.at) >= WATCH_TIME_MIN);
        let lasts_or_unknown = if is_watched { Forecast::Lasts } else { Forecast::Unknown };
        let growth = first.map(|sample| UsageRate {
            units: sample.remaining.saturating_sub(remaining),
            nanos: now.since(sample.at).get(),
        });
        let rate = growth.filter(|rate| rate.units >= CHANGE_MIN).or_else(|| average(reading));
        let Some(UsageRate { units, nanos }) = rate else { return lasts_or_unknown };

        let runs_out_after = u128::from(remaining) * u128::from(nanos) / u128::from(units);
        let resets_after = match (reading.fill, reading.quota) {
            (Fill::Window { ends_after, .. }, _) => ends_after.get(),
            (_, Quota::Sliding(sliding)) => sliding.window().get(),
            _ => u64::MAX,
        };
        if runs_out_after < u128::from(resets_after) {
            // At least 1, because 0 means that the counter has run out already.
            Forecast::RunsOutNs((runs_out_after as u64).max(1))
        } else {
            lasts_or_unknown
        }
    }

    /// Records a reading, and returns the earliest one that it can be compared with.
    fn record_sample(&mut self, key: Key, sample: CounterSample) -> Option<CounterSample> {
        let age = |earlier: &CounterSample| sample.at.since(earlier.at);
        if self.0.len() >= WATCHED_MAX && !self.0.contains_key(&key) {
            // This bounds the memory without an order of eviction. Little is lost: a counter that
            // is still watched has enough readings again after `WATCH_TIME_MIN`.
            self.0.clear();
        }

        let samples = self.0.entry(key).or_default();
        samples.retain(|earlier| age(earlier) <= SAMPLE_AGE_MAX && earlier.limit == sample.limit);
        if samples.back().is_none_or(|last| age(last) >= SAMPLE_GAP_MIN) {
            samples.push_back(sample);
        }
        samples.front().copied().filter(|first| age(first) >= SAMPLE_GAP_MIN)
    }
}

/// The rate since a counter's window opened.
fn average(reading: &Reading) -> Option<UsageRate> {
    let Fill::Window { used: used @ CHANGE_MIN.., ends_after, .. } = reading.fill else {
        return None;
    };

    let length = match reading.quota {
        Quota::Fixed(fixed) => fixed.window().get(),
        Quota::Calendar(calendar) => {
            let window = calendar.boundaries();
            u64::from(window.ends_at.saturating_sub(window.opens_at)) * SECOND
        }
        _ => return None,
    };
    Some(UsageRate { units: used, nanos: length.saturating_sub(ends_after.get()) })
}
