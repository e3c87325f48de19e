//! The `Outages` scenario, which checks local fallback.

use tollkeeper_engine::decision::Verdict;

use crate::fallback_clients::FallbackClients;
use crate::faults::outage_plan;
use crate::invariants::local_fallback::{Call, CallResponse, DecidedBy, Incarnation, Violation};
use crate::node::RunningNode;

use super::{FAULTS_FROM, FAULTS_UNTIL, SHARE_FLUSH_TICKS, World};

impl World {
    /// Sets up the scenario. Every third run has so little memory that fallback counters are
    /// evicted.
    pub(super) fn add_fallback_clients(&mut self, seed: u64) {
        self.oracle.lock().unwrap().fallback_bytes =
            Some(if seed.is_multiple_of(3) { 48 << 10 } else { 8 << 20 });
        self.fault_plan = outage_plan(&mut self.random, FAULTS_FROM, FAULTS_UNTIL);
        self.fallback_clients = Some(FallbackClients::new(self.random.fork()));
    }

    pub(crate) fn is_running(&self, node: usize) -> bool {
        self.nodes[node].process.is_some() && self.nodes[node].paused_until.is_none()
    }

    /// Returns the node after installing its clock, so that the caller can call into its service.
    pub(crate) fn enter(&self, node: usize) -> &RunningNode {
        self.running_node(node).install_clock();
        self.running_node(node)
    }

    pub(crate) fn record_response(
        &mut self,
        call: &Call,
        incarnation: Incarnation,
        answer: CallResponse,
        is_final: bool,
    ) {
        let is_allowed = answer.verdict == Some(Verdict::Allow);
        self.tally.allowed += u64::from(is_allowed);
        self.tally.denied += u64::from(answer.verdict == Some(Verdict::Deny));
        self.tally.from_share += u64::from(answer.decided_by == DecidedBy::Share);
        self.tally.local_fallbacks += u64::from(answer.decided_by == DecidedBy::LocalFallback);
        if answer.decided_by == DecidedBy::Log && is_allowed {
            self.record_decision(incarnation.0, call.called_at);
        }
        let (now, mut oracle) = (self.nanos(), self.oracle.lock().unwrap());
        let words =
            [9, call.number, incarnation.0 as u64, answer.decided_by as u64, is_allowed.into()];
        oracle.record_event(|| format!("{call:?} hears from {incarnation:?}: {answer:?}"), &words);
        let checked = oracle.local_fallback.on_response(call, incarnation, answer, is_final, now);
        oracle.require(checked.map_err(|Violation(reason)| reason));
    }

    /// Checks the local decisions, after leaving time to reconcile them with the log.
    pub(super) fn check_local_fallback(&mut self) -> Result<(), Violation> {
        (0..2 * SHARE_FLUSH_TICKS).for_each(|_| self.step(&mut [], false));
        let oracle = self.oracle.lock().unwrap();
        oracle.local_fallback.check_bound()?;
        for node in &self.nodes {
            let Some(process) = &node.process else { continue };
            let stats = process.host.service().local_fallback().stats();
            self.tally.charged_late += stats.charged;
            self.tally.evicted += stats.evicted;
            oracle.local_fallback.check_incarnation((node.number, node.boot), stats)?;
        }
        Ok(())
    }
}
