//! Gives the [`ConnectionGroup`]s of a port to as few workers as keep up. A worker with little to do sleeps
//! between its requests, and to wake it costs more than a check. This file reads no clock.

use std::sync::Arc;
use std::time::Duration;

use super::connection_group::ConnectionGroup;

/// How often the load is measured.
pub(super) const INTERVAL: Duration = Duration::from_millis(200);

/// A worker is busy if it works for this part of the time.
pub(super) const BUSY_THRESHOLD: f64 = 0.85;

/// A worker gives lanes away after it has been busy for so many steps in a row.
const BUSY_STEPS: u32 = 2;

/// Two workers are calm if together they work for less than this part of the time. It is far below
/// [`BUSY_THRESHOLD`], so that a steady load moves nothing back and forth.
const IDLE_THRESHOLD: f64 = 0.55;

/// Lanes gather after two workers have been calm for so many steps in a row.
const IDLE_STEPS: u32 = 10;

/// What was measured during one step.
#[derive(Clone, Debug)]
pub(super) struct LoadSample {
    /// For each worker, the part of the time in which it has worked.
    pub(super) utilization: Vec<f64>,
    /// More workers than this would only take a processor from each other, or from their clients.
    pub(super) workers_max: usize,
}

/// The lanes of a port, and what it remembers of their load.
pub(super) struct Balancer {
    groups: Vec<Arc<ConnectionGroup>>,
    /// For each worker, for how many steps it has been busy.
    busy_steps: Vec<u32>,
    idle_steps: u32,
}

impl Balancer {
    pub(super) fn new(groups: Vec<Arc<ConnectionGroup>>) -> Self {
        Self { busy_steps: vec![0; groups.len()], idle_steps: 0, groups }
    }

    pub(super) fn groups(&self) -> &[Arc<ConnectionGroup>] {
        &self.groups
    }

    /// The workers that have a lane.
    pub(super) fn active_workers(&self) -> Vec<usize> {
        let mut has_lane = vec![false; self.groups.len()];
        for connection_group in &self.groups {
            has_lane[connection_group.worker()] = true;
        }
        (0..has_lane.len()).filter(|worker| has_lane[*worker]).collect()
    }

    /// Whether any load could change anything. If not, nobody need measure it.
    pub(super) fn can_rebalance(&self) -> bool {
        let first = self.groups[0].worker();
        self.groups.iter().any(|connection_group| connection_group.worker() != first)
            || self.can_split(first)
    }

    /// Moves lanes by the load of one more step.
    pub(super) fn rebalance(&mut self, load: &LoadSample) {
        for (steps, utilization) in self.busy_steps.iter_mut().zip(&load.utilization) {
            *steps = if *utilization >= BUSY_THRESHOLD { steps.saturating_add(1) } else { 0 };
        }

        self.consolidate(load.utilization.clone());
        for worker in self.active_workers() {
            if self.busy_steps[worker] >= BUSY_STEPS && self.can_split(worker) {
                self.split(worker, load.workers_max);
            }
        }
    }

    fn worker_groups(&self, worker: usize) -> impl Iterator<Item = &Arc<ConnectionGroup>> {
        self.groups.iter().filter(move |connection_group| connection_group.worker() == worker)
    }

    fn can_split(&self, worker: usize) -> bool {
        self.worker_groups(worker)
            .filter(|connection_group| connection_group.has_connections())
            .count()
            > 1
    }

    /// Gives every second lane of a worker to one that has none.
    fn split(&mut self, busy: usize, workers_max: usize) {
        let in_use = self.active_workers();
        let unused = (0..self.groups.len()).find(|worker| !in_use.contains(worker));
        let Some(unused) = unused.filter(|_| in_use.len() < workers_max) else { return };

        let (occupied, empty): (Vec<_>, Vec<_>) = self
            .worker_groups(busy)
            .partition(|connection_group| connection_group.has_connections());
        for connection_group in occupied.iter().chain(&empty).skip(1).step_by(2) {
            connection_group.assign_to(unused);
        }
        // If its half is too much as well, it splits at the next step.
        self.busy_steps[unused] = self.busy_steps[busy];
        self.idle_steps = 0;
    }

    fn consolidate(&mut self, mut worked: Vec<f64>) {
        let is_calm = self.idle_pair(&worked).is_some();
        self.idle_steps = if is_calm { self.idle_steps + 1 } else { 0 };
        if self.idle_steps < IDLE_STEPS {
            return;
        }

        self.idle_steps = 0;
        while let Some((from, to)) = self.idle_pair(&worked) {
            for connection_group in self.worker_groups(from) {
                connection_group.assign_to(to);
            }
            worked[to] += worked[from];
        }
    }

    /// The worker with the least work and the one with the next least, if they are calm.
    fn idle_pair(&self, worked: &[f64]) -> Option<(usize, usize)> {
        let in_use = self.active_workers();
        let by_work = |one: &&usize, other: &&usize| worked[**one].total_cmp(&worked[**other]);
        let idlest = *in_use.iter().min_by(by_work)?;
        let next = *in_use.iter().filter(|worker| **worker != idlest).min_by(by_work)?;
        (worked[idlest] + worked[next] < IDLE_THRESHOLD).then_some((idlest, next))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const STEPS_A_SECOND: u32 = (1000 / INTERVAL.as_millis()) as u32;

    /// A port whose connections each ask for a part of one worker's time.
    struct Port {
        balancer: Balancer,
        connections: Vec<(Arc<ConnectionGroup>, f64)>,
        workers_max: usize,
    }

    impl Port {
        fn new(workers: usize, demands: &[f64]) -> Self {
            let connection_groups: Vec<_> = (0..workers).map(|_| ConnectionGroup::new(0)).collect();
            let connections =
                connection_groups.iter().cloned().cycle().zip(demands.iter().copied()).collect();
            Self { balancer: Balancer::new(connection_groups), connections, workers_max: workers }
        }

        fn demands(&self) -> Vec<f64> {
            let mut demands = vec![0.0; self.balancer.groups.len()];
            for (connection_group, demand) in &self.connections {
                demands[connection_group.worker()] += demand;
            }
            demands
        }

        /// Runs with a multiple of the demands, and returns the workers in use.
        fn run(&mut self, steps: u32, factor: f64) -> usize {
            for _ in 0..steps {
                let utilization =
                    self.demands().iter().map(|demand| (demand * factor).min(1.0)).collect();
                if self.balancer.can_rebalance() {
                    self.balancer
                        .rebalance(&LoadSample { utilization, workers_max: self.workers_max });
                }
            }
            self.balancer.active_workers().len()
        }

        fn workers(&self) -> Vec<usize> {
            self.balancer.groups.iter().map(|connection_group| connection_group.worker()).collect()
        }
    }

    #[test]
    fn a_pool_spreads_within_a_second_and_gathers_after_two() {
        for (demand, workers) in [(0.8, 1), (1.2, 2), (3.0, 4), (20.0, 8)] {
            let mut port = Port::new(8, &[1.0 / 48.0; 48]);
            assert_eq!(port.run(100, 0.0), 1);
            // The load may begin too late for the first step.
            assert_eq!(port.run(STEPS_A_SECOND - 1, demand), workers);
            assert_eq!(port.run(100, demand), workers);
            assert_eq!(port.run(2 * STEPS_A_SECOND, 0.5), 1);
        }
    }

    #[test]
    fn short_peaks_and_short_pauses_move_nothing() {
        let mut port = Port::new(8, &[1.0 / 48.0; 48]);
        for _ in 0..20 {
            assert_eq!([port.run(1, 5.0), port.run(1, 0.7)], [1, 1]);
        }
        for _ in 0..20 {
            assert_eq!([port.run(STEPS_A_SECOND, 1.2), port.run(STEPS_A_SECOND, 0.0)], [2, 2]);
        }
    }

    #[test]
    fn no_worker_starts_that_has_no_connection_or_no_processor() {
        assert_eq!(Port::new(8, &[2.0]).run(100, 1.0), 1);
        assert_eq!(Port::new(8, &[2.0; 3]).run(100, 1.0), 3);
        assert_eq!(Port { workers_max: 3, ..Port::new(8, &[2.0; 8]) }.run(100, 1.0), 3);
    }

    proptest! {
        #[test]
        fn any_load_that_varies_by_a_fifth_comes_to_rest_where_workers_keep_up(
            workers in 1_usize..20,
            demands in prop::collection::vec(prop_oneof![4 => 0.0..0.05, 1 => 0.0..1.5], 0..60),
            noise in prop::collection::vec((1_u32..15, 0.8..1.2), 20),
        ) {
            let mut port = Port::new(workers, &demands);
            port.run(10 * STEPS_A_SECOND, 1.2);
            port.run(10 * STEPS_A_SECOND, 0.8);
            let at_rest = port.workers();
            for (steps, factor) in noise {
                port.run(steps, factor);
                prop_assert_eq!(&port.workers(), &at_rest);
            }

            for (worker, demand) in port.demands().into_iter().enumerate() {
                prop_assert!(demand < BUSY_THRESHOLD || !port.balancer.can_split(worker));
            }
            prop_assert_eq!(port.run(2 * STEPS_A_SECOND, 0.0), 1);
        }
    }
}
