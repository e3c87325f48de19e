//! Thresholds that operators cannot set.
//!
//! The binary always uses [`Tuning::DEFAULT`]. A simulation has few requests and lasts only
//! seconds, so it passes smaller values to exercise both sides of each threshold.
//!
//! See `batch_delay.rs` for batching, and `share_holder.rs` for leases and journals.

use std::time::Duration;

use tollkeeper_engine::time::Now;
use tollkeeper_redis::Thresholds;

/// Thresholds for batching, yielding, log retention, quota shares and leader placement.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// Commits count as fast if an entry can take less than this.
    pub fast_nanos_max: u64,
    /// A leader does not linger for fewer callers than this.
    pub callers_min: usize,
    /// If an entry completes this many proposals and almost none remain, the next proposals wait
    /// for each other.
    pub linger_proposals_min: usize,
    /// The state machine yields after applying this many bytes, even between the batches of one
    /// entry, so that heartbeats are not delayed.
    pub slice_bytes_max: usize,
    /// The maximum number of entries that the log keeps although a snapshot covers them, so that a
    /// briefly absent node can catch up without a snapshot.
    pub log_entries_kept: u64,
    /// The lease of a share holder, at the default election timeout.
    pub lease: Duration,
    /// Returns whether to apply the entry with the given time as if another thread had locked the
    /// journals.
    pub simulate_contention: fn(Now) -> bool,
    /// The size thresholds for evaluating Redis commands on the leader.
    pub redis: Thresholds,
    /// How long a node must at least be healthy before its leader priority takes effect.
    pub leader_probation: Duration,
}

impl Tuning {
    /// The values for production.
    pub const DEFAULT: Self = Self {
        fast_nanos_max: 2_000_000,
        callers_min: 20,
        linger_proposals_min: 8,
        // Takes about a millisecond to apply.
        slice_bytes_max: 64 << 10,
        log_entries_kept: 20_000,
        lease: Duration::from_secs(1),
        simulate_contention: |_| false,
        redis: Thresholds::DEFAULT,
        leader_probation: Duration::from_secs(5),
    };
}
