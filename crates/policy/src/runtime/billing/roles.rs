//! Says which link of each chain would pay for a customer's next unit, by the customer's counters.

use tollkeeper_engine::chain;
use tollkeeper_engine::charge::{ChainPosition, Charge, ChargeOn, CostSharing};
use tollkeeper_engine::decision::Reading;

use crate::runtime::handle::limits::Limits;
use crate::runtime::inspect::usage::CounterUsage;
use crate::runtime::limit::Limit;

/// What a counter would do for the customer's next unit. Several chains may share a link, and it
/// has the greatest of its roles then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CounterRole {
    /// It neither pays nor denies, because another link decides or no chain reaches it.
    Standby,
    /// It is in no chain, or it denies for its chain.
    Decides,
    /// It pays for its chain.
    Pays,
}

impl Limits {
    /// The role of each of a customer's counters. `readings` has their readings, where those are
    /// known.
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

/// The counters of one customer. Each list has an entry for each counter.
struct CustomerCounters<'a> {
    limits: Vec<&'a Limit>,
    usages: &'a [CounterUsage],
    readings: &'a [Option<Reading>],
}

/// One chain as the engine would see it for the next unit.
#[derive(Default)]
struct ChainDryRun {
    /// The position in [`CustomerCounters`] of each charge and reading.
    positions: Vec<usize>,
    charges: Vec<Charge>,
    readings: Vec<Reading>,
}

impl CustomerCounters<'_> {
    /// The known counters of the chain that begins at this position.
    fn chain_from(&self, first_link: usize) -> ChainDryRun {
        let mut chain_dry_run = ChainDryRun::default();
        let mut next = Some(self.limits[first_link].number);

        for rank in 0..chain::LINKS_MAX {
            let Some(number) = next.take() else { break };
            // One unit cannot be split.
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
    /// Lets the engine choose a link, and raises the roles of that link's counters.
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

/// A link with a counter for each route has its own for the route of the first link.
fn is_for_same_route(counter: &CounterUsage, first_link: &CounterUsage) -> bool {
    counter.label == first_link.label || counter.label.is_none() || first_link.label.is_none()
}
