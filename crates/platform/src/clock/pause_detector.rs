//! Detects when the process was paused, for example by SIGSTOP or a container's CPU limit. Pure. It
//! cannot see a suspend of the machine, because the raw clock stops then too.
//!
//! Requests that arrive during a pause wait in the kernel, and nobody can say for how long. So a
//! request with a deadline counts as sent when the process was last seen running.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

/// How often the process has a heartbeat.
const HEARTBEAT_NANOS: u64 = 20_000_000;

/// It counts as paused if there was none for this long.
const PAUSE_THRESHOLD_NANOS: u64 = 60_000_000;

/// Once no request with a deadline has come for [`IDLE_AFTER_NANOS`], each heartbeat vouches for
/// this much of the future. That part of a pause may go unnoticed, but no request looks older for
/// it.
const IDLE_EXTENSION_NANOS: u64 = 80_000_000;
const IDLE_AFTER_NANOS: u64 = 3_000_000_000;

/// For this long after a pause, the process may still read requests that arrived during it.
const CATCH_UP_NANOS: u64 = 100_000_000;

/// When the process was last seen running, in raw nanoseconds. Zero means never.
#[derive(Debug, Default)]
pub(super) struct PauseDetector {
    last_heartbeat: AtomicU64,
    /// The last heartbeat before a request with a deadline, or else the first one.
    last_needed_at: AtomicU64,
    /// The start and the end of the last pause.
    paused_at: AtomicU64,
    resumed_at: AtomicU64,
    /// Until this time the process reads what has waited since `stopped`.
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
                // This store and the next pair with their loads: whoever sees the end of a pause
                // sees its start.
                self.resumed_at.store(raw, Ordering::Release);
            }
            self.caught_up_at.store(raw + CATCH_UP_NANOS, Ordering::Release);
        }

        let rests = raw > self.last_needed_at.load(Ordering::Relaxed) + IDLE_AFTER_NANOS;
        let rest = if rests { IDLE_EXTENSION_NANOS } else { 0 };
        // Pairs with the load in `waited_nanos`: whoever sees this tick sees the pause before it.
        self.last_heartbeat.store(raw + rest, Ordering::Release);
        rest + HEARTBEAT_NANOS
    }

    /// How long bytes that are read at `raw` may have waited because the process was paused.
    pub(super) fn waited_nanos(&self, raw: u64) -> u64 {
        let last_heartbeat = self.last_heartbeat.load(Ordering::Acquire);
        let since_last = raw.saturating_sub(last_heartbeat);
        if last_heartbeat == 0 {
            return 0;
        }
        // Looking first keeps the threads from writing for each request.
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

    /// Whether requests from the last pause may still be waiting after this new one. Then both
    /// count as one pause, of at most twice the length of the first. Without that bound, a process
    /// that pauses all the time would find every request too late.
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
    fn what_waited_while_the_process_stood_still_is_old() {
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

    /// A container that exceeds its CPU limit is paused ten times a second.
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
