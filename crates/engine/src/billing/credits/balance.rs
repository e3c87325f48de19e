//! The credits of one customer: which [grant] pays, and which gets a refund.
//!
//! Times are calendar seconds since the epoch.
//!
//! For example, grant A has 30 units and expires, and grant B has 100 and does not. A cost of 50
//! draws 30 from A and 20 from B. A refund of 25 then returns 20 to B and 5 to A.
//!
//! See also [debt].
//!
//! [grant]: crate::billing::credits::Grant
//! [debt]: crate::kinds#debt

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::billing::totals::{SeriesId, Total, Window};
use crate::kinds::USED_MAX;
use crate::quota::UNITS_MAX;

use super::grant::{Breakdown, Grant, ID_RETENTION_SECS, REFUNDABLE_SECS};
use super::index::GrantIndex;

/// A balance remembers what it has paid in this many windows. No reservation is older.
pub(super) const WINDOWS_MAX: usize = 2;

/// A grant that is used up is forgotten after this many seconds.
const EXHAUSTED_RETENTION_SECS: u32 = REFUNDABLE_SECS + ID_RETENTION_SECS;

/// Units that one grant has paid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Draw {
    /// The [number](Grant::number) of the grant.
    pub grant: u32,
    /// The units that were taken from the grant and not refunded.
    pub units: u64,
}

/// The credits of one customer of a prepaid limit: its [`Grant`]s, and as debt what none of them
/// could pay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Balance {
    /// The prepaid limit to which the balance belongs.
    pub series: SeriesId,
    /// The name of its customer, as the first grant has given it.
    pub name: Box<[u8]>,
    /// The grants that are remembered, in the order of their numbers.
    pub(super) grants: Vec<Grant>,
    pub(super) next_number: u32,
    /// What [overruns](crate::kinds#debt) have used beyond all grants.
    pub(super) debt: u64,
    /// What the grants have paid, the latest last. The draws of a grant add up to its `used`.
    pub(super) draws: Vec<Draw>,
    /// What the balance has paid in its latest windows, the oldest first. Unlike totals, these sums
    /// are never refused or erased.
    pub(super) paid: Vec<Total>,
    /// The sum of the grants that are forgotten.
    pub(super) pruned: Breakdown,
    /// Expiries up to this second have been looked at.
    pub(super) pruned_at: u32,
    /// Whether a notice has said that the balance is low, and no grant has lifted it since.
    pub(super) is_low: bool,
    /// The earliest second at which a grant may be forgotten for being used up. No charge or
    /// refund makes that earlier, so they need not tell the index by time.
    pub(super) review_at: Option<u32>,
    pub(super) index: GrantIndex,
}

impl Balance {
    /// The memory of a balance and its entries in the indexes, without its name and its grants.
    pub const BYTES: u64 = 448;

    /// The memory of a grant and its entries in the indexes, without its id and its reason.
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

    /// The grants that are remembered, the oldest first.
    pub fn grants(&self) -> &[Grant] {
        &self.grants
    }

    /// What overruns have used beyond all grants. The next grant pays that first.
    pub fn debt(&self) -> u64 {
        self.debt
    }

    /// The sum of the grants that ended too long ago to be listed.
    pub fn pruned(&self) -> Breakdown {
        self.pruned
    }

    /// Whether it belongs to no customer, and only remembers an id that was revoked before its
    /// grant came.
    pub fn is_tombstone(&self) -> bool {
        matches!(&self.grants[..], [only] if only.is_tombstone())
    }

    /// The sum of all that the customer was ever granted.
    pub fn breakdown(&self, now: u32) -> Breakdown {
        self.grants
            .iter()
            .fold(self.pruned + self.debt_breakdown(), |sum, grant| sum + grant.breakdown(now))
    }

    /// The sum of the grants that are neither expired nor revoked. Answers show it as the quota and
    /// its use.
    #[inline]
    pub fn running(&self, now: u32) -> Breakdown {
        let left =
            self.paying_grants(now).map(Grant::unused).fold(0, u64::saturating_add).min(USED_MAX);
        let granted = self.index.granted(now).min(UNITS_MAX).max(left);
        let balance = left.cast_signed() - self.debt.cast_signed();
        Breakdown { granted, used: granted - left + self.debt, balance, ..Breakdown::default() }
    }

    /// The grants that can pay for what was asked at `second`, in the order in which they expire,
    /// and among equals the oldest first.
    #[inline]
    pub(crate) fn paying_grants(&self, second: u32) -> impl Iterator<Item = &Grant> {
        self.index.payers(second).map(|position| &self.grants[position])
    }

    /// The last expiry of a grant up to `second`, or 0.
    pub(crate) fn last_expiry_until(&self, second: u32) -> u32 {
        self.index.last_expiry_until(second)
    }

    fn debt_breakdown(&self) -> Breakdown {
        Breakdown { used: self.debt, balance: -self.debt.cast_signed(), ..Breakdown::default() }
    }

    /// What the balance has paid in a window. `None` if it remembers only later windows.
    pub(crate) fn paid_in(&self, window: Window) -> Option<u64> {
        match self.paid.binary_search_by_key(&window, |paid| paid.window) {
            Ok(index) => Some(self.paid[index].units.max(0).unsigned_abs()),
            Err(0) if self.paid.len() == WINDOWS_MAX => None,
            Err(_) => Some(0),
        }
    }

    /// An upper bound of the balance's memory. It is the same on all machines, and no charge
    /// changes it.
    pub fn bytes(&self) -> u64 {
        let texts: usize =
            self.grants.iter().map(|grant| grant.id.len() + grant.reason.len()).sum();
        Self::BYTES
            + self.grants.len() as u64 * Self::GRANT_BYTES
            + (self.name.len() + texts) as u64
    }

    /// Adds a grant, which pays the debt first. Its `used` may exceed its amount by a debt that it
    /// brings.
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

    /// Takes units from the [payers](Balance::paying_grants) of `asked_at`, and passes each to `has_paid`
    /// with its part. The rest becomes debt.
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

    /// Gives back up to `units`, and returns how many it gave back. `paid_later` is what the
    /// balance has paid since the end of their window.
    pub(super) fn refund(&mut self, units: u64, paid_later: u64, now: u32) -> u64 {
        // Debt is the last thing that was charged, so it goes before any draw.
        let mut left = units - self.reduce_debt(units);
        left -= self.undo_draws(left, paid_later, now, |_| true);

        // If that was not enough, the skipped draws give the rest.
        left -= self.undo_draws(left, 0, now, |_| true);
        debug_assert!(left == 0 || self.draws.is_empty(), "a short refund undoes all draws");
        units - left
    }

    /// Lowers the debt by up to `units`, and returns by how many.
    pub(super) fn reduce_debt(&mut self, units: u64) -> u64 {
        let forgiven = units.min(self.debt);
        self.debt -= forgiven;
        forgiven
    }

    /// What the balance has paid in the windows after this one.
    pub(crate) fn paid_after(&self, window: Window) -> u64 {
        let later = self.paid.iter().filter(|paid| paid.window > window);
        later.map(|paid| paid.units.max(0).unsigned_abs()).sum()
    }

    /// Undoes up to `units` of the draws on the chosen grants, the latest first, and returns how
    /// many units it has undone. The latest `units_to_skip` stay, whichever grants have paid them.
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

    /// Adds to what the balance has paid in a window. A refund is negative, and stops at zero.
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

    /// When a grant next expires or is forgotten.
    pub(super) fn due_at(&self) -> Option<u32> {
        let expiries = self.grants.iter().filter_map(|grant| grant.expires_at);
        let coming = expiries.filter(|expires_at| *expires_at > self.pruned_at);
        coming.chain(self.grants.iter().filter_map(Grant::prunable_at)).chain(self.review_at).min()
    }

    /// Dates the grants that are used up and have no date for that, and sets `review_at`.
    pub(super) fn mark_exhausted_grants(&mut self, now: u32) {
        for grant in self.grants.iter_mut().filter(|grant| grant.unused() == 0) {
            grant.exhausted_at.get_or_insert(now);
        }
        let earliest = self.grants.iter().map(|grant| grant.exhausted_at.unwrap_or(now)).min();
        self.review_at = earliest.and_then(|since| since.checked_add(EXHAUSTED_RETENTION_SECS));
    }

    /// Call it after any change of the grants but a charge.
    pub(super) fn reindex(&mut self) {
        self.index = GrantIndex::new(&self.grants);
    }

    /// The balance as it would be if these grants had paid, and `debt` were left.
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

    /// Removes and returns the grants that ended long ago.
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

    /// Whether the grants are in order, and each has used what its draws say.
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

/// Appends a draw, or merges it into the last one if both are on the same grant.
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
