//! Decides when [proposals] should wait, so that more of them share a log entry. No I/O.
//!
//! An entry costs the cluster as much as several dozen checks, so one entry per proposal would
//! limit throughput. A fixed delay would instead add latency when there is nothing to batch. Two
//! adaptive mechanisms are used:
//!
//! - [`BatchDelay`]: while commits are fast, proposals wait until the entry in flight is applied,
//!   and then share the next entry. The wait costs less time than the saved entries would. If
//!   commits are slow, as between regions, proposals do not wait.
//! - [`AdaptiveLinger`]: if all connections in the clients' pools are busy, each reply triggers a
//!   new request at once. Some connections then always wait behind the entry of the others, so each
//!   request takes two commits. It is faster and cheaper for the leader to *linger* until the
//!   callers that it has just replied to are back.
//!
//! For example, suppose that an entry completes 32 proposals while 4 others are waiting. The leader
//! allows for a sixteenth of the 32 callers not returning, so it lingers until it has 4 + 30
//! proposals, but for at most 2 ms.
//!
//! A parameter named `raw` is the current [raw time], in nanoseconds on this node's monotonic
//! clock.
//!
//! [proposals]: crate::Proposals
//! [raw time]: crate::Clocks::raw

use crate::timing::tuning::Tuning;

/// Proposals of this total size justify an entry of their own, so they are never delayed.
const FULL_ENTRY_BYTES: usize = 8 << 10;

/// Recent commit latencies, in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchDelay {
    fast_nanos_max: u64,
    /// The shortest recent latency. An average would grow with load, so a busy cluster would look
    /// slow and be given even more entries.
    shortest: u64,
    longest: Option<u64>,
    /// The network's round trip to the leader and a quorum. No commit is faster.
    round_trip: u64,
}

impl Default for BatchDelay {
    fn default() -> Self {
        Self::new(&Tuning::DEFAULT)
    }
}

impl BatchDelay {
    pub(crate) fn new(tuning: &Tuning) -> Self {
        Self { fast_nanos_max: tuning.fast_nanos_max, shortest: 0, longest: None, round_trip: 0 }
    }

    /// Records the commit latency of an entry. An earlier minimum decays within a few hundred
    /// entries.
    pub(crate) fn record(&mut self, nanos: u64) {
        self.shortest = nanos.min(self.shortest + self.fast_nanos_max / 256);
        self.longest = self.longest.max(Some(nanos));
    }

    pub(crate) fn set_round_trip(&mut self, nanos: u64) {
        self.round_trip = nanos;
    }

    pub(crate) fn round_trip(self) -> u64 {
        self.round_trip
    }

    /// Returns the longest latency since the last call, or `None` if there was no entry.
    pub(crate) fn take_longest(&mut self) -> Option<u64> {
        self.longest.take()
    }

    /// Returns whether proposals with a total size of `bytes` should wait for the entry in flight.
    pub(crate) fn should_delay(self, bytes: usize) -> bool {
        self.shortest.max(self.round_trip) < self.fast_nanos_max && bytes < FULL_ENTRY_BYTES
    }
}

/// The longest that a leader waits for callers to return.
pub(crate) const LINGER_NANOS_MAX: u64 = 2_000_000;

/// How many entries in a row a leader delays to find out whether lingering helps.
const ATTEMPTS_MAX: u32 = 3;

/// The minimum number of entries between a failure and the next attempt. Each failure doubles the
/// backoff, up to `BACKOFF_MAX`.
const BACKOFF_MIN: u32 = 4;

const BACKOFF_MAX: u32 = 1024;

/// Returns whether nearly all callers were in the entry that was just applied. If so, the request
/// rate is limited by the rate of replies.
pub(crate) fn were_all_in_entry(waiting: usize, answered: usize) -> bool {
    waiting <= answered / 8
}

/// A wait for the callers that an entry has just replied to, so that their next proposals share an
/// entry too.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallerWait {
    /// The wait ends once this many proposals are queued.
    pub(crate) wanted: usize,
    /// The deadline, in raw time.
    pub(crate) until: u64,
}

/// The leader's state for deciding whether to linger.
///
/// Lingering helps only if no other requests arrive meanwhile, which the leader finds out by
/// trying. Under open-loop load the attempts fail, and exponential backoff soon makes them so rare
/// that few requests are affected.
#[derive(Debug)]
pub(crate) struct AdaptiveLinger {
    callers_min: usize,
    wait: Option<CallerWait>,
    /// Whether the callers returned in time during the last wait.
    callers_returned: bool,
    /// Consecutive waits that did not help.
    failed_attempts: u32,
    /// The length of the last backoff, in entries.
    backoff: u32,
    /// How many more entries pass without a wait.
    backoff_remaining: u32,
}

impl AdaptiveLinger {
    /// Creates a state that never lingers for fewer than `callers_min` callers.
    pub(crate) fn new(callers_min: usize) -> Self {
        Self {
            callers_min,
            wait: None,
            callers_returned: false,
            failed_attempts: 0,
            backoff: 0,
            backoff_remaining: 0,
        }
    }

    /// Records that an entry has completed `answered` proposals while `waiting` others are queued,
    /// and starts a wait if one is worth trying.
    pub(crate) fn begin(&mut self, waiting: usize, answered: usize, raw: u64) {
        if self.backoff_remaining > 0 || waiting + answered < self.callers_min {
            self.backoff_remaining = self.backoff_remaining.saturating_sub(1);
            return;
        }

        if core::mem::take(&mut self.callers_returned) && were_all_in_entry(waiting, answered) {
            self.failed_attempts = 0;
            self.backoff /= 2;
        }

        self.failed_attempts += 1;
        let target_callers = waiting + answered - answered / 16;
        self.wait = Some(CallerWait { wanted: target_callers, until: raw + LINGER_NANOS_MAX });
        if self.failed_attempts > ATTEMPTS_MAX {
            let backoff = (2 * self.backoff).clamp(BACKOFF_MIN, BACKOFF_MAX);
            *self = Self { backoff, backoff_remaining: backoff, ..Self::new(self.callers_min) };
        }
    }

    /// Returns whether the `waiting` proposals should keep waiting for more. `is_small` says that
    /// their total size is small.
    pub(crate) fn should_wait(&mut self, waiting: usize, is_small: bool, raw: u64) -> bool {
        let Some(wait) = self.wait else { return false };
        if waiting >= wait.wanted {
            self.wait = None;
            self.callers_returned = true;
        } else if raw >= wait.until || !is_small {
            self.wait = None;
        }
        self.wait.is_some()
    }

    /// Returns the deadline of the current wait, in raw time.
    pub(crate) fn until(&self) -> Option<u64> {
        self.wait.map(|wait| wait.until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK_NANOS_MAX: u64 = Tuning::DEFAULT.fast_nanos_max;
    const CALLERS_MIN: usize = Tuning::DEFAULT.callers_min;

    #[test]
    fn busy_pools_end_up_in_one_entry() {
        for (connections, first) in [(50, 25), (50, 17), (20, 1), (70, 60)] {
            let (mut adaptive_linger, mut in_entry) = (AdaptiveLinger::new(CALLERS_MIN), first);
            for _ in 0..100 {
                let mut waiting = connections - in_entry;
                adaptive_linger.begin(waiting, in_entry, 0);
                while adaptive_linger.should_wait(waiting, true, 0) {
                    waiting += 1;
                }
                in_entry = waiting;
                assert!(in_entry >= connections * 7 / 8 && in_entry <= connections, "{in_entry}");
            }
        }
    }

    #[test]
    fn requests_with_a_rate_of_their_own_are_rarely_delayed() {
        for (per_entry, nanos_apart) in [(10, 50_000), (30, 10_000), (20, 90_000), (12, 900_000)] {
            let (mut adaptive_linger, mut in_entry, mut delayed) =
                (AdaptiveLinger::new(CALLERS_MIN), per_entry, 0);
            for _ in 0..20_000 {
                adaptive_linger.begin(per_entry, in_entry, 0);
                let waited = |waiting: usize| (waiting - per_entry) as u64 * nanos_apart;
                in_entry = per_entry;
                while adaptive_linger.should_wait(in_entry, true, waited(in_entry)) {
                    assert!(waited(in_entry) < LINGER_NANOS_MAX);
                    in_entry += 1;
                }
                delayed += usize::from(in_entry > per_entry);
            }
            assert!(delayed < 100, "{delayed} of 20,000 entries");
        }
    }

    /// Regression: between regions, the first 256 entries each waited for the previous one.
    #[test]
    fn distant_nodes_count_as_slow_from_the_first_entry() {
        let mut batch_delay = BatchDelay::default();
        batch_delay.set_round_trip(QUICK_NANOS_MAX - 1);
        assert!(batch_delay.should_delay(0));
        batch_delay.set_round_trip(QUICK_NANOS_MAX);
        assert!(!batch_delay.should_delay(0));
    }

    #[test]
    fn only_a_cluster_that_stays_slow_counts_as_slow() {
        let mut batch_delay = BatchDelay::default();
        for entry in 0..10_000 {
            batch_delay.record(if entry % 100 == 0 {
                QUICK_NANOS_MAX / 2
            } else {
                100 * QUICK_NANOS_MAX
            });
            assert!(
                batch_delay.should_delay(FULL_ENTRY_BYTES - 1)
                    && !batch_delay.should_delay(FULL_ENTRY_BYTES)
            );
        }
        (0..256).for_each(|_| batch_delay.record(QUICK_NANOS_MAX));
        assert!(!batch_delay.should_delay(0));
        batch_delay.record(QUICK_NANOS_MAX - 1);
        assert!(batch_delay.should_delay(0));
    }
}
