//! Estimates how much the number of denials depends on timing that the logs do not record.
//!
//! Many logs have whole-second timestamps, but a short window's decisions depend on when in the
//! second each request arrived. Such logs are also replayed with the requests evenly spread, and
//! with the requests clustered. The report shows the lowest and highest count.

use tollkeeper_access_log::{Entries, Entry};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::time::SECOND;

use crate::ReplayError;
use crate::counters::{Counters, ResolvedRequest};
use crate::log::{EstimatedStarts, Log};

pub(crate) struct DenialRange {
    /// Denials by limits at the logged times.
    denied: u64,
    spread: Estimate,
    clustered: Estimate,
}

/// A replay under one assumption about start times.
struct Estimate {
    counters: Counters,
    denied: u64,
}

impl Estimate {
    fn check(
        &mut self,
        start: u64,
        resolved_request: &ResolvedRequest<'_>,
    ) -> Result<(), ReplayError> {
        if self.counters.check(start, resolved_request)?.verdict == Verdict::Deny {
            self.denied += 1;
        }
        Ok(())
    }
}

impl DenialRange {
    pub(crate) fn new(empty_counters: impl Fn() -> Counters) -> Self {
        Self {
            denied: 0,
            spread: Estimate { counters: empty_counters(), denied: 0 },
            clustered: Estimate { counters: empty_counters(), denied: 0 },
        }
    }

    pub(crate) fn prefetch(&self, charges: &[Charge]) {
        self.spread.counters.prefetch(charges);
        self.clustered.counters.prefetch(charges);
    }

    /// Decides `resolved_request` at both estimated starts. `verdict` is the result at the logged
    /// start.
    pub(crate) fn check(
        &mut self,
        starts: EstimatedStarts,
        resolved_request: &ResolvedRequest<'_>,
        verdict: Verdict,
    ) -> Result<(), ReplayError> {
        self.denied += u64::from(verdict == Verdict::Deny);
        self.spread.check(starts.spread, resolved_request)?;
        self.clustered.check(starts.clustered, resolved_request)
    }

    /// Returns the lowest and highest total of denials, or `None` if they are equal. `all_denied`
    /// includes denials that do not depend on timing, such as those by rules.
    pub(crate) fn bounds(&self, all_denied: u64) -> Option<[u64; 2]> {
        let min_denied = self.denied.min(self.spread.denied).min(self.clustered.denied);
        let max_denied = self.denied.max(self.spread.denied).max(self.clustered.denied);

        let by_rules = all_denied - self.denied;
        (min_denied < max_denied).then_some([by_rules + min_denied, by_rules + max_denied])
    }
}

/// A source of `EstimatedStarts`. It reads ahead in the log to count the requests that share a
/// timestamp.
pub(crate) struct StartEstimator<'s> {
    lookahead: Entries<'s>,
    /// The start of the entry that `lookahead` has read beyond the current group.
    next_start: Option<u64>,
    /// The number of requests in the current group, which share one timestamp.
    count: u64,
    /// The position of the next request in the group.
    index: u64,
}

impl<'s> StartEstimator<'s> {
    pub(crate) fn new(log: &'s Log) -> Result<Self, ReplayError> {
        Ok(Self { lookahead: log.sorted.entries()?, next_start: None, count: 0, index: 0 })
    }

    /// Estimates when `entry` started. Must be called once for every entry, in order.
    pub(crate) fn estimate(&mut self, entry: &Entry<'_>) -> Result<EstimatedStarts, ReplayError> {
        if self.index == self.count {
            self.count_requests_at(entry.start)?;
        }

        let resolution_secs = u64::from(entry.resolution_secs) * SECOND;
        let offset =
            u128::from(resolution_secs) * u128::from(self.index) / u128::from(self.count.max(1));
        self.index += 1;

        // Requests in an even second move to its end, next to those of the following second.
        let is_even = entry.start.checked_div(resolution_secs).is_some_and(|ticks| ticks % 2 == 0);
        Ok(EstimatedStarts {
            spread: entry.start + offset as u64,
            clustered: if is_even { entry.start + resolution_secs - 1 } else { entry.start },
        })
    }

    fn count_requests_at(&mut self, start: u64) -> Result<(), ReplayError> {
        self.count = u64::from(self.next_start.take().is_some());
        self.index = 0;

        while let Some(later) = self.lookahead.next_entry()? {
            if later.start != start {
                self.next_start = Some(later.start);
                break;
            }
            self.count += 1;
        }
        Ok(())
    }
}
