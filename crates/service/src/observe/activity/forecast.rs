//! Predicts when a counter will run out at its current rate of use. The caller supplies the time
//! and the counter's [`Reading`].
//!
//! Counters have no history, so the rate has one of two sources:
//!
//! | condition | rate |
//! | --- | --- |
//! | usage has grown since a forecast in the last minute | that growth |
//! | otherwise, for fixed and calendar windows | the average since the window opened |
//!
//! Either rate can yield `RunsOutNs` immediately. For a finite quota, `Lasts` needs readings that
//! span `WATCH_TIME_MIN`, and the forecast is `Unknown` until then. A monthly average would hide a
//! burst that started a minute ago.

use std::collections::{HashMap, VecDeque};

use serde::{Deserialize, Serialize};
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::kinds::{Fill, finite};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::{Nanos, SECOND, Timestamp};

const WATCHED_MAX: usize = 1024;

const SAMPLE_AGE_MAX: Nanos = Nanos::from_secs(60);

/// The minimum time between two samples from which a rate is computed.
const SAMPLE_GAP_MIN: Nanos = Nanos::from_secs(1);

/// How long a counter must be observed before it is predicted to last.
const WATCH_TIME_MIN: Nanos = Nanos::from_secs(10);

/// A smaller change is noise: a bucket that is used at its refill rate fluctuates by one unit.
const CHANGE_MIN: u64 = 2;

/// Whether a counter will run out at its current rate of use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Forecast {
    /// The rate is not known yet. Retry in a few seconds.
    #[default]
    Unknown,
    /// The counter will not run out before it resets.
    Lasts,
    /// The counter runs out after this many nanoseconds, or has run out if 0.
    RunsOutNs(u64),
}

#[derive(Clone, Copy)]
struct CounterSample {
    at: Timestamp,
    remaining: u64,
    limit: u64,
}

struct UsageRate {
    units: u64,
    nanos: u64,
}

/// Recent samples of each tracked counter, oldest first.
#[derive(Default)]
pub(super) struct Forecasts(HashMap<Key, VecDeque<CounterSample>>);

impl Forecasts {
    /// Records `reading`, and extrapolates from the recent rate of use, or else from the window's
    /// average rate.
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
            // 0 would mean that the counter has already run out.
            Forecast::RunsOutNs((runs_out_after as u64).max(1))
        } else {
            lasts_or_unknown
        }
    }

    /// Records `sample`, and returns the oldest sample that a rate can be computed from.
    fn record_sample(&mut self, key: Key, sample: CounterSample) -> Option<CounterSample> {
        let age = |earlier: &CounterSample| sample.at.since(earlier.at);
        if self.0.len() >= WATCHED_MAX && !self.0.contains_key(&key) {
            // Clearing bounds the memory without an eviction order. A counter that is still watched
            // has enough samples again after `WATCH_TIME_MIN`.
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

/// Returns the average rate since the window opened, for a fixed or calendar limit.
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
