//! The `Totals` scenario, which compares usage totals with what the log has charged.

use std::sync::atomic::Ordering;

use tollkeeper_cluster::Host;
use tollkeeper_engine::time::SECOND;

use crate::clock::INITIAL_WALL_TIME;
use crate::faults::{Fault, FaultLevel, outage_plan};
use crate::invariants::totals::{TotalsViolation, totals_by_day};
use crate::totals_clients::{TotalsClient, resolve_charge};

use super::{FAULTS_FROM, FAULTS_UNTIL, SHARE_FLUSH_TICKS, World};

const TOTALS_CLIENTS: usize = 4;

impl World {
    pub(super) fn add_totals_clients(&mut self, seed: u64) {
        let mut oracle = self.oracle.lock().unwrap();
        (oracle.fallback_bytes, oracle.has_totals_clients) = (Some(8 << 20), true);
        self.fault_plan = match seed % 3 {
            0 => outage_plan(&mut self.random, FAULTS_FROM, FAULTS_UNTIL),
            _ => FaultLevel::Severe.plan(&mut self.random, FAULTS_FROM, FAULTS_UNTIL),
        };
        self.fault_plan.retain(|planned| planned.fault != Fault::CrashShareHolder);
        self.totals_clients = (0..TOTALS_CLIENTS)
            .map(|number| TotalsClient::new(number, self.random.fork()))
            .collect();
        // Start a few seconds before midnight, or before the previous day's totals close.
        let middle = (24 + seed % 2 * 13) * 3600 * SECOND - INITIAL_WALL_TIME % (86_400 * SECOND);
        let offset = middle - self.random.between(2 * SECOND, 4 * SECOND);
        self.nodes.iter().for_each(|node| node.wall_offset.store(offset as i64, Ordering::Relaxed));
    }

    pub(super) fn check_totals(&mut self) -> Result<(), TotalsViolation> {
        (0..2 * SHARE_FLUSH_TICKS).for_each(|_| self.step(&mut [], false));
        let oracle = self.oracle.lock().unwrap();
        let running = || self.nodes.iter().flat_map(|node| &node.process);
        let up = running().max_by_key(|up| up.cluster_node.proposals.applied().log_id).unwrap();
        let (state, now) = (up.host.state(), up.cluster_node.proposals.applied().now);
        oracle.totals.check(state.totals())?;
        (self.tally.charged_late, self.tally.final_totals) =
            (oracle.totals.late_charges, oracle.totals.final_count());
        self.tally.chain_fallbacks = oracle.chains.fallbacks;
        self.tally.written_off = state.share_registry().written_off();
        let charge = |path, totals_client: &TotalsClient| {
            resolve_charge(up.host.service(), path, totals_client.number, now)
        };
        let sum = |path, totals_client: &TotalsClient| {
            totals_by_day(state.totals(), charge(path, totals_client).key).values().sum::<i64>()
        };
        if let Some(totals_client) = self
            .totals_clients
            .iter()
            .find(|totals_client| sum("/paid", totals_client) != totals_client.expected_total)
        {
            let (expected_total, kept) =
                (totals_client.expected_total, sum("/paid", totals_client));
            return Err(TotalsViolation(format!(
                "a payer was told of {expected_total} units, but has {kept}"
            )));
        }
        let series =
            state.totals().series_of(charge("/fast", &self.totals_clients[0]).limit).unwrap();
        let is_running = |id| running().any(|up| up.cluster_node.share_holder.id() == Some(id));
        let may_lack = state.totals().head().series[&series].gaps_without_total().next().is_some()
            || state
                .share_registry()
                .holders()
                .iter()
                .any(|share_holder| !is_running(share_holder.id));
        let kept: i64 =
            self.totals_clients.iter().map(|totals_client| sum("/fast", totals_client)).sum();
        let (requested, allowed) = (oracle.totals.fast_requested, oracle.totals.fast_allowed);
        if kept > requested || kept < allowed && !may_lack {
            return Err(TotalsViolation(format!(
                "{allowed} of {requested} were allowed, but totals have {kept}"
            )));
        }
        Ok(())
    }
}
