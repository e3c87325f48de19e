//! One customer's prepaid balance: which grant pays a cost, and which receives a refund.
//!
//! For example, grant A has 30 units and an expiry, and grant B has 100 units and none. A cost of
//! 50 draws 30 from A and 20 from B. A refund of 25 then returns 20 to B and 5 to A.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::billing::totals::{SeriesId, Total, Window};
use crate::kinds::USED_MAX;
use crate::quota::UNITS_MAX;

use super::grant::{Breakdown, Grant, ID_RETENTION_SECS, REFUNDABLE_SECS};
use super::index::GrantIndex;

/// For how many windows a balance remembers what it paid. No reservation is older than that.
pub(super) const WINDOWS_MAX: usize = 2;

/// How long after its exhaustion a grant is pruned.
const EXHAUSTED_RETENTION_SECS: u32 = REFUNDABLE_SECS + ID_RETENTION_SECS;

/// Units that one grant has paid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Draw {
    /// The grant's [`number`](Grant::number).
    pub grant: u32,
    /// Net of refunds.
    pub units: u64,
}

/// One customer's credits on one prepaid limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Balance {
    /// The prepaid limit.
    pub series: SeriesId,
    /// The customer's name, from the first grant. Empty if it was erased.
    pub name: Box<[u8]>,
    /// Sorted by number.
    pub(super) grants: Vec<Grant>,
    pub(super) next_number: u32,
    /// Units that overruns have used beyond all grants. The next grant pays these first.
    pub(super) debt: u64,
    /// The order in which the grants paid, oldest first. A late settlement goes before the draws of
    /// later windows. A grant's draws add up to its `used`.
    pub(super) draws: Vec<Draw>,
    /// What the balance paid in its latest windows, oldest first. Unlike totals, these sums are
    /// never refused or erased.
    pub(super) paid: Vec<Total>,
    /// The sum of the grants that have been pruned.
    pub(super) pruned: Breakdown,
    /// Expiries up to this second have been handled.
    pub(super) pruned_at: u32,
    /// Whether a low-balance event was raised, and no grant has lifted the balance since.
    pub(super) is_low: bool,
    /// The earliest time at which an exhausted grant may be pruned. Charges and refunds never make
    /// that time earlier, so they need not update `Credits::by_time`.
    pub(super) review_at: Option<u32>,
    pub(super) index: GrantIndex,
}

impl Balance {
    /// The memory of a balance and its index entries, without its name and grants.
    pub const BYTES: u64 = 448;

    /// The memory of a grant and its index entries, without its id and reason.
    pub const GRANT_BYTES: u64 = 240;

    pub(super) fn new(series: SeriesId, name: Box<[u8]>) -> Self {
        Self {
            series,
            name,
            grants: Vec::new(),
            next_number: 0,
            debt: 0,
            draws: Vec::new(),
            paid: Vec::new(),
            pruned: Breakdown::default(),
            pruned_at: 0,
            is_low: false,
            review_at: None,
            index: GrantIndex::default(),
        }
    }

    /// Returns the grants that have not been pruned, oldest first.
    pub fn grants(&self) -> &[Grant] {
        &self.grants
    }

    pub fn debt(&self) -> u64 {
        self.debt
    }

    /// Returns the sum of the grants that have been pruned.
    pub fn pruned(&self) -> Breakdown {
        self.pruned
    }

    /// Returns whether the balance only records the revocation of an unknown id, and belongs to no
    /// customer.
    pub fn is_tombstone(&self) -> bool {
        matches!(&self.grants[..], [only] if only.is_tombstone())
    }

    /// Returns the sum of all grants that the balance ever had, and of its debt.
    pub fn breakdown(&self, now: u32) -> Breakdown {
        self.grants
            .iter()
            .fold(self.pruned + self.debt_breakdown(), |sum, grant| sum + grant.breakdown(now))
    }

    /// Returns the sum of the *running* grants, which are neither expired nor revoked. Responses
    /// report this sum as the quota and its usage.
    #[inline]
    pub fn running(&self, now: u32) -> Breakdown {
        let left =
            self.paying_grants(now).map(Grant::unused).fold(0, u64::saturating_add).min(USED_MAX);
        let granted = self.index.granted(now).min(UNITS_MAX).max(left);
        let balance = left.cast_signed() - self.debt.cast_signed();
        Breakdown { granted, used: granted - left + self.debt, balance, ..Breakdown::default() }
    }

    /// Returns the grants that can pay for a request made at `second`, in the order in which they
    /// pay.
    #[inline]
    pub(crate) fn paying_grants(&self, second: u32) -> impl Iterator<Item = &Grant> {
        self.index.payers(second).map(|position| &self.grants[position])
    }

    /// Returns the latest expiry of a grant at or before `second`, or 0 if there is none.
    pub(crate) fn last_expiry_until(&self, second: u32) -> u32 {
        self.index.last_expiry_until(second)
    }

    fn debt_breakdown(&self) -> Breakdown {
        Breakdown { used: self.debt, balance: -self.debt.cast_signed(), ..Breakdown::default() }
    }

    /// Returns what the balance paid in `window`, or `None` if the window is too old to be
    /// remembered.
    pub(crate) fn paid_in(&self, window: Window) -> Option<u64> {
        match self.paid.binary_search_by_key(&window, |paid| paid.window) {
            Ok(index) => Some(self.paid[index].units.max(0).unsigned_abs()),
            Err(0) if self.paid.len() == WINDOWS_MAX => None,
            Err(_) => Some(0),
        }
    }

    /// Returns an upper bound on the balance's memory. The value is the same on all machines, and
    /// no charge changes it.
    pub fn bytes(&self) -> u64 {
        let texts: usize =
            self.grants.iter().map(|grant| grant.id.len() + grant.reason.len()).sum();
        Self::BYTES
            + self.grants.len() as u64 * Self::GRANT_BYTES
            + (self.name.len() + texts) as u64
    }

    /// Numbers and adds `grant`, then pays as much of the debt as possible. If the grant's `used`
    /// exceeds its amount, the excess is imported as debt.
    pub(super) fn add(&mut self, grant: Grant, now: u32) {
        let number = self.next_number;
        let used = grant.used.min(grant.amount);
        let debt = core::mem::take(&mut self.debt).saturating_add(grant.used - used);

        self.next_number = number.saturating_add(1);
        self.grants.reserve_exact(1);
        self.grants.push(Grant { number, used, ..grant });
        push_draw(&mut self.draws, Draw { grant: number, units: used });
        self.reindex();

        // Each open grant may add a draw, and a check must not allocate.
        self.draws.reserve_exact(self.paying_grants(now).count());
        self.spend(debt, now, |_, _| {});
    }

    /// Takes `units` from the grants that were valid at `requested_at`, and calls `has_paid` for
    /// each draw. The remainder becomes debt.
    #[inline]
    pub(super) fn spend(
        &mut self,
        mut units: u64,
        requested_at: u32,
        mut has_paid: impl FnMut(&mut Grant, Draw),
    ) {
        while units > 0 {
            let Some(position) = self.index.payers(requested_at).next() else { break };
            let grant = &mut self.grants[position];
            debug_assert!(grant.revoked_at.is_none(), "a revoked grant pays nothing");

            let draw = Draw { grant: grant.number, units: units.min(grant.unused()) };
            grant.used += draw.units;
            units -= draw.units;
            push_draw(&mut self.draws, draw);
            has_paid(grant, draw);
            if grant.unused() == 0 {
                self.index.remove_first_payer(requested_at);
            }
        }
        self.debt = self.debt.saturating_add(units).min(USED_MAX);
    }

    /// Removes the draws of the newest `units`, and returns them oldest first. The caller must push
    /// them back.
    #[inline]
    pub(super) fn split_off_draws(&mut self, mut units: u64) -> Vec<Draw> {
        let mut newest = Vec::new();
        while units > 0
            && let Some(last) = self.draws.pop()
        {
            let part = units.min(last.units);
            push_draw(&mut self.draws, Draw { units: last.units - part, ..last });
            newest.push(Draw { units: part, ..last });
            units -= part;
        }
        newest.reverse();
        newest
    }

    /// Refunds up to `units`, first from the debt and then to the grants that paid last. Returns
    /// the number of units refunded.
    ///
    /// The newest `paid_later` units belong to later windows, and are refunded only if the others
    /// do not suffice.
    pub(super) fn refund(&mut self, units: u64, paid_later: u64, now: u32) -> u64 {
        // Debt was charged last, so it is refunded first.
        let mut left = units - self.reduce_debt(units);
        left -= self.undo_draws(left, paid_later, now, |_| true);

        left -= self.undo_draws(left, 0, now, |_| true);
        debug_assert!(left == 0 || self.draws.is_empty(), "a short refund undoes all draws");
        units - left
    }

    /// Returns by how many units the debt was reduced.
    pub(super) fn reduce_debt(&mut self, units: u64) -> u64 {
        let forgiven = units.min(self.debt);
        self.debt -= forgiven;
        forgiven
    }

    /// Returns what the balance paid in the remembered windows after `window`.
    pub(crate) fn paid_after(&self, window: Window) -> u64 {
        let later = self.paid.iter().filter(|paid| paid.window > window);
        later.map(|paid| paid.units.max(0).unsigned_abs()).sum()
    }

    /// Refunds up to `units` to the grants that `is_chosen` accepts, newest draw first. Returns the
    /// number of units refunded.
    ///
    /// The newest `units_to_skip` units are left alone, whichever grants paid them.
    pub(super) fn undo_draws(
        &mut self,
        units: u64,
        mut units_to_skip: u64,
        now: u32,
        is_chosen: impl Fn(&Grant) -> bool,
    ) -> u64 {
        let mut left = units;
        for draw in self.draws.iter_mut().rev() {
            if left == 0 {
                break;
            }
            let index = self.grants.binary_search_by_key(&draw.grant, |grant| grant.number);
            let grant = &mut self.grants[index.expect("a draw goes with its grant")];

            let skipped = units_to_skip.min(draw.units);
            units_to_skip -= skipped;
            if is_chosen(grant) {
                let returned = left.min(draw.units - skipped);
                draw.units -= returned;
                grant.used -= returned;
                if returned > 0 && grant.unused() > 0 && !grant.is_past_refund_period(now) {
                    grant.exhausted_at = None;
                }
                left -= returned;
            }
        }

        self.draws.retain(|draw| draw.units > 0);
        if left < units {
            self.reindex();
        }
        units - left
    }

    /// Adds `units` to what was paid in `window`. A refund is negative, and stops at zero.
    pub(super) fn record_paid(&mut self, window: Window, units: i64) {
        match self.paid.binary_search_by_key(&window, |paid| paid.window) {
            Ok(index) => {
                self.paid[index].units = self.paid[index].units.saturating_add(units).max(0)
            }
            Err(index) => {
                self.paid.reserve_exact(1);
                self.paid.insert(index, Total { window, units: units.max(0) });
            }
        }

        if self.paid.len() > WINDOWS_MAX {
            self.paid.remove(0);
        }
    }

    /// Returns when [`Self::prune`] must next run, or `None` if it never needs to.
    pub(super) fn due_at(&self) -> Option<u32> {
        let expiries = self.grants.iter().filter_map(|grant| grant.expires_at);
        let coming = expiries.filter(|expires_at| *expires_at > self.pruned_at);
        coming.chain(self.grants.iter().filter_map(Grant::prunable_at)).chain(self.review_at).min()
    }

    /// Timestamps the exhausted grants that have no `exhausted_at` yet, and recomputes `review_at`.
    pub(super) fn mark_exhausted_grants(&mut self, now: u32) {
        for grant in self.grants.iter_mut().filter(|grant| grant.unused() == 0) {
            grant.exhausted_at.get_or_insert(now);
        }
        let earliest = self.grants.iter().map(|grant| grant.exhausted_at.unwrap_or(now)).min();
        self.review_at = earliest.and_then(|since| since.checked_add(EXHAUSTED_RETENTION_SECS));
    }

    /// Rebuilds the index. Must be called after any change to `grants` other than by `spend`.
    pub(super) fn reindex(&mut self) {
        self.index = GrantIndex::new(&self.grants);
    }

    /// Returns a copy in which `draws` and `debt` are booked.
    pub(crate) fn with_draws(&self, draws: &[Draw], debt: u64) -> Self {
        let mut after = self.clone();
        for draw in draws {
            if let Ok(index) = self.grants.binary_search_by_key(&draw.grant, |grant| grant.number) {
                after.grants[index].used += draw.units;
                push_draw(&mut after.draws, *draw);
            }
        }
        after.debt = self.debt.saturating_add(debt).min(USED_MAX);
        after.reindex();
        after
    }

    /// Removes and returns the grants whose retention period has passed.
    pub(super) fn prune(&mut self, now: u32) -> Vec<Grant> {
        self.pruned_at = now;
        let is_old = |grant: &mut Grant| {
            grant.prunable_at().is_some_and(|at| at <= now)
                || grant
                    .exhausted_at
                    .is_some_and(|at| now.saturating_sub(at) >= EXHAUSTED_RETENTION_SECS)
        };
        let old: Vec<Grant> = self.grants.extract_if(.., is_old).collect();

        for grant in &old {
            self.pruned = self.pruned + grant.breakdown(now);
        }
        self.draws.retain(|draw| old.binary_search_by_key(&draw.grant, |old| old.number).is_err());
        self.reindex();
        self.grants.shrink_to_fit();
        old
    }

    /// Checks the invariants, chiefly that the grants are sorted and that each grant's draws add up
    /// to its `used`.
    pub(super) fn is_consistent(&self) -> bool {
        let mut unexplained: Vec<u64> = self.grants.iter().map(|grant| grant.used).collect();
        for draw in &self.draws {
            match self.grants.binary_search_by_key(&draw.grant, |grant| grant.number) {
                Ok(index) if draw.units <= unexplained[index] => unexplained[index] -= draw.units,
                _ => return false,
            }
        }

        let is_explained = unexplained.iter().all(|units| *units == 0);
        let is_sorted = self.grants.is_sorted_by(|earlier, later| earlier.number < later.number);
        let is_valid =
            |grant: &Grant| grant.used <= grant.amount && grant.number < self.next_number;
        is_explained && is_sorted && self.grants.iter().all(is_valid) && self.debt <= USED_MAX
    }
}

/// Appends `draw`, or merges it into the last draw if both are from the same grant.
pub(super) fn push_draw(draws: &mut Vec<Draw>, draw: Draw) {
    if draw.units == 0 {
        return;
    }

    match draws.last_mut() {
        Some(last) if last.grant == draw.grant => last.units += draw.units,
        _ => {
            draws.reserve_exact(1);
            draws.push(draw);
        }
    }
}
