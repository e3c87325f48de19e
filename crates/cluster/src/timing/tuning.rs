//! Thresholds that operators cannot set.
//!
//! The program always runs with [`Tuning::DEFAULT`]. A simulation has few requests and lasts for
//! seconds, so it passes smaller numbers, with which it reaches both sides of each threshold.
//!
//! `pace.rs` explains when proposals wait for each other. `shareholder.rs` explains shareholders,
//! which answer checks from memory, and their leases, journals and write-offs.

use std::time::Duration;

use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_redis::Thresholds;

/// When a node batches, yields and forgets.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// A cluster is quick if an entry can take less than this, in nanoseconds.
    pub fast_nanos_max: u64,
    /// A leader does not wait for fewer callers than this.
    pub callers_min: usize,
    /// If an entry answers this many proposals, and hardly any are left, the next ones wait for
    /// each other.
    pub linger_proposals_min: usize,
    /// After it has applied this many bytes, the state machine lets heartbeats have the thread,
    /// also between the groups of an entry.
    pub slice_bytes_max: usize,
    /// The most entries that the log keeps although a snapshot covers them. A node that was away
    /// for a moment can then catch up without a snapshot.
    pub log_entries_kept: u64,
    /// The lease of a shareholder with the default election timeout.
    pub lease: Duration,
    /// For how long a write-off counts against a node that wants to answer from memory again.
    pub write_offs_count_for: Nanos,
    /// Whether to apply the entry with this time as if another thread had locked the journals.
    pub simulate_contention: fn(Now) -> bool,
    /// The sizes with which a leader evaluates Redis' commands.
    pub redis: Thresholds,
}

impl Tuning {
    /// For real networks and loads.
    pub const DEFAULT: Self = Self {
        fast_nanos_max: 2_000_000,
        callers_min: 20,
        linger_proposals_min: 8,
        // Applying this many bytes takes about a millisecond.
        slice_bytes_max: 64 << 10,
        log_entries_kept: 20_000,
        lease: Duration::from_secs(1),
        write_offs_count_for: Nanos::from_secs(60),
        simulate_contention: |_| false,
        redis: Thresholds::DEFAULT,
    };
}
