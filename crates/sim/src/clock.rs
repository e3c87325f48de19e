//! Simulated clocks. Each node derives its clocks from true time, with its own drift and wall-clock
//! offset.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use tollkeeper_cluster::Clocks;
use tollkeeper_engine::time::{SECOND, Timestamp};
use tollkeeper_platform::clock::ClockReading;

/// The length of one simulation step.
pub(super) const TICK_NANOS: u64 = 1_000_000;

/// The true wall time at tick 0, in nanoseconds since the Unix epoch.
pub(super) const INITIAL_WALL_TIME: u64 = 1_800_000_000_000_000_000;

/// The maximum drift of a raw clock. The guarantees allow for twice as much.
pub(super) const DRIFT_PPM_MAX: u64 = 900;

/// Returns the cluster time at which a run starts, in nanoseconds. Some runs cross the seven-year
/// mark, and some the point at which narrow buckets wrap around.
pub(super) fn initial_cluster_time(seed: u64) -> u64 {
    const YEAR: u64 = 365 * 86_400 * SECOND;
    [0, 0, 7 * YEAR - 3 * SECOND, (1 << 61) / 9 - 3 * SECOND, 30 * YEAR][(seed % 5) as usize]
}

/// Nanoseconds since the start of the run, free of drift. Only the simulation loop advances it.
pub(super) type TrueTime = Arc<AtomicU64>;

/// The clocks of one incarnation of a node.
pub(super) struct SimClocks {
    pub(super) now: TrueTime,
    /// How far the wall clock is ahead of true time, in nanoseconds. Survives a restart.
    pub(super) wall_offset: Arc<AtomicI64>,
    pub(super) drift_ppm: i64,
    /// The true time at which the node started.
    pub(super) booted_at: u64,
    /// The raw clock's first reading, which is random.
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
