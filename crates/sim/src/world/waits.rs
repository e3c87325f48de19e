//! The `Waits` scenario, in which checks wait for permits.

use tollkeeper_engine::time::Nanos;

use crate::clients::policy_change;
use crate::clock::TICK_NANOS;
use crate::faults::{Fault, PlannedFault, outage_plan};
use crate::limits::LEASE;
use crate::random::seed_thread;
use crate::wait_calls::{Check, Frontend, STEADY_POLICY};
use crate::wait_clients::WaitClients;

use super::{FAULTS_FROM, FAULTS_UNTIL, World};

/// Enough time for an attempt that its caller has given up on to be applied, or to be dropped.
const IN_DOUBT_TICKS: u64 = 500;

impl World {
    /// Sets up the scenario. Every run goes through all policy versions, and one in four has no other
    /// fault. In every third run, HTTP checks have a decision timeout.
    pub(super) fn add_wait_clients(&mut self, seed: u64) {
        let mut oracle = self.oracle.lock().unwrap();
        (oracle.has_waiters, oracle.fallback_bytes) = (true, Some(8 << 20));
        oracle.decision_timeout = seed.is_multiple_of(3).then_some(Nanos::from_millis(250));
        drop(oracle);

        self.is_mild = seed.is_multiple_of(4);
        match seed % 4 {
            1 => {}
            // Slow links leave many attempts in doubt.
            2 => {
                let ticks = (FAULTS_FROM..FAULTS_UNTIL).step_by(500);
                self.fault_plan = ticks.map(|at| PlannedFault::new(at, Fault::Latency)).collect();
            }
            3 => self.fault_plan = outage_plan(&mut self.random, FAULTS_FROM, FAULTS_UNTIL),
            _ => self.fault_plan.clear(),
        }
        let failures = [Fault::CrashLeader, Fault::IsolateLeader, Fault::Partition];
        for fault in failures.into_iter().filter(|_| !self.is_mild) {
            let at = self.random.between(FAULTS_FROM, FAULTS_UNTIL - 500);
            self.fault_plan.push(PlannedFault::new(at, fault));
        }
        for change in 0..6 {
            let at = FAULTS_FROM + 700 * change + self.random.below(600);
            self.fault_plan.push(PlannedFault::new(at, Fault::Policy));
        }
        self.wait_clients = Some(WaitClients::new(self.random.fork(), self.is_mild));
    }

    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the term of the last entry that `node` has applied, or 0 if the node is down.
    pub(crate) fn term_at(&self, node: usize) -> u64 {
        let process = self.nodes[node].process.as_ref();
        let leader = process.and_then(|up| up.cluster_node.proposals.applied().leader());
        leader.map_or(0, |leader| leader.term)
    }

    fn idle(&mut self, ticks: u64) {
        (0..ticks).for_each(|_| self.step(&mut [], false));
    }

    pub(super) fn check_waits(&mut self) -> Result<(), String> {
        self.idle(IN_DOUBT_TICKS + LEASE.get() / TICK_NANOS);
        let oracle = self.oracle.lock().unwrap();
        oracle.permits.check()?;
        (0..self.nodes.len())
            .try_for_each(|node| oracle.waits.check(self.enter(node).host.service(), self.is_mild))
    }
}

#[test]
fn waiters_on_a_full_counter_add_no_log_entries() {
    seed_thread(1);
    let mut world = World::new(1, false);
    world.add_wait_clients(4);
    world.fault_plan.clear();
    world.start_cluster();
    world.idle(FAULTS_FROM);
    let leader = world.leader().unwrap();
    let change = policy_change(STEADY_POLICY);
    drop(world.running_node(leader).cluster_node.proposals.submit_change(change));
    world.idle(300);

    let arrive = |world: &mut World, number: usize, cost| {
        let check = Check {
            number: 0,
            frontend: [Frontend::Http, Frontend::Envoy, Frontend::Binary][number % 3],
            cost,
            counts_denials: number.is_multiple_of(5),
            timeout_ticks: 60_000,
            leaves_after: None,
            work_ticks: 60_000,
        };
        let mut clients = world.wait_clients.take().unwrap();
        clients.arrive(world, number / 3 % world.node_count(), check);
        world.wait_clients = Some(clients);
    };
    arrive(&mut world, 0, 3);
    world.idle(300);
    (0..200).for_each(|number| arrive(&mut world, number, 1));
    world.idle(500);

    let before = world.applied();
    world.idle(2000);
    let waiters = |node| world.enter(node).host.service().permit_queue().stats().0;
    assert_eq!((0..world.node_count()).map(waiters).sum::<usize>(), 200);
    assert_eq!((world.applied(), world.tally.allowed, world.tally.denied), (before, 1, 0));
    assert_eq!(world.oracle.lock().unwrap().violation, None);
}
