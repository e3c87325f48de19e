//! A reference model of split chains and balances in release 0.4.0, which works one unit at a time.

use alloc::vec::Vec;

use crate::billing::credits::{Breakdown, CreditChangeOutcome};

use super::shop::MIDNIGHT;

const CREDITS: usize = 1;

pub(super) struct Model {
    pub(super) now: u32,
    quotas: [u64; 3],
    /// For both days, what each link has paid.
    pub(super) paid: [[u64; 3]; 2],
    grants: Vec<Grant>,
    void: Vec<u32>,
    /// The grant that has paid each unit, the latest last.
    spent: Vec<usize>,
    debt: u64,
}

struct Grant {
    id: u32,
    amount: u64,
    expires_at: u32,
    is_revoked: bool,
}

/// An open reservation.
#[derive(Default)]
pub(super) struct Held {
    pub(super) units: u64,
    day: usize,
    grants: Vec<usize>,
    has_credits: bool,
}

impl Model {
    pub(super) fn new([plan, overage]: [u64; 2], now: u32) -> Self {
        Self {
            now,
            quotas: [plan, 0, overage],
            paid: [[0; 3]; 2],
            grants: Vec::new(),
            void: Vec::new(),
            spent: Vec::new(),
            debt: 0,
        }
    }

    fn today(&self) -> Held {
        Held { day: usize::from(self.now >= MIDNIGHT), ..Held::default() }
    }

    pub(super) fn paid_today(&self) -> u64 {
        self.paid[self.today().day].iter().sum()
    }

    fn has_ended(&self, grant: usize) -> bool {
        self.grants[grant].is_revoked || self.grants[grant].expires_at <= self.now
    }

    fn used(&self, grant: usize) -> u64 {
        self.spent.iter().filter(|payer| **payer == grant).count() as u64
    }

    fn left_of(&self, grant: usize) -> u64 {
        if self.has_ended(grant) { 0 } else { self.grants[grant].amount - self.used(grant) }
    }

    fn left(&self, link: usize, day: usize) -> u64 {
        match link {
            CREDITS => (0..self.grants.len()).map(|grant| self.left_of(grant)).sum(),
            _ => self.quotas[link].saturating_sub(self.paid[day][link]),
        }
    }

    fn available(&self, day: usize) -> u64 {
        (0..3).map(|link| self.left(link, day)).sum()
    }

    fn spend_credit(&mut self) -> Option<usize> {
        let open = (0..self.grants.len()).filter(|grant| self.left_of(*grant) > 0);
        let payer = open.min_by_key(|grant| (self.grants[*grant].expires_at, *grant));
        self.spent.extend(payer);
        self.debt += u64::from(payer.is_none());
        payer
    }

    fn charge(&mut self, held: &mut Held, units: u64) -> [u64; 3] {
        let debtor = (0..3)
            .rfind(|link| self.quotas[*link] > 0 || *link == CREDITS && !self.grants.is_empty());
        let mut parts = [0; 3];
        for _ in 0..units {
            let Some(link) = (0..3).find(|link| self.left(*link, held.day) > 0).or(debtor) else {
                break;
            };
            if link == CREDITS {
                held.grants.extend(self.spend_credit());
                held.has_credits = true;
            }
            self.paid[held.day][link] += 1;
            parts[link] += 1;
        }
        held.units += units;
        parts
    }

    fn give_back(&mut self, held: &mut Held, units: u64) {
        for _ in 0..units {
            let link = (0..3).rfind(|link| self.paid[held.day][*link] > 0).unwrap();
            self.paid[held.day][link] -= 1;
            if link == CREDITS {
                self.return_credit(held);
            }
        }
    }

    fn return_credit(&mut self, held: &mut Held) {
        let lapsing =
            held.grants.iter().rposition(|grant| self.has_ended(*grant) && self.used(*grant) > 0);
        let place = match lapsing.map(|place| held.grants.remove(place)) {
            Some(grant) => self.spent.iter().rposition(|payer| *payer == grant),
            None if self.debt > 0 => return self.debt -= 1,
            None => {
                self.spent.iter().rposition(|payer| held.has_credits && !self.has_ended(*payer))
            }
        };
        let last = self.spent.len() - 1;
        let later = if held.day == 0 { self.paid[1][CREDITS] as usize } else { 0 };
        self.spent.remove(place.or(last.checked_sub(later)).unwrap_or(last));
    }

    pub(super) fn check(&mut self, cost: u64) -> Option<[u64; 3]> {
        (cost <= self.available(self.today().day)).then(|| self.charge(&mut self.today(), cost))
    }

    pub(super) fn report_debt(&mut self, cost: u64) -> bool {
        let passes = self.available(self.today().day) > 0;
        self.charge(&mut self.today(), cost);
        passes
    }

    pub(super) fn refund(&mut self, units: u64) {
        self.give_back(&mut self.today(), units);
    }

    pub(super) fn reserve(&mut self, max_amount: u64, min_amount: u64) -> Option<Held> {
        let mut held = self.today();
        let units =
            Some(max_amount.min(self.available(held.day))).filter(|units| *units >= min_amount)?;
        self.charge(&mut held, units);
        Some(held)
    }

    pub(super) fn prolong(&mut self, held: &mut Held, more: u64) -> bool {
        let fits = more <= self.available(held.day);
        self.charge(held, if fits { more } else { 0 });
        fits
    }

    pub(super) fn settle(&mut self, mut held: Held, used: u64) {
        let reserved = held.units;
        self.charge(&mut held, used.saturating_sub(reserved));
        self.give_back(&mut held, reserved.saturating_sub(used));
    }

    pub(super) fn grant(
        &mut self,
        id: u32,
        amount: u64,
        expires_at: Option<u32>,
    ) -> CreditChangeOutcome {
        if self.void.contains(&id) {
            return CreditChangeOutcome::Void;
        }
        if self.grants.iter().any(|grant| grant.id == id) {
            return CreditChangeOutcome::Replayed;
        }
        self.grants.push(Grant {
            id,
            amount,
            expires_at: expires_at.unwrap_or(u32::MAX),
            is_revoked: false,
        });
        for _ in 0..core::mem::take(&mut self.debt) {
            self.spend_credit();
        }
        CreditChangeOutcome::Applied
    }

    pub(super) fn revoke(&mut self, id: u32) -> CreditChangeOutcome {
        match self.grants.iter_mut().find(|grant| grant.id == id) {
            None => {
                self.void.push(id);
                CreditChangeOutcome::UnknownId
            }
            Some(grant) if grant.is_revoked => CreditChangeOutcome::Replayed,
            Some(grant) if grant.expires_at <= self.now => CreditChangeOutcome::Expired,
            Some(grant) => {
                grant.is_revoked = true;
                CreditChangeOutcome::Applied
            }
        }
    }

    /// Returns the breakdown of each grant, and the debt.
    pub(super) fn statement(&self) -> (Vec<Breakdown>, u64) {
        let mut lines = Vec::new();
        for (index, grant) in self.grants.iter().enumerate() {
            let used = self.used(index);
            let lapsed = grant.amount - used - self.left_of(index);
            let revoked = if grant.is_revoked { lapsed } else { 0 };
            lines.push(Breakdown {
                granted: grant.amount,
                used,
                expired: lapsed - revoked,
                revoked,
                balance: self.left_of(index) as i64,
            });
        }
        (lines, self.debt)
    }
}
