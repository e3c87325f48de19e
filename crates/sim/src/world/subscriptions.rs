//! The `Plans` scenario, which compares each subscriber's bill with a reference model after every
//! request.

use tollkeeper_cluster::Host;
use tollkeeper_engine::billing::totals::{Window, to_epoch_secs};

use crate::faults::Fault;
use crate::invariants::billing_model::LinkUnits;
use crate::invariants::bills::Bill;
use crate::invariants::totals::TotalsViolation;
use crate::node::RunningNode;
use crate::pricing::Product;
use crate::subscribers::Subscriber;
use crate::totals_clients::resolve_charges;

use super::World;
use super::ledger::{DAY, totals_row};

const SUBSCRIBERS: usize = 6;

const PRICE_CHANGE_TICKS: u64 = 700;

impl World {
    /// Sets up the scenario, with the same faults and start time as `Bills`.
    pub(super) fn add_subscribers(&mut self, seed: u64) {
        self.add_ledger_clients(seed);
        self.ledger_clients = None;
        self.oracle.lock().unwrap().has_subscribers = true;

        let midnight = to_epoch_secs(self.wall_time()).next_multiple_of(DAY);
        for number in 0..SUBSCRIBERS {
            self.subscribers.push(Subscriber::new(number, self.random.fork(), midnight));
        }
    }

    pub(super) fn step_subscribers(&mut self, may_send: bool) {
        let mut subscribers = core::mem::take(&mut self.subscribers);
        if may_send && !subscribers.is_empty() && self.tick.is_multiple_of(PRICE_CHANGE_TICKS) {
            self.inject(Fault::Policy);
        }
        for subscriber in &mut subscribers {
            subscriber.step(self, may_send);
        }
        self.subscribers = subscribers;
    }

    /// Checks a subscriber's bill at the node that has just replied to the subscriber.
    pub(crate) fn check_bill(&mut self, subscriber: &Subscriber, node: usize) {
        let Some(process) = &self.nodes[node].process else { return };
        let checked = read_bill(subscriber, process).and_then(|bill| subscriber.model.check(&bill));
        self.oracle.lock().unwrap().require(checked.map_err(|wrong| wrong.0));
        self.tally.bills_checked += 1;
    }

    pub(super) fn check_plans(&mut self) -> Result<(), TotalsViolation> {
        if !self.subscribers.iter().all(Subscriber::is_done) {
            return Err(TotalsViolation("a subscriber gets no answer".to_owned()));
        }
        let running = self.nodes.iter().flat_map(|node| &node.process);
        let up = running.max_by_key(|up| up.cluster_node.proposals.applied().log_id).unwrap();

        for subscriber in &self.subscribers {
            let bill = read_bill(subscriber, up)?;
            subscriber.model.check(&bill)?;
            self.tally.breakdown = self.tally.breakdown + bill.statement_sum;
            self.tally.overdrawn += subscriber.model.billing.overdrawn;
        }
        Ok(())
    }
}

fn read_bill(subscriber: &Subscriber, up: &RunningNode) -> Result<Bill, TotalsViolation> {
    let state = up.host.state();
    let now = up.cluster_node.proposals.applied().now;
    let second = to_epoch_secs(now.calendar());
    let links =
        resolve_charges(up.host.service(), &Product::default().path(), subscriber.number, now);

    let total = |link: usize, opens_at: u32| {
        let window = Window { opens_at, ends_at: opens_at + DAY };
        u64::try_from(totals_row(state.totals(), &[links[link]], &[window]).units)
            .map_err(|_| TotalsViolation("a link has refunded more than it has paid".to_owned()))
    };
    let link_units = |day| -> Result<LinkUnits, TotalsViolation> {
        Ok(LinkUnits { plan: total(0, day)?, credits: total(1, day)?, overage: total(2, day)? })
    };
    let days = [link_units(subscriber.midnight - DAY)?, link_units(subscriber.midnight)?];

    let lost = || TotalsViolation("a balance is lost".to_owned());
    let balance = state.credits().balance(links[1].key).ok_or_else(lost)?;
    let series = state.totals().series_of(links[1].limit).ok_or_else(lost)?;
    let statement = state.statement(series, links[1].key, now).ok_or_else(lost)?;
    let held = statement.held.iter().map(|draw| draw.units).sum::<u64>() + statement.held_debt;
    Ok(Bill { second, days, balance, statement_sum: statement.balance.breakdown(second), held })
}
