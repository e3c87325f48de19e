//! Says which link of each chain would pay for a customer's next unit, by the customer's counters.

use tollkeeper_engine::chain;
use tollkeeper_engine::charge::{Charge, ChargeOn, Link, Sharing};
use tollkeeper_engine::decision::Reading;

use super::handle::Handle;
use super::usage::CounterUsage;

/// What a counter would do for the customer's next unit. Several chains may share a link, and it has the
/// greatest of its roles then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// It neither pays nor denies, because another link decides or no chain reaches it.
    Standby,
    /// It is in no chain, or it denies for its chain.
    Decides,
    /// It pays for its chain.
    Pays,
}

impl Handle {
    /// The role of each of a customer's counters. `readings` has their readings, where those are known.
    pub fn roles(&self, uses: &[CounterUsage], readings: &[Option<Reading>]) -> Vec<Role> {
        let limit_at = |position: usize| &self.limits[usize::from(uses[position].limit)];
        let known = |position: usize| {
            Some((position, *uses[position].charge.as_ref().ok()?, readings[position]?))
        };
        let first_role =
            |position| if limit_at(position).is_link() { Role::Standby } else { Role::Decides };
        let mut roles: Vec<Role> = (0..uses.len()).map(first_role).collect();
        for head in
            (0..uses.len()).filter(|head| limit_at(*head).is_link() && !limit_at(*head).is_fallback)
        {
            let mut number = Some(limit_at(head).number);
            let mut links = Vec::new();
            for rank in 0..chain::LINKS_MAX {
                // A link with a counter for each route has its own for the route of the first one.
                let is_meant = |position: &usize| {
                    Some(limit_at(*position).number) == number
                        && (uses[*position].place == uses[head].place
                            || uses[*position].place.is_none()
                            || uses[head].place.is_none())
                };
                let windows: Vec<_> = (0..uses.len()).filter(is_meant).filter_map(known).collect();
                let goes_on = windows.iter().all(|(position, ..)| !uses[*position].is_blocked);
                number = windows
                    .first()
                    .and_then(|(position, ..)| limit_at(*position).otherwise)
                    .filter(|_| goes_on);
                // One unit cannot be split.
                let on = ChargeOn::Link(Link { chain: 0, rank, sharing: Sharing::Whole });
                links.extend(windows.into_iter().map(|(position, charge, read)| {
                    (position, (Charge { on, cost: 1, ..charge }, read))
                }));
            }
            let (positions, (charges, mut readings)): (Vec<usize>, (Vec<Charge>, Vec<Reading>)) =
                links.into_iter().unzip();
            chain::choose(&charges, &mut readings);
            let role =
                if readings.iter().all(Reading::passes) { Role::Pays } else { Role::Decides };
            for (position, _) in
                positions.into_iter().zip(&readings).filter(|(_, read)| !read.is_on_standby())
            {
                roles[position] = roles[position].max(role);
            }
        }
        roles
    }
}
