//! Invariant: cluster time never moves backwards, and never runs ahead of true time by more than
//! the clock error.

use tollkeeper_engine::time::Now;

const CLOCK_ERROR_PPM: u64 = 2000;

/// A tolerance, because cluster time does not start at exactly its initial value.
const SLACK_NANOS: u64 = 1_000_000;

pub(in super::super) struct ClusterTime {
    /// The cluster time at the start of the run.
    pub(in super::super) initial: u64,
    /// The last timestamp that each node applied.
    last: Vec<u64>,
}

impl ClusterTime {
    pub(in super::super) fn new(nodes: usize) -> Self {
        Self { initial: 0, last: vec![0; nodes] }
    }

    pub(in super::super) fn on_applied(
        &mut self,
        node: usize,
        now: Now,
        true_nanos: u64,
    ) -> Result<(), String> {
        let time = now.time.as_nanos();
        let max_time =
            self.initial + true_nanos + true_nanos / 1_000_000 * CLOCK_ERROR_PPM + SLACK_NANOS;
        if time > max_time {
            return Err(format!("cluster time is {time} ns, but only {true_nanos} ns have passed"));
        }
        if time < self.last[node] {
            return Err(format!("time goes back at node {node}: {time} after {}", self.last[node]));
        }
        self.last[node] = time;
        Ok(())
    }

    /// Resets the node's time, because a restarted node applies its log again.
    pub(in super::super) fn on_restart(&mut self, node: usize) {
        self.last[node] = 0;
    }
}
