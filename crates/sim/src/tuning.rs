//! Thresholds scaled down so that a short run with little load reaches the code behind them.

use std::time::Duration;

use tollkeeper_cluster::Tuning;
use tollkeeper_redis::Thresholds;

pub(super) const SMALL: Tuning = Tuning {
    // The simulated network and disks are slower than real ones.
    fast_nanos_max: 8_000_000,
    callers_min: 4,
    linger_proposals_min: 2,
    slice_bytes_max: 512,
    log_entries_kept: 50,
    lease: Duration::from_millis(250),
    // There are no other threads, so fake contention for about a third of the entries.
    simulate_contention: |applied| applied.time.as_nanos().count_ones().is_multiple_of(3),
    redis: Thresholds { watches_min: 8, expiring_millis: 3, exact_bytes_max: 4 << 10, slots: 200 },
    // A run lasts only seconds, so transfer at the first opportunity.
    leader_probation: Duration::ZERO,
};
