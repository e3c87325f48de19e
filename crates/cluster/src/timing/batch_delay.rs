//! When [proposals] should wait for others, to share an entry with them. Pure.
//!
//! An entry costs the nodes as much as some dozens of checks. So while the cluster is quick,
//! proposals wait until the entry before them is applied, and then share the next one. That takes
//! less time than the entries that it saves. Where an entry needs long, as between regions, they do
//! not wait.
//!
//! If all connections of the clients' pools are busy, each answer brings a new request at once.
//! Some connections then always wait for the entry of the others, and each request takes two
//! entries' time. It is quicker and cheaper to wait until those that were just answered are back:
//! see [`AdaptiveLinger`].
//!
//! For example, an entry answers 32 proposals while 4 others wait. The leader does not count on a
//! sixteenth of the 32, so it waits until it has 4 + 30 proposals, but for at most 2 ms.
//!
//! A parameter `raw` is the present [raw time], the nanoseconds of this node's monotonic clock.
//!
//! [proposals]: crate::Proposals
//! [raw time]: crate::Clocks::raw

use crate::timing::tuning::Tuning;

/// Proposals with this many bytes together are worth an entry of their own, so they never wait.
const FULL_ENTRY_BYTES: usize = 8 << 10;

/// The times that recent entries took, in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchDelay {
    fast_nanos_max: u64,
    /// The shortest recent time. An average would not do: it grows with the load, so a busy cluster
    /// would look slow, and be given more entries.
    shortest: u64,
    longest: Option<u64>,
}

impl Default for BatchDelay {
    fn default() -> Self {
        Self::new(&Tuning::DEFAULT)
    }
}

impl BatchDelay {
    pub(crate) fn new(tuning: &Tuning) -> Self {
        Self { fast_nanos_max: tuning.fast_nanos_max, shortest: 0, longest: None }
    }

    /// Notes the time of an entry. An earlier, shorter one is forgotten within some hundred
    /// entries.
    pub(crate) fn record(&mut self, nanos: u64) {
        self.shortest = nanos.min(self.shortest + self.fast_nanos_max / 256);
        self.longest = self.longest.max(Some(nanos));
    }

    /// The longest time since the last call. `None`: there was no entry.
    pub(crate) fn take_longest(&mut self) -> Option<u64> {
        self.longest.take()
    }

    /// Whether proposals with this many bytes should wait for the entry that is on its way.
    pub(crate) fn should_delay(self, bytes: usize) -> bool {
        self.shortest < self.fast_nanos_max && bytes < FULL_ENTRY_BYTES
    }
}

/// The longest wait for the callers that an entry has answered, in nanoseconds.
pub(crate) const LINGER_NANOS_MAX: u64 = 2_000_000;

/// How many entries in a row a leader delays to find out whether that pays.
const ATTEMPTS_MAX: u32 = 3;

/// The fewest entries that pass between a failure and the next try. Each failure doubles the pause.
const BACKOFF_MIN: u32 = 4;

/// The pause does not grow beyond this many entries.
const BACKOFF_MAX: u32 = 1024;

/// Whether nearly all callers were in the entry that was just applied. Then callers cannot ask more
/// often than they are answered.
pub(crate) fn were_all_in_entry(waiting: usize, answered: usize) -> bool {
    waiting <= answered / 8
}

/// A wait for the callers that an entry has just answered, so that their next proposals share an
/// entry too.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallerWait {
    /// The wait ends once there are this many proposals.
    pub(crate) wanted: usize,
    /// The raw time at which it ends at the latest.
    pub(crate) until: u64,
}

/// A leader's wait for the callers that the last entry has answered.
///
/// That pays only if no other requests come meanwhile. The leader finds out by trying. If requests
/// arrive at their own rate, it soon tries so rarely that few of them notice.
#[derive(Debug)]
pub(crate) struct AdaptiveLinger {
    callers_min: usize,
    wait: Option<CallerWait>,
    /// Whether the callers came back in time at the last wait.
    callers_returned: bool,
    /// Waits in a row that did not pay.
    failed_attempts: u32,
    /// The length of the last pause, in entries.
    backoff: u32,
    /// How many more entries pass without a wait.
    backoff_remaining: u32,
}

impl AdaptiveLinger {
    /// A gathering that does not wait for fewer callers than `callers_min`.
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

    /// Notes that an entry has answered some proposals, while others are waiting.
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

    /// Whether the `waiting` proposals should wait for more. `is_short` says that they have few
    /// bytes.
    pub(crate) fn should_wait(&mut self, waiting: usize, is_short: bool, raw: u64) -> bool {
        let Some(wait) = self.wait else { return false };
        if waiting >= wait.wanted {
            self.wait = None;
            self.callers_returned = true;
        } else if raw >= wait.until || !is_short {
            self.wait = None;
        }
        self.wait.is_some()
    }

    /// The raw time at which the wait ends.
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
