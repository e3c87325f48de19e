//! The `Bills` and `FullMemory` scenarios, which compare usage totals with the callers' ledger.

use std::sync::atomic::Ordering;

use tollkeeper_cluster::Host;
use tollkeeper_engine::billing::totals::{GapCause, Window, to_epoch_secs};
use tollkeeper_engine::billing::totals_store::Totals;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::table::Footprint;
use tollkeeper_engine::time::{Nanos, SECOND, UtcTime};

use crate::clock::INITIAL_WALL_TIME;
use crate::faults::{Fault, FaultLevel, PlannedFault, outage_plan};
use crate::invariants::ledger::{LedgerEntry, TotalsRow};
use crate::invariants::totals::TotalsViolation;
use crate::ledger_clients::{LedgerClients, PATHS, USERS, resolve_charges};
use crate::refund_clients::RefundClients;

use super::{FAULTS_FROM, FAULTS_UNTIL, SHARE_FLUSH_TICKS, World};

pub(super) const DAY: u32 = 86_400;

/// Faults that leave no gap, unless requests are allowed without being counted.
const MILD_FAULTS: [Fault; 5] =
    [Fault::Restart, Fault::PauseLeader, Fault::Pause, Fault::ResetConnections, Fault::Policy];

/// Enough time to flush all deferred writes and write off all lost share holders.
const QUIESCE_TICKS: u64 = 15_000;

impl World {
    pub(super) fn add_ledger_clients(&mut self, seed: u64) {
        let mut oracle = self.oracle.lock().unwrap();
        oracle.fallback_bytes = Some(8 << 20);
        oracle.has_ledger_clients = true;
        let random = &mut self.random;
        self.fault_plan = match seed % 5 {
            0 => FaultLevel::Severe.plan(random, FAULTS_FROM, FAULTS_UNTIL),
            1 => outage_plan(random, FAULTS_FROM, FAULTS_UNTIL),
            2 => [Fault::IsolateUntilWriteOff, Fault::Restart, Fault::Restart]
                .map(|fault| PlannedFault::new(random.between(FAULTS_FROM, 2500), fault))
                .into(),
            _ => [1000, 2500, 4000]
                .map(|at| PlannedFault::new(at, random.pick(&MILD_FAULTS).unwrap()))
                .into(),
        };
        // With wrong clocks, callers could not tell which day a request belongs to.
        self.fault_plan.retain(|planned| {
            ![Fault::CrashShareHolder, Fault::StepClock, Fault::StepAllClocks]
                .contains(&planned.fault)
        });
        self.is_mild = seed % 5 >= 3;
        self.ledger_clients = Some(LedgerClients::new(random.fork()));
        let day = u64::from(DAY) * SECOND;
        // Start a few seconds before midnight.
        let offset = day - INITIAL_WALL_TIME % day - random.between(2 * SECOND, 4 * SECOND);
        self.nodes.iter().for_each(|node| node.wall_offset.store(offset as i64, Ordering::Relaxed));
    }

    pub(super) fn add_ledger_clients_low_memory(&mut self, seed: u64) {
        self.add_ledger_clients(seed);
        self.ledger_clients.as_mut().unwrap().has_memory_pressure = true;
    }

    /// Periodically sets each node's memory budget to either almost nothing or plenty.
    pub(super) fn vary_memory(&mut self) {
        if self.tick.is_multiple_of(300) {
            for process in self.nodes.iter().flat_map(|node| &node.process) {
                let max = if self.random.chance_per_mille(700) { 1000 } else { 1 << 30 };
                process.host.state().set_memory_max(max, Footprint::default());
            }
        }
    }

    /// Returns the clients' wall time, which is that of node 0's system clock.
    pub(crate) fn wall_time(&self) -> UtcTime {
        let offset = self.nodes[0].wall_offset.load(Ordering::Relaxed);
        UtcTime::from_nanos((INITIAL_WALL_TIME + self.nanos()).saturating_add_signed(offset))
    }

    /// Returns whether a running node would have its ports open.
    pub(crate) fn is_serving(&self, node: usize) -> bool {
        self.running_node(node).now().is_some()
            && !self.running_node(node).host.service().is_draining()
    }

    pub(super) fn record_skew(&mut self) {
        for up in self
            .nodes
            .iter()
            .filter(|node| node.paused_until.is_none())
            .flat_map(|node| &node.process)
        {
            if let Some(now) = up.now().filter(|_| {
                up.cluster_node.raft.is_leader() && up.cluster_node.proposals.has_caught_up()
            }) {
                self.skew =
                    self.skew.max(self.wall_time() - now.utc).max(now.utc - self.wall_time());
            }
        }
    }

    /// Returns whether all nodes run, none has deferred writes, and all lost share holders are
    /// written off.
    fn is_quiescent(&self) -> bool {
        let share_holders: Vec<_> = self
            .nodes
            .iter()
            .filter_map(|node| node.process.as_ref()?.cluster_node.share_holder.id())
            .collect();
        (0..self.nodes.len()).all(|node| {
            self.is_running(node)
                && self.enter(node).host.service().deferred_writes().totals_at_risk().is_empty()
                && self
                    .running_node(node)
                    .host
                    .state()
                    .share_registry()
                    .holders()
                    .iter()
                    .all(|share_holder| share_holders.contains(&share_holder.id))
        })
    }

    /// Runs until the clients are done, and every node has applied all deferred writes.
    pub(super) fn await_quiescence(&mut self) -> Result<(), TotalsViolation> {
        let until = self.tick + QUIESCE_TICKS;
        while !(self.is_quiescent()
            && self.ledger_clients.as_ref().is_none_or(LedgerClients::is_done)
            && self.refund_clients.as_ref().is_none_or(RefundClients::is_done))
        {
            if self.tick > until {
                return Err(TotalsViolation("a node still owes the log something".to_owned()));
            }
            (0..100).for_each(|_| self.step(&mut [], false));
        }
        (0..SHARE_FLUSH_TICKS).for_each(|_| self.step(&mut [], false));
        Ok(())
    }

    pub(super) fn check_ledger(&mut self) -> Result<(), TotalsViolation> {
        self.await_quiescence()?;
        let ledger = core::mem::take(&mut self.ledger_clients.as_mut().unwrap().ledger);
        for (path, user) in PATHS.into_iter().flat_map(|path| USERS.map(|user| (path, user))) {
            let entries: Vec<LedgerEntry> = ledger
                .iter()
                .copied()
                .filter(|entry| (entry.path, entry.user) == (path, user))
                .collect();
            let charges = resolve_charges(self.enter(0).host.service(), path, user);
            self.check_customer(path, &charges, &entries).map_err(|TotalsViolation(reason)| {
                TotalsViolation(format!("{user:?} on {path}: {reason}"))
            })?;
        }
        Ok(())
    }

    fn check_customer(
        &mut self,
        path: &str,
        charges: &[Charge],
        entries: &[LedgerEntry],
    ) -> Result<(), TotalsViolation> {
        let midnight = to_epoch_secs(self.wall_time()) / DAY * DAY;
        let days =
            [midnight - DAY, midnight].map(|opens_at| Window { opens_at, ends_at: opens_at + DAY });
        let totals = self.running_node(0).host.state().totals();
        if let [_, overage] = charges
            && days.iter().any(|day| {
                totals_row(totals, &[*overage], &[*day]).units > overage.quota.limit() as i64
            })
        {
            return Err(TotalsViolation("the overage is beyond its ceiling".to_owned()));
        }

        // A follower's time lags behind the leader's by the replication latency.
        let skew = Nanos::new(self.skew.get() + SECOND / 4);
        totals_row(totals, charges, &days).check(entries, skew)?;
        let may_lack_memory =
            self.ledger_clients.as_ref().unwrap().has_memory_pressure && path != "/deny";
        let has_lost_request_in_doubt = self.has_lost_request_in_doubt;
        let is_needed = |cause| match cause {
            GapCause::NoCapacity => may_lack_memory,
            GapCause::Uncounted => path == "/allow",
            GapCause::NodeLost => has_lost_request_in_doubt,
            GapCause::InDoubt => entries.iter().any(|entry| entry.is_contradicted),
            _ => false,
        };
        for row in days.map(|day| totals_row(totals, charges, &[day])) {
            row.check(entries, skew)?;
            if !may_lack_memory && row.gaps.iter().any(|gap| gap.cause == GapCause::NoCapacity) {
                return Err(TotalsViolation(format!("a lack of memory has left a gap in {row:?}")));
            }
            if self.is_mild && !row.gaps.iter().all(|gap| is_needed(gap.cause)) {
                return Err(TotalsViolation(format!("mild faults have left a gap in {row:?}")));
            }
            self.tally.final_totals += 1;
            self.tally.with_gaps += u64::from(!row.gaps.is_empty());
        }
        Ok(())
    }
}

/// Sums the totals of `charges` over `days`, and collects their gaps. Carried corrections count for
/// the day that they correct.
pub(super) fn totals_row(totals: &Totals, charges: &[Charge], days: &[Window]) -> TotalsRow {
    let head = totals.head();
    let window = Window { opens_at: days[0].opens_at, ends_at: days[days.len() - 1].ends_at };
    let mut row = TotalsRow { window, units: 0, gaps: Vec::new() };
    for (charge, day) in
        charges.iter().flat_map(|charge| days.iter().map(move |day| (charge, *day)))
    {
        let series = &head.series[&totals.series_of(charge.limit).unwrap()];
        row.gaps.extend(series.gaps(day));
        if totals.with_customer(charge.key, |customer| customer.units(day)).flatten().is_none() {
            // An export lists these gaps for customers without a row.
            row.gaps.extend(series.record.refused.within(day));
            row.gaps.extend(series.record.refused_unknown.within(day));
        }
        totals.with_customer(charge.key, |customer| {
            // A refund for a day without a total is carried over to the next day.
            let next = Window { opens_at: day.ends_at, ends_at: day.ends_at + DAY };
            row.units +=
                customer.units(day).unwrap_or(0) - customer.carried(day) + customer.carried(next);
            row.gaps.extend(customer.own_gaps(day));
        });
    }
    row
}
