//! Simulated clocks. The simulation has a true time. Each node's raw clock runs a little fast or
//! slow, and starts at a random value at each boot. Its wall clock can be set.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use tollkeeper_cluster::Clocks;
use tollkeeper_engine::time::{SECOND, Timestamp};
use tollkeeper_platform::clock::ClockReading;

/// The length of a tick in nanoseconds.
pub(super) const TICK_NANOS: u64 = 1_000_000;

/// The wall time at which the simulation begins.
pub(super) const INITIAL_WALL_TIME: u64 = 1_800_000_000_000_000_000;

/// The largest error of a raw clock, in parts per million. The guarantees allow twice as much.
pub(super) const DRIFT_PPM_MAX: u64 = 900;

/// The cluster time at which the run of a seed begins. Some runs cross the seventh year, and some
/// the time at which narrow buckets wrap around.
pub(super) fn initial_cluster_time(seed: u64) -> u64 {
    const YEAR: u64 = 365 * 86_400 * SECOND;
    [0, 0, 7 * YEAR - 3 * SECOND, (1 << 61) / 9 - 3 * SECOND, 30 * YEAR][(seed % 5) as usize]
}

/// The true time in nanoseconds. Only the world advances it.
pub(super) type TrueTime = Arc<AtomicU64>;

/// The clocks of a node during one boot.
pub(super) struct SimClocks {
    pub(super) now: TrueTime,
    /// The error of the wall clock. It survives a reboot.
    pub(super) wall_offset: Arc<AtomicI64>,
    pub(super) drift_ppm: i64,
    pub(super) booted_at: u64,
    /// What the raw clock showed at boot.
    pub(super) raw_at_boot: u64,
    pub(super) initial_cluster_time: u64,
}

impl Clocks for SimClocks {
    fn read(&self) -> ClockReading {
        let now = self.now.load(Ordering::Relaxed);
        let passed = now - self.booted_at;
        let drifted = i128::from(passed) * i128::from(self.drift_ppm) / 1_000_000;
        let raw = self.raw_at_boot + (i128::from(passed) + drifted) as u64;
        let wall = (INITIAL_WALL_TIME + now)
            .saturating_add_signed(self.wall_offset.load(Ordering::Relaxed));
        ClockReading { raw, wall }
    }

    fn initial_time(&self) -> Timestamp {
        Timestamp::from_nanos(self.initial_cluster_time)
    }
}
