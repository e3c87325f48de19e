//! Determines which of a customer's counters would pay for the next request.
//!
//! An exhausted counter in a fallback chain does not mean that the customer is denied, so usage
//! reports show each counter's role.

use tollkeeper_engine::chain;
use tollkeeper_engine::charge::{ChainPosition, Charge, ChargeOn, CostSharing};
use tollkeeper_engine::decision::Reading;

use crate::runtime::handle::limits::Limits;
use crate::runtime::inspect::usage::CounterUsage;
use crate::runtime::limit::Limit;

/// The part that a counter would play in the customer's next request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CounterRole {
    /// The counter neither pays nor denies, because another link decides or no chain reaches it.
    Standby,
    /// The counter is not in a chain, or is the link that would deny the request.
    Decides,
    /// The counter is the link that would pay.
    Pays,
}

impl Limits {
    /// Returns the role of each counter in `usages`. `readings` is parallel to `usages`, with
    /// `None` for an unknown reading.
    pub fn roles(&self, usages: &[CounterUsage], readings: &[Option<Reading>]) -> Vec<CounterRole> {
        let limits = usages.iter().map(|counter| &self[usize::from(counter.limit)]);
        let counters = CustomerCounters { limits: limits.collect(), usages, readings };

        let mut roles = Vec::new();
        for limit in &counters.limits {
            roles.push(if limit.chain.is_in_chain() {
                CounterRole::Standby
            } else {
                CounterRole::Decides
            });
        }

        for (position, limit) in counters.limits.iter().enumerate() {
            if limit.chain.is_in_chain() && !limit.chain.is_fallback {
                counters.chain_from(position).raise_roles(&mut roles);
            }
        }
        roles
    }
}

/// The counters of one customer, as parallel lists.
struct CustomerCounters<'a> {
    limits: Vec<&'a Limit>,
    usages: &'a [CounterUsage],
    readings: &'a [Option<Reading>],
}

/// The charges and readings of one chain, for a hypothetical request of cost 1.
#[derive(Default)]
struct ChainDryRun {
    /// The index of each charge in [`CustomerCounters::usages`].
    positions: Vec<usize>,
    charges: Vec<Charge>,
    readings: Vec<Reading>,
}

impl CustomerCounters<'_> {
    /// Collects the readable counters of the chain that starts at the position `first_link`.
    fn chain_from(&self, first_link: usize) -> ChainDryRun {
        let mut chain_dry_run = ChainDryRun::default();
        let mut next = Some(self.limits[first_link].number);

        for rank in 0..chain::LINKS_MAX {
            let Some(number) = next.take() else { break };
            // A cost of 1 cannot be split.
            let on = ChargeOn::Chain(ChainPosition { chain: 0, rank, sharing: CostSharing::Whole });

            let mut is_blocked = false;
            for (position, counter) in self.usages.iter().enumerate() {
                let limit = self.limits[position];
                if limit.number == number
                    && is_for_same_route(counter, &self.usages[first_link])
                    && let Ok(charge) = counter.charge
                    && let Some(reading) = self.readings[position]
                {
                    chain_dry_run.positions.push(position);
                    chain_dry_run.charges.push(Charge { on, cost: 1, ..charge });
                    chain_dry_run.readings.push(reading);
                    is_blocked |= counter.is_blocked;
                    next = limit.chain.otherwise;
                }
            }
            if is_blocked {
                break;
            }
        }
        chain_dry_run
    }
}

impl ChainDryRun {
    /// Chooses the link as the engine would. A counter in several chains keeps its highest role.
    fn raise_roles(mut self, roles: &mut [CounterRole]) {
        chain::choose_links(&self.charges, &mut self.readings);
        let role = if self.readings.iter().all(Reading::passes) {
            CounterRole::Pays
        } else {
            CounterRole::Decides
        };

        for (position, reading) in self.positions.into_iter().zip(&self.readings) {
            if !reading.is_on_standby() {
                roles[position] = roles[position].max(role);
            }
        }
    }
}

/// Returns whether `counter` serves the route of `first_link`. A link may have one counter per
/// route.
fn is_for_same_route(counter: &CounterUsage, first_link: &CounterUsage) -> bool {
    counter.label == first_link.label || counter.label.is_none() || first_link.label.is_none()
}
