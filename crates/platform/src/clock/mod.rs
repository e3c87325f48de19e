//! The time by which requests are decided. Only one file reads the operating system's clocks
//! (`os.rs`). How their readings become times is pure code (`stamp.rs`).
//!
//! There are two kinds of time. *Cluster time* counts from the start of the instance, and decides
//! almost everything. *Wall time* is for windows that follow the calendar or the clock, and for
//! people. `alone.rs` says how a node that runs alone follows its machine's clock. In a cluster the
//! leader stamps both into each log entry, and each node follows the stamps. `majority.rs` says how
//! the stamps follow the machines' clocks.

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

/// The clock of a node. If the node runs alone, it follows the operating system's clocks. In a
/// cluster it follows the leader's stamps.
pub struct Clock {
    base: Mutex<TimeBase>,
    /// Counts changes of `base`. Readers take its lock only after a change.
    base_version: AtomicU64,
    /// The time of the last log entry, if this node is in a cluster.
    last_entry: Mutex<Option<Now>>,
    last_jump: Mutex<Option<ClockJump>>,
    machine: Mutex<MachineClock>,
    pause_detector: PauseDetector,
    /// Whether tests may move it. Then it ignores the machine's wall clock.
    is_test_controlled: AtomicBool,
}

/// A moment at which the time did not run on evenly.
#[derive(Clone, Copy)]
struct ClockJump {
    /// The time just before it.
    before: Now,
    /// The cluster time just after it.
    after: Timestamp,
}

/// One thread's copy of a [`Clock`]. Reading it takes a lock only after the clock was slewed or
/// set.
pub struct LocalClock {
    clock: Arc<Clock>,
    base: TimeBase,
    base_version: u64,
}

impl Clock {
    /// A clock whose cluster time begins now.
    pub fn start() -> Arc<Self> {
        Self::start_at(Timestamp::from_nanos(1))
    }

    /// A clock whose cluster time is `time` now.
    pub fn start_at(time: Timestamp) -> Arc<Self> {
        Self::resume(Now::new(time, UtcTime::default()), SystemClock::read_consistent())
    }

    /// A clock that goes on from `saved`, as of a reading of the system's clocks. If its wall time
    /// is earlier than the saved one, windows stay ahead of it.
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

    /// Leaves the time to tests from now on.
    pub fn enable_test_control(&self) {
        self.is_test_controlled.store(true, Ordering::Relaxed);
    }

    /// Whether tests may move the time.
    pub fn is_test_controlled(&self) -> bool {
        self.is_test_controlled.load(Ordering::Relaxed)
    }

    /// Skips some time, as if it had passed. Returns the new time.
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

    /// Follows a step of the system's wall clock, or a suspend, and returns it. A node that runs
    /// alone must call this about once a second.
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

    /// Sets wall time and windows to the system's wall clock, although they go back. The caller
    /// must then move the windows of all counters.
    pub fn reset_to_system(&self) {
        let mut base = lock(&self.base);
        let reading = SystemClock::read_consistent();

        *lock(&self.last_jump) = None;
        *base = TimeBase::start(base.now(reading.raw).time, reading);
        self.base_version.fetch_add(1, Ordering::Release);
    }

    /// Slews wall time towards the operating system's wall clock. Must be called about once a
    /// second. Returns how far the system's clock is ahead of this one, in nanoseconds.
    pub fn slew(&self) -> i64 {
        if self.is_test_controlled() {
            return 0;
        }

        let mut base = lock(&self.base);
        if self.last_entry().is_some() {
            // In a cluster the leader slews wall time. This only measures the offset.
            let mut copy = *base;
            return copy.slew(SystemClock::read_consistent());
        }

        let ahead = base.slew(SystemClock::read_consistent());
        self.base_version.fetch_add(1, Ordering::Release);
        ahead
    }

    /// Sets the clock to the stamp of a log entry that this node applies now. From there it runs
    /// on. The clock may go back a little, because it must not be ahead of the leader's clock.
    pub fn sync_to_entry(&self, now: Now) {
        *lock(&self.last_entry) = Some(now);
        *lock(&self.base) = TimeBase::from_now(now, SystemClock::raw());
        self.base_version.fetch_add(1, Ordering::Release);
    }

    fn last_entry(&self) -> Option<Now> {
        *lock(&self.last_entry)
    }

    /// Returns a time before which nothing is decided any more. So the sweeper may remove counters
    /// that are fresh at this time.
    ///
    /// On a node that runs alone, it is `lag_nanos` ago. Each check must be decided within
    /// `lag_nanos` after it has read the clock. In a cluster it is the stamp of the last log entry.
    /// A node that was disconnected still has to apply old entries, and needs the counters as they
    /// were then.
    pub fn sweep_time(&self, lag_nanos: u64) -> Now {
        if let Some(now) = self.last_entry() {
            return now;
        }

        let now = self.now();
        // Just after a jump, checks may still be using the time from before it.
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

    /// Notes that the process runs. Returns how long until it must be called again.
    pub fn tick(&self) -> Duration {
        Duration::from_nanos(self.pause_detector.tick(SystemClock::raw()))
    }

    /// The earliest time at which bytes that were read at `read_at` may have arrived. That is
    /// `read_at`, unless the process was paused just before.
    pub fn earliest_arrival(&self, read_at: Timestamp) -> Timestamp {
        let waited = self.pause_detector.waited_nanos(SystemClock::raw());
        Timestamp::from_nanos(read_at.as_nanos().saturating_sub(waited))
    }

    /// The time now.
    pub fn now(&self) -> Now {
        lock(&self.base).now(SystemClock::raw())
    }

    /// A stamp by this clock.
    pub fn decision_clock(&self) -> DecisionClock<impl FnMut() -> Now> {
        DecisionClock::new(|| self.now())
    }

    /// A copy for one thread.
    pub fn local(self: &Arc<Self>) -> LocalClock {
        let base = *lock(&self.base);
        LocalClock { clock: Arc::clone(self), base, base_version: u64::MAX }
    }
}

impl LocalClock {
    /// The time now.
    #[inline]
    pub fn now(&mut self) -> Now {
        let base_version = self.clock.base_version.load(Ordering::Acquire);
        if base_version != self.base_version {
            self.base = *lock(&self.clock.base);
            self.base_version = base_version;
        }
        self.base.now(SystemClock::raw())
    }

    /// A stamp by this clock. Use this and not a closure of your own: the table's code is compiled
    /// once for each type of stamp.
    pub fn decision_clock(&mut self) -> DecisionClock<impl FnMut() -> Now> {
        DecisionClock::new(|| self.now())
    }
}

/// The operating system's wall time, for uses that need no [`Clock`].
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
