//! The part of the world for runs with plans.

use tollkeeper_cluster::Host;
use tollkeeper_engine::billing::totals::{Window, seconds_of};

use crate::faults::Fault;
use crate::invariants::calculator::Parts;
use crate::invariants::price_list::Bill;
use crate::invariants::totals::WrongTotal;
use crate::node::RunningNode;
use crate::payers::charges_of;
use crate::subscribers::Subscriber;
use crate::tariff::Product;

use super::World;
use super::ledger::{DAY, row};

const SUBSCRIBERS: usize = 6;

/// The ticks between two changes of the price.
const PRICE_LASTS: u64 = 700;

impl World {
    /// Adds subscribers in place of buyers, with the same faults and the same midnight.
    pub(super) fn add_subscribers(&mut self, seed: u64) {
        self.add_buyers(seed);
        self.buyers = None;
        self.oracle.lock().unwrap().has_subscribers = true;

        let midnight = seconds_of(self.wall()).next_multiple_of(DAY);
        for number in 0..SUBSCRIBERS {
            self.subscribers.push(Subscriber::new(number, self.random.fork(), midnight));
        }
    }

    pub(super) fn step_subscribers(&mut self, asks: bool) {
        let mut subscribers = core::mem::take(&mut self.subscribers);
        if asks && !subscribers.is_empty() && self.tick.is_multiple_of(PRICE_LASTS) {
            self.fire(Fault::Policy);
        }
        for subscriber in &mut subscribers {
            subscriber.step(self, asks);
        }
        self.subscribers = subscribers;
    }

    /// Whether all nodes run this version. Otherwise totals have the estimates of open calls.
    pub(crate) fn expects_holds(&self) -> bool {
        self.nodes.iter().all(|node| node.protocol.is_none())
    }

    /// Judges a subscriber's bill at the node that has just answered it.
    pub(crate) fn check_step(&mut self, subscriber: &Subscriber, node: usize) {
        let Some(up) = &self.nodes[node].up else { return };
        let checked = bill_of(subscriber, up).and_then(|bill| subscriber.purchases.check(&bill));
        self.oracle.lock().unwrap().require(checked.map_err(|wrong| wrong.0));
        self.tally.judged += 1;
    }

    /// Judges all bills, once all reservations have ended.
    pub(super) fn check_plans(&mut self) -> Result<(), WrongTotal> {
        if !self.subscribers.iter().all(Subscriber::is_done) {
            return Err(WrongTotal("a subscriber gets no answer".to_owned()));
        }
        let running = self.nodes.iter().flat_map(|node| &node.up);
        let up = running.max_by_key(|up| up.running.proposals.applied().log_id).unwrap();

        for subscriber in &self.subscribers {
            let bill = bill_of(subscriber, up)?;
            subscriber.purchases.check(&bill)?;
            self.tally.breakdown = self.tally.breakdown + bill.shown;
            self.tally.overdrawn += subscriber.purchases.calculator.overdrawn;
        }
        Ok(())
    }
}

fn bill_of(subscriber: &Subscriber, up: &RunningNode) -> Result<Bill, WrongTotal> {
    let state = up.host.state();
    let now = up.running.proposals.applied().now;
    let second = seconds_of(now.calendar());
    let links = charges_of(up.host.service(), &Product::default().path(), subscriber.number, now);

    let total = |link: usize, opens_at: u32| {
        let window = Window { opens_at, ends_at: opens_at + DAY };
        u64::try_from(row(state.totals(), &[links[link]], &[window]).units)
            .map_err(|_| WrongTotal("a link has refunded more than it has paid".to_owned()))
    };
    let parts = |day| -> Result<Parts, WrongTotal> {
        Ok(Parts { plan: total(0, day)?, credits: total(1, day)?, overage: total(2, day)? })
    };
    let days = [parts(subscriber.midnight - DAY)?, parts(subscriber.midnight)?];

    let lost = || WrongTotal("a balance is lost".to_owned());
    let balance = state.credits().balance(links[1].key).ok_or_else(lost)?;
    let series = state.totals().series_of(links[1].limit).ok_or_else(lost)?;
    let statement = state.statement(series, links[1].key, now).ok_or_else(lost)?;
    let held = statement.held.iter().map(|draw| draw.units).sum::<u64>() + statement.held_debt;
    Ok(Bill { second, days, balance, shown: statement.balance.breakdown(second), held })
}
