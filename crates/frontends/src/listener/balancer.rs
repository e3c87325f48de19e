//! Gives the [`Lane`]s of a port to as few workers as keep up. A worker with little to do sleeps
//! between its requests, and to wake it costs more than a check. This file reads no clock.

use std::sync::Arc;
use std::time::Duration;

use super::lanes::Lane;

/// How often the load is measured.
pub(super) const STEP: Duration = Duration::from_millis(200);

/// A worker is busy if it works for this part of the time.
pub(super) const BUSY: f64 = 0.85;

/// A worker gives lanes away after it has been busy for so many steps in a row.
const BUSY_STEPS: u32 = 2;

/// Two workers are calm if together they work for less than this part of the time. It is far below
/// [`BUSY`], so that a steady load moves nothing back and forth.
const CALM: f64 = 0.55;

/// Lanes gather after two workers have been calm for so many steps in a row.
const CALM_STEPS: u32 = 10;

/// What was measured during one step.
#[derive(Clone, Debug)]
pub(super) struct Load {
    /// For each worker, the part of the time in which it has worked.
    pub(super) worked: Vec<f64>,
    /// More workers than this would only take a processor from each other, or from their clients.
    pub(super) workers_max: usize,
}

/// The lanes of a port, and what it remembers of their load.
pub(super) struct Balancer {
    lanes: Vec<Arc<Lane>>,
    /// For each worker, for how many steps it has been busy.
    busy_steps: Vec<u32>,
    calm_steps: u32,
}

impl Balancer {
    pub(super) fn new(lanes: Vec<Arc<Lane>>) -> Self {
        Self { busy_steps: vec![0; lanes.len()], calm_steps: 0, lanes }
    }

    pub(super) fn lanes(&self) -> &[Arc<Lane>] {
        &self.lanes
    }

    /// The workers that have a lane.
    pub(super) fn in_use(&self) -> Vec<usize> {
        let mut has_lane = vec![false; self.lanes.len()];
        for lane in &self.lanes {
            has_lane[lane.worker()] = true;
        }
        (0..has_lane.len()).filter(|worker| has_lane[*worker]).collect()
    }

    /// Whether any load could change anything. If not, nobody need measure it.
    pub(super) fn has_choice(&self) -> bool {
        let first = self.lanes[0].worker();
        self.lanes.iter().any(|lane| lane.worker() != first) || self.can_split(first)
    }

    /// Moves lanes by the load of one more step.
    pub(super) fn step(&mut self, load: &Load) {
        for (steps, worked) in self.busy_steps.iter_mut().zip(&load.worked) {
            *steps = if *worked >= BUSY { steps.saturating_add(1) } else { 0 };
        }

        self.gather(load.worked.clone());
        for worker in self.in_use() {
            if self.busy_steps[worker] >= BUSY_STEPS && self.can_split(worker) {
                self.split(worker, load.workers_max);
            }
        }
    }

    fn lanes_of(&self, worker: usize) -> impl Iterator<Item = &Arc<Lane>> {
        self.lanes.iter().filter(move |lane| lane.worker() == worker)
    }

    fn can_split(&self, worker: usize) -> bool {
        self.lanes_of(worker).filter(|lane| lane.has_connections()).count() > 1
    }

    /// Gives every second lane of a worker to one that has none.
    fn split(&mut self, busy: usize, workers_max: usize) {
        let in_use = self.in_use();
        let unused = (0..self.lanes.len()).find(|worker| !in_use.contains(worker));
        let Some(unused) = unused.filter(|_| in_use.len() < workers_max) else { return };

        let (occupied, empty): (Vec<_>, Vec<_>) =
            self.lanes_of(busy).partition(|lane| lane.has_connections());
        for lane in occupied.iter().chain(&empty).skip(1).step_by(2) {
            lane.give_to(unused);
        }
        // If its half is too much as well, it splits at the next step.
        self.busy_steps[unused] = self.busy_steps[busy];
        self.calm_steps = 0;
    }

    fn gather(&mut self, mut worked: Vec<f64>) {
        let is_calm = self.calm_pair(&worked).is_some();
        self.calm_steps = if is_calm { self.calm_steps + 1 } else { 0 };
        if self.calm_steps < CALM_STEPS {
            return;
        }

        self.calm_steps = 0;
        while let Some((from, to)) = self.calm_pair(&worked) {
            for lane in self.lanes_of(from) {
                lane.give_to(to);
            }
            worked[to] += worked[from];
        }
    }

    /// The worker with the least work and the one with the next least, if they are calm.
    fn calm_pair(&self, worked: &[f64]) -> Option<(usize, usize)> {
        let in_use = self.in_use();
        let by_work = |one: &&usize, other: &&usize| worked[**one].total_cmp(&worked[**other]);
        let least = *in_use.iter().min_by(by_work)?;
        let next = *in_use.iter().filter(|worker| **worker != least).min_by(by_work)?;
        (worked[least] + worked[next] < CALM).then_some((least, next))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const STEPS_A_SECOND: u32 = (1000 / STEP.as_millis()) as u32;

    /// A port whose connections each ask for a part of one worker's time.
    struct Port {
        balancer: Balancer,
        connections: Vec<(Arc<Lane>, f64)>,
        workers_max: usize,
    }

    impl Port {
        fn new(workers: usize, demands: &[f64]) -> Self {
            let lanes: Vec<_> = (0..workers).map(|_| Lane::new(0)).collect();
            let connections = lanes.iter().cloned().cycle().zip(demands.iter().copied()).collect();
            Self { balancer: Balancer::new(lanes), connections, workers_max: workers }
        }

        fn demands(&self) -> Vec<f64> {
            let mut demands = vec![0.0; self.balancer.lanes.len()];
            for (lane, demand) in &self.connections {
                demands[lane.worker()] += demand;
            }
            demands
        }

        /// Runs with a multiple of the demands, and returns the workers in use.
        fn run(&mut self, steps: u32, factor: f64) -> usize {
            for _ in 0..steps {
                let worked = self.demands().iter().map(|it| (it * factor).min(1.0)).collect();
                if self.balancer.has_choice() {
                    self.balancer.step(&Load { worked, workers_max: self.workers_max });
                }
            }
            self.balancer.in_use().len()
        }

        fn workers(&self) -> Vec<usize> {
            self.balancer.lanes.iter().map(|lane| lane.worker()).collect()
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
                prop_assert!(demand < BUSY || !port.balancer.can_split(worker));
            }
            prop_assert_eq!(port.run(2 * STEPS_A_SECOND, 0.0), 1);
        }
    }
}
