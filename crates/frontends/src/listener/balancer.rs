//! Assigns a port's [`ConnectionGroup`]s to as few workers as can handle the load.
//!
//! A lightly loaded worker sleeps between requests, and waking it costs more than a check.
//! Spreading connections over all workers is therefore wasteful until one worker is saturated. All
//! groups start on one worker. The balancer moves half of a busy worker's groups to an unused
//! worker, and merges workers that stay mostly idle.
//!
//! This module does no I/O and reads no clock.

use std::sync::Arc;
use std::time::Duration;

use super::connection_group::ConnectionGroup;

/// The time between two balancing steps.
pub(super) const INTERVAL: Duration = Duration::from_millis(200);

/// The utilization at which a worker counts as busy.
pub(super) const BUSY_THRESHOLD: f64 = 0.85;

/// A worker is split after being busy for this many consecutive steps.
const BUSY_STEPS: u32 = 2;

/// Two workers can be merged if their combined utilization is below this. It is well below
/// `BUSY_THRESHOLD`, so that a steady load causes no oscillation.
const IDLE_THRESHOLD: f64 = 0.55;

/// Workers are merged once a merge has been possible for this many consecutive steps.
const IDLE_STEPS: u32 = 10;

#[derive(Clone, Debug)]
pub(super) struct LoadSample {
    /// For each worker, the fraction of the last interval that it spent working.
    pub(super) utilization: Vec<f64>,
    /// No worker is split once this many are active, because more would only compete for CPUs with
    /// each other or with the clients.
    pub(super) workers_max: usize,
}

pub(super) struct Balancer {
    /// As many groups as there are workers.
    groups: Vec<Arc<ConnectionGroup>>,
    /// For each worker, the number of consecutive steps in which it was busy.
    busy_steps: Vec<u32>,
    /// The number of consecutive steps in which a merge was possible.
    idle_steps: u32,
}

impl Balancer {
    pub(super) fn new(groups: Vec<Arc<ConnectionGroup>>) -> Self {
        Self { busy_steps: vec![0; groups.len()], idle_steps: 0, groups }
    }

    pub(super) fn groups(&self) -> &[Arc<ConnectionGroup>] {
        &self.groups
    }

    /// Returns the workers that have at least one group.
    pub(super) fn active_workers(&self) -> Vec<usize> {
        let mut has_group = vec![false; self.groups.len()];
        for connection_group in &self.groups {
            has_group[connection_group.worker()] = true;
        }
        (0..has_group.len()).filter(|worker| has_group[*worker]).collect()
    }

    /// Returns whether any load could cause a split or a merge. If not, the load need not be
    /// measured.
    pub(super) fn can_rebalance(&self) -> bool {
        let first = self.groups[0].worker();
        self.groups.iter().any(|connection_group| connection_group.worker() != first)
            || self.can_split(first)
    }

    /// Runs one balancing step.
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

    /// Moves every second group of the worker `busy` to an unused worker, if one is available.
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
        // If its half is still too much, the new worker splits at the very next step.
        self.busy_steps[unused] = self.busy_steps[busy];
        self.idle_steps = 0;
    }

    /// Merges idle workers after `IDLE_STEPS` steps. `utilization` is each worker's utilization.
    fn consolidate(&mut self, mut utilization: Vec<f64>) {
        let can_merge = self.idle_pair(&utilization).is_some();
        self.idle_steps = if can_merge { self.idle_steps + 1 } else { 0 };
        if self.idle_steps < IDLE_STEPS {
            return;
        }

        self.idle_steps = 0;
        while let Some((from, to)) = self.idle_pair(&utilization) {
            for connection_group in self.worker_groups(from) {
                connection_group.assign_to(to);
            }
            utilization[to] += utilization[from];
        }
    }

    /// Returns the two least utilized active workers, the idler one first, if they can be merged.
    fn idle_pair(&self, utilization: &[f64]) -> Option<(usize, usize)> {
        let in_use = self.active_workers();
        let by_utilization =
            |one: &&usize, other: &&usize| utilization[**one].total_cmp(&utilization[**other]);
        let idlest = *in_use.iter().min_by(by_utilization)?;
        let next = *in_use.iter().filter(|worker| **worker != idlest).min_by(by_utilization)?;
        (utilization[idlest] + utilization[next] < IDLE_THRESHOLD).then_some((idlest, next))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const STEPS_A_SECOND: u32 = (1000 / INTERVAL.as_millis()) as u32;

    /// A port whose connections each need a fraction of one worker's time.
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
    fn no_worker_starts_that_has_no_connection_or_no_cpu() {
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
