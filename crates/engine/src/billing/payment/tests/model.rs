//! A reference model of split chains, balances and holds, which works one unit at a time.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

pub(super) const PLAN: u8 = 0;
pub(super) const CREDITS: u8 = 1;
pub(super) const OVERAGE: u8 = 2;
pub(super) const OTHER_PLAN: u8 = 3;

/// One number for each of the four links.
pub(super) type ByLink = [u64; 4];

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Terms {
    /// Each link with its quota.
    pub(super) links: Vec<(u8, u64)>,
    pub(super) day: usize,
    /// Grants that expired up to this second do not pay.
    pub(super) lapsed_until: u32,
}

#[derive(Clone)]
pub(super) struct Grant {
    pub(super) amount: u64,
    pub(super) used: u64,
    pub(super) expires_at: u32,
    pub(super) is_revoked: bool,
    pub(super) refunded: u64,
}

#[derive(Clone, Default)]
pub(super) struct Model {
    pub(super) totals: [ByLink; 2],
    pub(super) grants: Vec<Grant>,
    /// The grant that has paid each unit, the latest last.
    spent: Vec<usize>,
    pub(super) debt: u64,
    /// What is refunded of the next grant, before it has come.
    pub(super) early_refund: u64,
    /// The terms and the estimate of each hold, the oldest first.
    pub(super) holds: BTreeMap<usize, (Terms, u64)>,
    /// All units that ever fitted no link.
    pub(super) overdrawn: u64,
}

impl Grant {
    fn left(&self, terms: &Terms) -> u64 {
        let pays = !self.is_revoked && self.expires_at > terms.lapsed_until;
        if pays { self.amount.saturating_sub(self.used + self.refunded) } else { 0 }
    }
}

impl Model {
    fn capacity(&self, terms: &Terms, (link, quota): (u8, u64)) -> u64 {
        match link {
            CREDITS => self.grants.iter().map(|grant| grant.left(terms)).sum(),
            _ => quota.saturating_sub(self.totals[terms.day][usize::from(link)]),
        }
    }

    /// What each link would have left after all holds were booked.
    pub(super) fn free(&self, terms: &Terms) -> Vec<u64> {
        let mut trial = Self { holds: BTreeMap::new(), ..self.clone() };
        for (number, (terms, estimate)) in &self.holds {
            match trial.holds.values_mut().find(|(known, _)| known == terms) {
                Some((_, sum)) => *sum += estimate,
                None => drop(trial.holds.insert(*number, (terms.clone(), *estimate))),
            }
        }
        while let Some((_, (terms, sum))) = trial.holds.pop_first() {
            trial.book(&terms, sum);
        }
        terms.links.iter().map(|link| trial.capacity(terms, *link)).collect()
    }

    pub(super) fn passes(&self, terms: &Terms, cost: u64) -> bool {
        let is_in_debt = terms.links.iter().any(|&(link, quota)| match link {
            CREDITS => self.debt > 0,
            _ => quota > 0 && self.totals[terms.day][usize::from(link)] > quota,
        });
        self.free(terms).iter().sum::<u64>() >= cost.max(is_in_debt.into())
    }

    /// Says what each link has paid. It reads no estimate.
    pub(super) fn book(&mut self, terms: &Terms, cost: u64) -> ByLink {
        let mut paid = [0; 4];
        for _ in 0..cost {
            let mut links = terms.links.iter().copied();
            let with_capacity = links.clone().find(|link| self.capacity(terms, *link) > 0);
            let debtor = links
                .rfind(|&(link, quota)| quota > 0 || link == CREDITS && !self.grants.is_empty());
            self.overdrawn += u64::from(with_capacity.is_none());

            let Some((link, quota)) = with_capacity.or(debtor) else { break };
            match link {
                CREDITS => self.spend_credit(terms),
                _ => self.pass_on_quota(link, terms.day, quota),
            }
            self.totals[terms.day][usize::from(link)] += 1;
            paid[usize::from(link)] += 1;
        }
        paid
    }

    fn spend_credit(&mut self, terms: &Terms) {
        let open = (0..self.grants.len()).filter(|grant| self.grants[*grant].left(terms) > 0);
        match open.min_by_key(|grant| self.grants[*grant].expires_at) {
            Some(grant) => {
                self.grants[grant].used += 1;
                self.spent.push(grant);
            }
            None => self.debt += 1,
        }
    }

    fn pass_on_quota(&mut self, link: u8, day: usize, quota: u64) {
        let used = self.totals[day][usize::from(link)];
        for (terms, _) in self.holds.values_mut().filter(|(terms, _)| terms.day == day) {
            for (_, own) in
                terms.links.iter_mut().filter(|(known, own)| *known == link && used < *own)
            {
                *own = quota.max(*own);
            }
        }
    }

    pub(super) fn grant(&mut self, amount: u64, expires_at: u32) {
        let refunded = core::mem::take(&mut self.early_refund);
        let used = self.debt.min(amount.saturating_sub(refunded));
        self.debt -= used;
        self.spent.extend((0..used).map(|_| self.grants.len()));
        self.grants.push(Grant { amount, used, expires_at, is_revoked: false, refunded });
    }

    pub(super) fn refund(&mut self, link: u8, day: usize, units: u64) {
        self.totals[day][usize::from(link)] -= units;
        for _ in (0..units).filter(|_| link == CREDITS) {
            match self.debt {
                0 => self.grants[self.spent.pop().unwrap()].used -= 1,
                _ => self.debt -= 1,
            }
        }
    }
}
