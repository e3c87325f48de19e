//! Detects pauses of the process, such as those from SIGSTOP or a container's CPU limit.
//!
//! A deadline normally counts from when the request was read. During a pause, however, requests
//! wait in socket buffers for an unknown time, while their callers' timeouts run. A thread
//! therefore records heartbeats. After a gap in the heartbeats, requests are assumed to have
//! arrived when the gap began.
//!
//! This module does no I/O. All times are readings of the raw clock, which stops during a suspend
//! of the machine, so a suspend is not detected.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

const HEARTBEAT_NANOS: u64 = 20_000_000;

/// A longer gap between heartbeats is a pause.
const PAUSE_THRESHOLD_NANOS: u64 = 60_000_000;

/// Once no request with a deadline has arrived for [`IDLE_AFTER_NANOS`], heartbeats are postdated
/// and spaced out by this much. That part of a pause may go undetected, but the extension never
/// makes a request appear older.
const IDLE_EXTENSION_NANOS: u64 = 80_000_000;
const IDLE_AFTER_NANOS: u64 = 3_000_000_000;

/// How long after a pause the node may still be reading requests that arrived during the pause.
const CATCH_UP_NANOS: u64 = 100_000_000;

#[derive(Debug, Default)]
pub(super) struct PauseDetector {
    /// 0 before the first heartbeat. While idle, this is postdated by the idle extension.
    last_heartbeat: AtomicU64,
    /// The last heartbeat before a request with a deadline, or else the first heartbeat.
    last_needed_at: AtomicU64,
    /// The start of the last pause, which ended at `resumed_at`.
    paused_at: AtomicU64,
    resumed_at: AtomicU64,
    /// Until this time, requests may have been waiting since `paused_at`.
    caught_up_at: AtomicU64,
}

impl PauseDetector {
    /// Records a heartbeat, and returns the nanoseconds until the next. Only one thread may call
    /// this.
    pub(super) fn tick(&self, raw: u64) -> u64 {
        let last_heartbeat = self.last_heartbeat.load(Ordering::Relaxed);
        if last_heartbeat == 0 {
            self.last_needed_at.store(raw, Ordering::Relaxed);
        } else if raw.saturating_sub(last_heartbeat) > PAUSE_THRESHOLD_NANOS {
            if !self.overlaps_catch_up(last_heartbeat..raw) {
                self.paused_at.store(last_heartbeat, Ordering::Relaxed);
                // This store and the next pair with the `Acquire` loads of the same fields: a
                // reader that sees the end of a pause also sees its start.
                self.resumed_at.store(raw, Ordering::Release);
            }
            self.caught_up_at.store(raw + CATCH_UP_NANOS, Ordering::Release);
        }

        let rests = raw > self.last_needed_at.load(Ordering::Relaxed) + IDLE_AFTER_NANOS;
        let rest = if rests { IDLE_EXTENSION_NANOS } else { 0 };
        // Pairs with the `Acquire` load in `waited_nanos`: a reader that sees this heartbeat also
        // sees the pause that it ended.
        self.last_heartbeat.store(raw + rest, Ordering::Release);
        rest + HEARTBEAT_NANOS
    }

    /// Returns how long a request read at `raw` may have waited because of a pause, or 0.
    pub(super) fn waited_nanos(&self, raw: u64) -> u64 {
        let last_heartbeat = self.last_heartbeat.load(Ordering::Acquire);
        let since_last = raw.saturating_sub(last_heartbeat);
        if last_heartbeat == 0 {
            return 0;
        }
        // Load first, so that threads do not write to the shared cache line on every request.
        if self.last_needed_at.load(Ordering::Relaxed) < last_heartbeat {
            self.last_needed_at.store(last_heartbeat, Ordering::Relaxed);
        }

        // After a pause, this thread may run before the heartbeat thread does.
        let is_silent = since_last > PAUSE_THRESHOLD_NANOS;
        if is_silent && !self.overlaps_catch_up(last_heartbeat..raw) {
            return since_last;
        }
        if is_silent || raw < self.caught_up_at.load(Ordering::Acquire) {
            return raw.saturating_sub(self.paused_at.load(Ordering::Relaxed));
        }
        0
    }

    /// Returns whether requests from the previous pause may still be waiting after `pause`.
    ///
    /// If so, the two count as one pause, of at most twice the length of the first. Without that
    /// bound, a process that pauses constantly would treat every request as expired.
    fn overlaps_catch_up(&self, pause: Range<u64>) -> bool {
        let paused_at = self.paused_at.load(Ordering::Acquire);
        let resumed_at = self.resumed_at.load(Ordering::Acquire);
        let caught_up_at = self.caught_up_at.load(Ordering::Acquire);

        pause.start < caught_up_at
            && pause.end.saturating_sub(resumed_at) < resumed_at.saturating_sub(paused_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Regression: a check with a deadline of 50 ms was charged after a pause of 600 ms.
    #[test]
    fn what_waited_while_the_process_was_paused_is_old() {
        let detector = PauseDetector::default();
        assert_eq!(detector.waited_nanos(5_000 * MS), 0);
        for tick in 1..=50 {
            detector.tick(tick * 20 * MS);
            assert_eq!(detector.waited_nanos(tick * 20 * MS + 19 * MS), 0);
        }
        // The thread that reads runs again before the one that ticks, and after it.
        assert_eq!(detector.waited_nanos(1_600 * MS), 600 * MS);
        detector.tick(1_601 * MS);
        assert_eq!(detector.waited_nanos(1_602 * MS), 602 * MS);
        for tick in 1..=5 {
            detector.tick((1_601 + tick * 20) * MS);
        }
        assert_eq!(detector.waited_nanos(1_702 * MS), 0);
    }

    #[test]
    fn the_heartbeat_rests_without_deadlines_and_still_notices_a_pause() {
        let detector = PauseDetector::default();
        let mut raw = MS;
        while raw < 4_000 * MS {
            raw += detector.tick(raw);
        }
        assert_eq!(detector.tick(raw), 100 * MS);
        assert_eq!(detector.waited_nanos(raw + 140 * MS), 0);
        assert_eq!(detector.waited_nanos(raw + 141 * MS), 61 * MS);
        assert_eq!(detector.tick(raw + 142 * MS), 20 * MS);
    }

    #[test]
    fn a_short_pause_does_not_hide_the_long_one_before_it() {
        let detector = PauseDetector::default();
        detector.tick(1_000 * MS);
        detector.tick(1_600 * MS);
        assert_eq!(detector.waited_nanos(1_750 * MS), 750 * MS);
        detector.tick(1_751 * MS);
        assert_eq!(detector.waited_nanos(1_752 * MS), 752 * MS);
    }

    /// A container that exceeds its CPU limit is paused ten times per second.
    #[test]
    fn pauses_that_never_end_do_not_add_up() {
        let detector = PauseDetector::default();
        detector.tick(400 * MS);
        for period in 10..=30 {
            detector.tick(period * 100 * MS);
            detector.tick(period * 100 * MS + 20 * MS);
        }
        assert_eq!(detector.waited_nanos(3_020 * MS), 100 * MS);
    }
}
