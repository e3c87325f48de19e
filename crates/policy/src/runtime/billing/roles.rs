//! Says which link of each chain would pay for a customer's next unit, by the customer's counters.

use tollkeeper_engine::chain;
use tollkeeper_engine::charge::{Charge, ChargeOn, Link, Sharing};
use tollkeeper_engine::decision::Reading;

use crate::runtime::handle::limits::Limits;
use crate::runtime::inspect::usage::CounterUsage;
use crate::runtime::limit::Limit;

/// What a counter would do for the customer's next unit. Several chains may share a link, and it
/// has the greatest of its roles then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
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
    pub fn roles(&self, uses: &[CounterUsage], readings: &[Option<Reading>]) -> Vec<Role> {
        let limits = uses.iter().map(|counter| &self[usize::from(counter.limit)]);
        let counters = Counters { limits: limits.collect(), uses, readings };

        let mut roles = Vec::new();
        for limit in &counters.limits {
            roles.push(if limit.chain.is_link() { Role::Standby } else { Role::Decides });
        }

        for (position, limit) in counters.limits.iter().enumerate() {
            if limit.chain.is_link() && !limit.chain.is_fallback {
                counters.chain_from(position).raise_roles(&mut roles);
            }
        }
        roles
    }
}

/// The counters of one customer. Each list has an entry for each counter.
struct Counters<'a> {
    limits: Vec<&'a Limit>,
    uses: &'a [CounterUsage],
    readings: &'a [Option<Reading>],
}

/// One chain as the engine would see it for the next unit.
#[derive(Default)]
struct Trial {
    /// The position in [`Counters`] of each charge and reading.
    positions: Vec<usize>,
    charges: Vec<Charge>,
    readings: Vec<Reading>,
}

impl Counters<'_> {
    /// The known counters of the chain that begins at this position.
    fn chain_from(&self, first_link: usize) -> Trial {
        let mut trial = Trial::default();
        let mut next = Some(self.limits[first_link].number);

        for rank in 0..chain::LINKS_MAX {
            let Some(number) = next.take() else { break };
            // One unit cannot be split.
            let on = ChargeOn::Link(Link { chain: 0, rank, sharing: Sharing::Whole });

            let mut is_blocked = false;
            for (position, counter) in self.uses.iter().enumerate() {
                let limit = self.limits[position];
                if limit.number == number
                    && is_for_same_route(counter, &self.uses[first_link])
                    && let Ok(charge) = counter.charge
                    && let Some(reading) = self.readings[position]
                {
                    trial.positions.push(position);
                    trial.charges.push(Charge { on, cost: 1, ..charge });
                    trial.readings.push(reading);
                    is_blocked |= counter.is_blocked;
                    next = limit.chain.otherwise;
                }
            }
            if is_blocked {
                break;
            }
        }
        trial
    }
}

impl Trial {
    /// Lets the engine choose a link, and raises the roles of that link's counters.
    fn raise_roles(mut self, roles: &mut [Role]) {
        chain::choose(&self.charges, &mut self.readings);
        let role =
            if self.readings.iter().all(Reading::passes) { Role::Pays } else { Role::Decides };

        for (position, reading) in self.positions.into_iter().zip(&self.readings) {
            if !reading.is_on_standby() {
                roles[position] = roles[position].max(role);
            }
        }
    }
}

/// A link with a counter for each route has its own for the route of the first link.
fn is_for_same_route(counter: &CounterUsage, first_link: &CounterUsage) -> bool {
    counter.place == first_link.place || counter.place.is_none() || first_link.place.is_none()
}
