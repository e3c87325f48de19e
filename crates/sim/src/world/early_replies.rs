//! The `EarlyReplies` scenario, in which the leader replies to Redis writes before they are
//! committed.

use tollkeeper_cluster::Host;

use crate::faults::{EARLY_REPLY_FAULTS, Fault, PlannedFault};
use crate::invariants::early_replies;
use crate::writers::{LIST_KEY, Writer};

use super::{FAULTS_FROM, FAULTS_UNTIL, World};

const WRITERS: usize = 6;

/// Enough time, without faults or requests, for all writes to reach all nodes.
const REPLICATION_TICKS: u64 = 400;

impl World {
    /// Sets up the scenario. In every third run no leader fails, so writes may be lost only if a
    /// pause outlasts the lease.
    pub(super) fn add_writers(&mut self, seed: u64) {
        self.nodes.iter_mut().for_each(|node| node.replies_early = true);
        self.writers = (0..WRITERS).map(|_| Writer::new(self.random.fork())).collect();
        self.is_mild = seed.is_multiple_of(3);

        if self.is_mild {
            let mut faults = EARLY_REPLY_FAULTS;
            self.random.shuffle(&mut faults);
            let ticks = (FAULTS_FROM + 300..).step_by(1000);
            return self.fault_plan =
                ticks.zip(faults).map(|(at, fault)| PlannedFault::new(at, fault)).collect();
        }
        // With the full plan, there would seldom be a leader.
        let kept = self.random.between(100, 700);
        self.fault_plan.retain(|_| self.random.chance_per_mille(kept));
        let more = [Fault::DiskHangs, Fault::IsolateLeader, Fault::PauseLeader, Fault::CrashLeader];
        for fault in EARLY_REPLY_FAULTS.into_iter().chain(more) {
            let at = self.random.between(FAULTS_FROM, FAULTS_UNTIL * 2 / 3);
            self.fault_plan
                .extend(self.random.chance_per_mille(450).then_some(PlannedFault::new(at, fault)));
        }
    }

    pub(crate) fn is_paused(&self, node: usize) -> bool {
        self.nodes[node].paused_until.is_some_and(|until| until > self.tick)
    }

    pub(super) fn check_writes(&mut self) -> Result<(), String> {
        (0..REPLICATION_TICKS).for_each(|_| self.step(&mut [], false));
        let running = self.nodes.iter().flat_map(|node| &node.process);
        let up = running.max_by_key(|up| up.cluster_node.proposals.applied().log_id).unwrap();
        let last_term = up.cluster_node.proposals.applied().leader().unwrap().term;

        let store = up.host.state().store();
        let value = store
            .get(store.location(0, LIST_KEY), 0, LIST_KEY)
            .and_then(|entry| entry.value().ok());
        let items = value.map(|value| value.items).unwrap_or_default();
        let list: Vec<usize> = (0..items.len())
            .flat_map(|index| items.get(index))
            .map(|entry| str::from_utf8(entry).unwrap().parse().unwrap())
            .collect();

        let has_failed = |term| !self.is_mild || self.expired_lease_term == Some(term);
        let may_lose = |term| has_failed(term) && term < last_term;
        self.tally.lost_writes = early_replies::check(&self.writes, &list, may_lose)?;
        Ok(())
    }
}
