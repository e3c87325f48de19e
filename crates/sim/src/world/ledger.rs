//! The part of the world for runs in which the callers' ledger judges the totals.

use std::sync::atomic::Ordering;

use tollkeeper_cluster::Host;
use tollkeeper_engine::billing::totals::{Cause, Window, seconds_of};
use tollkeeper_engine::billing::totals_store::Totals;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::table::Footprint;
use tollkeeper_engine::time::{Nanos, SECOND, UtcTime};

use crate::buyers::{Buyers, PATHS, USERS, charges_of};
use crate::clock::WALL_AT_FIRST;
use crate::faults::{Fault, Planned, Weather, outage_plan};
use crate::invariants::ledger::{Entry, Row};
use crate::invariants::totals::WrongTotal;

use super::{FAULTS_FROM, FAULTS_UNTIL, REPORTS_ARRIVE, World};

pub(super) const DAY: u32 = 86_400;

/// These leave no gap, unless requests pass uncounted.
const MILD: [Fault; 5] =
    [Fault::Restart, Fault::PauseLeader, Fault::Pause, Fault::Reset, Fault::Policy];

/// So many ticks after the last request, all arrears are paid and all lost shareholders are written
/// off.
const SETTLED_WITHIN: u64 = 15_000;

impl World {
    /// Adds buyers. In the middle of the run it is midnight.
    pub(super) fn add_buyers(&mut self, seed: u64) {
        let mut oracle = self.oracle.lock().unwrap();
        oracle.private_bytes = Some(8 << 20);
        oracle.has_buyers = true;
        let random = &mut self.random;
        self.plan = match seed % 5 {
            0 => Weather::Storm.plan(random, FAULTS_FROM, FAULTS_UNTIL),
            1 => outage_plan(random, FAULTS_FROM, FAULTS_UNTIL),
            2 => [Fault::Alone, Fault::Restart, Fault::Restart]
                .map(|fault| Planned::new(random.between(FAULTS_FROM, 2500), fault))
                .into(),
            _ => [1000, 2500, 4000].map(|at| Planned::new(at, random.pick(&MILD).unwrap())).into(),
        };
        // Callers could not say to which day a request belongs if the clocks were wrong.
        self.plan.retain(|planned| {
            ![Fault::CrashShareholder, Fault::Step, Fault::StepAll].contains(&planned.fault)
        });
        self.is_mild = seed % 5 >= 3;
        self.buyers = Some(Buyers::new(random.fork()));
        let day = u64::from(DAY) * SECOND;
        let offset = day - WALL_AT_FIRST % day - random.between(2 * SECOND, 4 * SECOND);
        self.nodes.iter().for_each(|node| node.wall_offset.store(offset as i64, Ordering::Relaxed));
    }

    /// Adds buyers, for whose counters and totals there is often no memory.
    pub(super) fn add_buyers_short_of_memory(&mut self, seed: u64) {
        self.add_buyers(seed);
        self.buyers.as_mut().unwrap().is_short_of_memory = true;
    }

    /// Now and then gives each node a maximum of its own: nearly nothing, or plenty.
    pub(super) fn vary_memory(&mut self) {
        if self.tick.is_multiple_of(300) {
            for up in self.nodes.iter().flat_map(|node| &node.up) {
                let max = if self.random.in_thousand(700) { 1000 } else { 1 << 30 };
                up.host.state().set_memory_max(max, Footprint::default());
            }
        }
    }

    /// What the callers' clocks show.
    pub(crate) fn wall(&self) -> UtcTime {
        let offset = self.nodes[0].wall_offset.load(Ordering::Relaxed);
        UtcTime::from_nanos((WALL_AT_FIRST + self.nanos()).saturating_add_signed(offset))
    }

    /// Whether the ports of a running node are open.
    pub(crate) fn is_serving(&self, node: usize) -> bool {
        self.up(node).now().is_some() && !self.up(node).host.service().is_draining()
    }

    /// Notes how far the time of the leader is from that of the callers.
    pub(super) fn note_skew(&mut self) {
        for up in
            self.nodes.iter().filter(|node| node.paused_until.is_none()).flat_map(|node| &node.up)
        {
            if let Some(now) = up
                .now()
                .filter(|_| up.running.raft.is_leader() && up.running.proposals.has_caught_up())
            {
                self.skew = self.skew.max(self.wall() - now.utc).max(now.utc - self.wall());
            }
        }
    }

    fn is_settled(&self) -> bool {
        let shareholders: Vec<_> = self
            .nodes
            .iter()
            .filter_map(|node| node.up.as_ref()?.running.shareholder.id())
            .collect();
        (0..self.nodes.len()).all(|node| {
            self.is_running(node)
                && self.enter(node).host.service().arrears().totals_at_risk().is_empty()
                && self
                    .up(node)
                    .host
                    .state()
                    .registry()
                    .shareholders()
                    .iter()
                    .all(|shareholder| shareholders.contains(&shareholder.id))
        })
    }

    /// Compares the totals of both days with the ledger.
    pub(super) fn check_ledger(&mut self) -> Result<(), WrongTotal> {
        let until = self.tick + SETTLED_WITHIN;
        while !(self.is_settled() && self.buyers.as_ref().unwrap().is_done()) {
            if self.tick > until {
                return Err(WrongTotal("a node still owes the log something".to_owned()));
            }
            (0..100).for_each(|_| self.step(&mut [], false));
        }
        (0..REPORTS_ARRIVE).for_each(|_| self.step(&mut [], false));

        let ledger = core::mem::take(&mut self.buyers.as_mut().unwrap().ledger);
        for (path, user) in PATHS.into_iter().flat_map(|path| USERS.map(|user| (path, user))) {
            let entries: Vec<Entry> = ledger
                .iter()
                .copied()
                .filter(|entry| (entry.path, entry.user) == (path, user))
                .collect();
            let charges = charges_of(self.enter(0).host.service(), path, user);
            self.check_customer(path, &charges, &entries)
                .map_err(|WrongTotal(why)| WrongTotal(format!("{user:?} on {path}: {why}")))?;
        }
        Ok(())
    }

    fn check_customer(
        &mut self,
        path: &str,
        charges: &[Charge],
        entries: &[Entry],
    ) -> Result<(), WrongTotal> {
        let midnight = seconds_of(self.wall()) / DAY * DAY;
        let days =
            [midnight - DAY, midnight].map(|opens_at| Window { opens_at, ends_at: opens_at + DAY });
        let totals = self.up(0).host.state().totals();
        if let [_, overage] = charges
            && days
                .iter()
                .any(|day| row(totals, &[*overage], &[*day]).units > overage.quota.limit() as i64)
        {
            return Err(WrongTotal("the overage is beyond its ceiling".to_owned()));
        }

        // A follower's time lags behind its leader's by the way of an entry.
        let skew = Nanos::new(self.skew.get() + SECOND / 4);
        row(totals, charges, &days).check(entries, skew)?;
        let may_lack_memory = self.buyers.as_ref().unwrap().is_short_of_memory && path != "/deny";
        let is_needed = |cause| match cause {
            Cause::NoCapacity => may_lack_memory,
            Cause::Uncounted => path == "/allow",
            Cause::InDoubt => entries.iter().any(|entry| entry.is_contradicted),
            _ => false,
        };
        for row in days.map(|day| row(totals, charges, &[day])) {
            row.check(entries, skew)?;
            if !may_lack_memory && row.gaps.iter().any(|gap| gap.cause == Cause::NoCapacity) {
                return Err(WrongTotal(format!("a lack of memory has left a gap in {row:?}")));
            }
            if self.is_mild && !row.gaps.iter().all(|gap| is_needed(gap.cause)) {
                return Err(WrongTotal(format!("mild faults have left a gap in {row:?}")));
            }
            self.tally.finals += 1;
            self.tally.with_gaps += u64::from(!row.gaps.is_empty());
        }
        Ok(())
    }
}

/// The sum of the totals that these charges have in these days.
pub(super) fn row(totals: &Totals, charges: &[Charge], days: &[Window]) -> Row {
    let head = totals.head();
    let window = Window { opens_at: days[0].opens_at, ends_at: days[days.len() - 1].ends_at };
    let mut row = Row { window, units: 0, gaps: Vec::new() };
    for (charge, day) in
        charges.iter().flat_map(|charge| days.iter().map(move |day| (charge, *day)))
    {
        let series = &head.series[&totals.series_of(charge.limit).unwrap()];
        row.gaps.extend(series.gaps(day));
        if totals.with_customer(charge.key, |customer| customer.units(day)).flatten().is_none() {
            // An export lists these for the customers who have no row.
            row.gaps.extend(series.record.refused.within(day));
            row.gaps.extend(series.record.refused_strangers.within(day));
        }
        totals.with_customer(charge.key, |customer| {
            // A refund for a day without a total is carried to the next one.
            let next = Window { opens_at: day.ends_at, ends_at: day.ends_at + DAY };
            row.units +=
                customer.units(day).unwrap_or(0) - customer.carried(day) + customer.carried(next);
            row.gaps.extend(customer.own_gaps(day));
        });
    }
    row
}
