//! The clocks that limits are measured against.
//!
//! Limits refill as time passes, so a clock that jumps grants quota that was not earned. The system
//! clock can be stepped in either direction, and NTP slews even `CLOCK_MONOTONIC` by up to 8%, so
//! neither can be used directly. A node instead derives two times from the *raw clock*,
//! `CLOCK_MONOTONIC_RAW` (`CLOCK_UPTIME_RAW` on macOS):
//!
//! - *Cluster time* counts from the creation of the instance, even a standalone one, and drives
//!   almost every decision. Steps of the system clock do not affect it while the node is running.
//! - *Wall time* estimates UTC, for clock-aligned windows, calendar windows and display. It also
//!   advances with the raw clock, but is slewed towards the system clock by at most 0.1%.
//!
//! If wall time has to be set back, windows cannot follow, or they would grant their quotas again.
//! They keep a *window offset* instead. *Window time* is wall time plus that offset.
//!
//! In a cluster, the leader writes both times into each log entry with a [`Timestamper`], corrected
//! by a [`MajorityClock`]. Each node's [`Clock`] follows the entries that the node applies. A
//! standalone node follows its system clock, by the rules in `standalone.rs`. Only `os.rs` reads
//! the operating system's clocks.

mod majority;
mod os;
mod pause_detector;
mod standalone;
mod time_base;
mod watchdog;

pub mod ticks;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Nanos, Now, SECOND, Timestamp, UtcTime};

pub use majority::{ClockCorrection, ClockReport, MajorityClock, WINDOW_OFFSET_NANOS_MIN};
pub use os::SystemClock;
use pause_detector::PauseDetector;
pub use standalone::{ClockStep, WALL_NANOS_MAX};
use standalone::{MachineClock, with_wall_time};
pub use time_base::{ClockReading, TimeBase, Timestamper};
pub use watchdog::DriftWatchdog;

/// A node's source of cluster time and wall time. Hot paths read it through a [`LocalClock`].
pub struct Clock {
    base: Mutex<TimeBase>,
    /// Incremented after each change to `base`. The `Release` increments pair with the `Acquire`
    /// load in `LocalClock::now`.
    base_version: AtomicU64,
    /// The timestamp of the last applied log entry. `None` on a standalone node.
    last_entry: Mutex<Option<Now>>,
    last_jump: Mutex<Option<ClockJump>>,
    machine: Mutex<MachineClock>,
    pause_detector: PauseDetector,
    /// Whether tests may advance the clock, which then ignores the system clock.
    is_test_controlled: AtomicBool,
}

/// The times just before and just after a discontinuity in the clock.
#[derive(Clone, Copy)]
struct ClockJump {
    before: Now,
    after: Timestamp,
}

/// One thread's cached view of a [`Clock`]. Reading it takes a lock only after the clock has been
/// adjusted.
pub struct LocalClock {
    clock: Arc<Clock>,
    base: TimeBase,
    base_version: u64,
}

impl Clock {
    /// Starts a clock whose cluster time begins now.
    pub fn start() -> Arc<Self> {
        Self::start_at(Timestamp::from_nanos(1))
    }

    /// Starts a clock at cluster time `time`, with wall time taken from the system clock.
    pub fn start_at(time: Timestamp) -> Arc<Self> {
        Self::resume(Now::new(time, UtcTime::default()), SystemClock::read_consistent())
    }

    /// Starts a clock that continues from `saved`, as of the given reading.
    ///
    /// The caller must already have added any downtime to `saved.time`. If the system clock is
    /// behind the saved time, windows stay ahead of it.
    pub fn resume(saved: Now, ClockReading { raw, wall }: ClockReading) -> Arc<Self> {
        let base =
            Mutex::new(TimeBase::from_now(with_wall_time(saved, UtcTime::from_nanos(wall)), raw));
        Arc::new(Self {
            base,
            base_version: Default::default(),
            last_entry: Default::default(),
            last_jump: Default::default(),
            machine: Default::default(),
            pause_detector: Default::default(),
            is_test_controlled: Default::default(),
        })
    }

    /// Stops the clock from following the system clock, so that a test can advance it.
    pub fn enable_test_control(&self) {
        self.is_test_controlled.store(true, Ordering::Relaxed);
    }

    pub fn is_test_controlled(&self) -> bool {
        self.is_test_controlled.load(Ordering::Relaxed)
    }

    /// Steps cluster time and wall time forward by `span`, and returns the new time.
    pub fn advance(&self, span: Nanos) -> Now {
        let mut base = lock(&self.base);
        let raw = SystemClock::raw();
        let before = base.now(raw);
        let now = before.after(span);

        *lock(&self.last_jump) = Some(ClockJump { before, after: now.time });
        *base = TimeBase::from_now(now, raw);
        self.base_version.fetch_add(1, Ordering::Release);
        now
    }

    /// Follows a suspend or a confirmed step of the system clock, and returns the step, if any. A
    /// standalone node must call this about once a second.
    pub fn sync_to_system(&self) -> Option<ClockStep> {
        let mut machine = lock(&self.machine);
        let suspended = SystemClock::suspended_nanos();
        let mut base = lock(&self.base);
        let reading = SystemClock::read_consistent();
        let before = base.now(reading.raw);
        let (now, step) = machine.record_reading(before, reading, suspended)?;

        *lock(&self.last_jump) = Some(ClockJump { before, after: now.time });
        *base = TimeBase::from_now(now, reading.raw);
        self.base_version.fetch_add(1, Ordering::Release);
        Some(step)
    }

    /// Sets wall time and window time to the system clock, even if that moves them backwards. The
    /// caller must then move the windows of all counters.
    pub fn reset_to_system(&self) {
        let mut base = lock(&self.base);
        let reading = SystemClock::read_consistent();

        *lock(&self.last_jump) = None;
        *base = TimeBase::start(base.now(reading.raw).time, reading);
        self.base_version.fetch_add(1, Ordering::Release);
    }

    /// Slews wall time towards the system clock, and returns how many nanoseconds the system clock
    /// is ahead. Must be called about once a second.
    pub fn slew(&self) -> i64 {
        if self.is_test_controlled() {
            return 0;
        }

        let mut base = lock(&self.base);
        if self.last_entry().is_some() {
            // In a cluster, only the leader's timestamps slew wall time. Just measure the
            // difference.
            let mut copy = *base;
            return copy.slew(SystemClock::read_consistent());
        }

        let ahead = base.slew(SystemClock::read_consistent());
        self.base_version.fetch_add(1, Ordering::Release);
        ahead
    }

    /// Sets the clock to the timestamp of the log entry that is being applied.
    ///
    /// This may move the clock back slightly, because it must not run ahead of the leader's clock.
    pub fn sync_to_entry(&self, now: Now) {
        *lock(&self.last_entry) = Some(now);
        *lock(&self.base) = TimeBase::from_now(now, SystemClock::raw());
        self.base_version.fetch_add(1, Ordering::Release);
    }

    fn last_entry(&self) -> Option<Now> {
        *lock(&self.last_entry)
    }

    /// Returns a lower bound on the time of any future decision. The sweeper may reclaim counters
    /// that are fresh at that time.
    ///
    /// On a standalone node, the bound is `lag_nanos` ago, so every check must be decided within
    /// `lag_nanos` of reading the clock. In a cluster, the bound is the timestamp of the last
    /// applied entry: a node that was partitioned still has old entries to apply, and needs the
    /// counters as they were then.
    pub fn sweep_time(&self, lag_nanos: u64) -> Now {
        if let Some(now) = self.last_entry() {
            return now;
        }

        let now = self.now();
        // Just after a jump, checks may still be using a time from before the jump.
        let Now { time, utc, mut window_offset } = match *lock(&self.last_jump) {
            Some(ClockJump { before, after }) if now.time.since(after).get() < lag_nanos => before,
            _ => now,
        };

        window_offset.calendar_paused_at =
            window_offset.calendar_paused_at.saturating_sub(lag_nanos.div_ceil(SECOND) as u32);
        Now {
            time: Timestamp::from_nanos(time.as_nanos().saturating_sub(lag_nanos)),
            utc: UtcTime::from_nanos(utc.as_nanos().saturating_sub(lag_nanos)),
            window_offset,
        }
    }

    /// Records a heartbeat for pause detection, and returns how long to sleep before the next call.
    pub fn tick(&self) -> Duration {
        Duration::from_nanos(self.pause_detector.tick(SystemClock::raw()))
    }

    /// Returns the earliest time at which a request read at `read_at` may have arrived. That is
    /// `read_at` itself, unless the process was just paused.
    pub fn earliest_arrival(&self, read_at: Timestamp) -> Timestamp {
        let waited = self.pause_detector.waited_nanos(SystemClock::raw());
        Timestamp::from_nanos(read_at.as_nanos().saturating_sub(waited))
    }

    pub fn now(&self) -> Now {
        lock(&self.base).now(SystemClock::raw())
    }

    pub fn decision_clock(&self) -> DecisionClock<impl FnMut() -> Now> {
        DecisionClock::new(|| self.now())
    }

    pub fn local(self: &Arc<Self>) -> LocalClock {
        let base = *lock(&self.base);
        // The version never matches, so the first read refreshes the base.
        LocalClock { clock: Arc::clone(self), base, base_version: u64::MAX }
    }
}

impl LocalClock {
    #[inline]
    pub fn now(&mut self) -> Now {
        self.current_base().now(SystemClock::raw())
    }

    /// Like [`Self::now`], without the cost of computing wall time.
    #[inline]
    pub fn time(&mut self) -> Timestamp {
        self.current_base().now(SystemClock::raw()).time
    }

    #[inline(always)]
    fn current_base(&mut self) -> &TimeBase {
        let base_version = self.clock.base_version.load(Ordering::Acquire);
        if base_version != self.base_version {
            core::hint::cold_path();
            self.base = *lock(&self.clock.base);
            self.base_version = base_version;
        }
        &self.base
    }

    /// Returns a [`DecisionClock`] that reads this clock. Prefer this to a new closure, because the
    /// table's code is monomorphized for each closure type.
    pub fn decision_clock(&mut self) -> DecisionClock<impl FnMut() -> Now> {
        DecisionClock::new(|| self.now())
    }
}

/// Reads the system clock directly, for callers that need no [`Clock`]. The result can jump.
pub fn wall_now() -> UtcTime {
    UtcTime::from_nanos(SystemClock::read().wall)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node that was disconnected still has to apply old entries. Until it has, the sweeper must
    /// not remove the counters that they need, however much time has passed on this node.
    #[test]
    fn in_a_cluster_the_last_entry_says_which_time_has_passed() {
        let clock = Clock::start_at(Timestamp::from_nanos(5_000));
        assert!(clock.sweep_time(1).time < clock.now().time);
        assert_eq!(clock.sweep_time(u64::MAX).time.as_nanos(), 0);
        let now = Now::new(Timestamp::from_nanos(77), UtcTime::from_nanos(99));
        clock.sync_to_entry(now);
        while clock.now().time <= now.time {}
        assert_eq!((clock.sweep_time(0), clock.sweep_time(u64::MAX)), (now, now));
    }
}
