//! The part of the world for runs with plans.

use tollkeeper_cluster::Host;
use tollkeeper_engine::totals::{Window, seconds_of};

use crate::invariants::price_list::Parts;
use crate::invariants::totals::WrongTotal;
use crate::payers::charges_of;
use crate::subscribers::Subscriber;

use super::World;
use super::ledger::{DAY, row};

const SUBSCRIBERS: usize = 6;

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

    /// Compares the totals of both days, and the books, with what the subscribers were told.
    pub(super) fn check_plans(&mut self) -> Result<(), WrongTotal> {
        if !self.subscribers.iter().all(Subscriber::is_done) {
            return Err(WrongTotal("a subscriber gets no answer".to_owned()));
        }
        let midnight = seconds_of(self.wall()) / DAY * DAY;
        let windows =
            [midnight - DAY, midnight].map(|opens_at| Window { opens_at, ends_at: opens_at + DAY });
        let running = self.nodes.iter().flat_map(|node| &node.up);
        let up = running.max_by_key(|up| up.running.proposals.applied().log_id).unwrap();
        let state = up.host.state();
        let now = up.running.proposals.applied().now;

        for subscriber in &self.subscribers {
            let links = charges_of(up.host.service(), "/", subscriber.number, now);
            let days = windows.map(|window| Parts {
                plan: row(state.totals(), &[links[0]], &[window]).units,
                credits: row(state.totals(), &[links[1]], &[window]).units,
                overage: row(state.totals(), &[links[2]], &[window]).units,
            });
            let balance = state.credits().balances().get(links[1].key).cloned();
            let balance = balance.ok_or_else(|| WrongTotal("a balance is lost".to_owned()))?;
            let included = links[0].quota.limit().cast_signed();
            let second = seconds_of(now.calendar());
            subscriber.purchases.check(&days, included, &balance, second)?;

            self.tally.ledger = self.tally.ledger + balance.ledger(second);
        }
        Ok(())
    }
}
