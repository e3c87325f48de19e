//! Measures the workers' utilization and the machine's spare CPU capacity for the balancer.
//!
//! The runtimes track their busy time anyway, so measuring adds no cost to a request.

use std::num::NonZeroUsize;
use std::time::Duration;

use tokio::runtime::RuntimeMetrics;
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_platform::idle_cores::IdleCores;

use super::balancer::{BUSY_THRESHOLD, LoadSample};

/// Workers may use the last core only if at least this fraction of a core is idle. Otherwise the
/// gateway or the rest of the node needs that core, and another worker would slow them all.
const IDLE_CORES_MIN: f64 = 0.3;

pub(super) struct LoadMeter {
    workers: Vec<MeasuredWorker>,
    /// The time of the last measurement, in nanoseconds on the raw monotonic clock.
    measured_at: u64,
    cores: usize,
    idle_cores: IdleCores,
}

struct MeasuredWorker {
    runtime: RuntimeMetrics,
    last_busy_duration: Duration,
}

impl LoadMeter {
    pub(super) fn new(runtimes: Vec<RuntimeMetrics>) -> Self {
        Self {
            workers: runtimes
                .into_iter()
                .map(|runtime| MeasuredWorker { runtime, last_busy_duration: Duration::ZERO })
                .collect(),
            measured_at: SystemClock::raw(),
            cores: std::thread::available_parallelism().map_or(1, NonZeroUsize::get),
            idle_cores: IdleCores::default(),
        }
    }

    /// Returns the load since the previous call.
    pub(super) fn measure(&mut self) -> LoadSample {
        let now = SystemClock::raw();
        let elapsed = Duration::from_nanos(now.saturating_sub(self.measured_at).max(1));
        self.measured_at = now;

        let mut utilization = Vec::new();
        for MeasuredWorker { runtime, last_busy_duration } in &mut self.workers {
            let total = runtime.worker_total_busy_duration(0);
            utilization.push(total.saturating_sub(*last_busy_duration).div_duration_f64(elapsed));
            *last_busy_duration = total;
        }

        let mut workers_max = usize::MAX;
        if utilization.iter().all(|utilization| *utilization < BUSY_THRESHOLD) {
            self.idle_cores = IdleCores::default();
        } else if self.idle_cores.measure().is_some_and(|idle| idle < IDLE_CORES_MIN) {
            workers_max = self.cores - 1;
        }
        LoadSample { utilization, workers_max }
    }
}
