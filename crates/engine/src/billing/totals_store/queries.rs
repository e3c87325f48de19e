//! The read-only interface of the totals.

use alloc::borrow::Cow;
use alloc::vec::Vec;
use core::ops::Deref;

use crate::billing::totals::{
    ApiMemory, Customer, CustomerPage, Gap, GapScope, PAGES, SavedTotals, SeriesId, Span,
    TotalsEvent, Window, page_of, to_epoch_secs,
};
use crate::charge::{Charge, Effect, LimitId};
use crate::growth_budget::GrowthBudget;
use crate::key::Key;
use crate::kinds::Boundaries;
use crate::quota::Quota;
use crate::rules::{self, RulesVersion};
use crate::sync::{MutexGuard, Ordering};
use crate::time::Now;

use super::gaps::has_ended_since;
use super::{NOT_RETAINED, Totals, lock};

impl Totals {
    #[inline]
    pub(crate) fn rules_version(&self) -> RulesVersion {
        self.rules_version.get()
    }

    /// Returns whether there are any series, including ended ones.
    #[inline]
    pub fn is_in_use(&self) -> bool {
        self.is_in_use.load(Ordering::Relaxed)
    }

    /// Returns an upper bound on the memory of all totals, which is the same on all replicas.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns `None` if the limit's totals are not retained.
    #[inline]
    pub fn series_of(&self, limit: LimitId) -> Option<SeriesId> {
        let id = self.series_by_limit.get(usize::from(limit.0))?.load(Ordering::Relaxed);
        (id != NOT_RETAINED).then_some(SeriesId(id))
    }

    #[cold]
    pub fn retains_any(&self, charges: &[Charge]) -> bool {
        charges.iter().any(|charge| self.series_of(charge.limit).is_some())
    }

    pub(crate) fn is_listed(&self, limit: LimitId) -> bool {
        let head = lock(&self.head);
        self.series_of(limit)
            .and_then(|id| head.series.get(&id))
            .is_some_and(|series| series.is_listed())
    }

    #[inline]
    pub(super) fn lock_page(&self, number: usize) -> MutexGuard<'_, Option<CustomerPage>> {
        lock(&self.pages[number % PAGES])
    }

    /// Returns a copy-on-write snapshot of one page. Drop it soon: while it exists, each change has
    /// to copy its customer.
    pub fn page(&self, number: usize) -> Option<CustomerPage> {
        self.lock_page(number).clone()
    }

    /// Returns a copy of everything except the customers.
    pub fn head(&self) -> SavedTotals {
        lock(&self.head).clone()
    }

    /// Locks the head for reading. No total can be created until the guard is dropped.
    pub fn lock_head(&self) -> impl Deref<Target = SavedTotals> {
        lock(&self.head)
    }

    /// Calls `visit` with the customer's page locked. Returns `None` if there is no such customer.
    #[inline]
    pub fn with_customer<T>(&self, key: Key, visit: impl FnOnce(&Customer) -> T) -> Option<T> {
        self.lock_page(page_of(key)).as_ref()?.get(&key).map(visit)
    }

    /// Returns whether the customer has a name with the attributes in `name_mask`. A customer
    /// without totals can be removed at any time, so its name does not count.
    #[inline]
    pub fn is_named(&self, key: Key, name_mask: u16) -> bool {
        self.with_customer(key, |customer| {
            !customer.totals.is_empty() && customer.name_mask == Some(name_mask)
        })
        .unwrap_or(false)
    }

    /// Returns all totals. The pages are shared, not copied.
    pub fn snapshot(&self) -> SavedTotals {
        let page_count = if self.is_in_use() { PAGES } else { 0 };
        let pages = (0..page_count).filter_map(|number| Some((number, self.page(number)?)));
        SavedTotals { pages: pages.collect(), ..self.head() }
    }

    pub(crate) fn has_total_at(&self, charge: &Charge, second: u32) -> bool {
        self.series_of_total(charge.key, Window::at(charge, second)).is_some()
    }

    pub(crate) fn has_totals(&self, key: Key) -> bool {
        self.with_customer(key, |customer| customer.totals.is_empty()) == Some(false)
    }

    pub(super) fn series_of_total(&self, key: Key, window: Option<Window>) -> Option<SeriesId> {
        self.with_customer(key, |customer| customer.units(window?).map(|_| customer.series))?
    }

    /// Returns the quota that is left in the window containing `second`, according to its total, or
    /// `u64::MAX` if the limit is not retained.
    ///
    /// Returns 0 if the window is unknown or closed. A closed window's total omits the units that
    /// were carried out of it.
    pub(crate) fn remaining_at(&self, charge: &Charge, second: u32, now: Now) -> u64 {
        let Some(id) = self.series_of(charge.limit) else { return u64::MAX };
        let now = to_epoch_secs(now.calendar());
        let closed_through =
            lock(&self.head).series.get(&id).map(|series| series.closed_through(now));
        let window =
            self.window_at(charge, second).filter(|window| Some(window.ends_at) > closed_through);
        let Some(window) = window else { return 0 };

        let used = self.with_customer(charge.key, |customer| {
            customer.units(window).unwrap_or(0).saturating_sub(customer.carried(window))
        });
        charge.quota.limit().saturating_sub(used.unwrap_or(0).max(0).unsigned_abs())
    }

    /// Returns the units that `charge`'s key paid in `window`, net of refunds, or `None` if there
    /// is no such total.
    pub(crate) fn paid_in(&self, charge: &Charge, window: Window, now: Now) -> Option<u64> {
        let series = self.series_of_total(charge.key, Some(window))?;
        let closed_through =
            lock(&self.head).series.get(&series)?.closed_through(to_epoch_secs(now.calendar()));

        self.with_customer(charge.key, |customer| {
            let mut paid = customer.paid_in(window)?;
            if window.ends_at <= closed_through {
                for later in customer.metadata.iter().filter(|metadata| metadata.window > window) {
                    // Refunds carried by release 0.4.0 have no recorded origin, so they all count
                    // against this window.
                    let untraced = later.carried.saturating_sub(later.origins.traced);
                    paid = paid.saturating_add(untraced.min(0));
                }
            }
            Some(paid.max(0).unsigned_abs())
        })?
    }

    /// Returns the window that counts a charge made at `second`. The charge carries only two
    /// windows, so any other is looked up in the customer's totals.
    pub(super) fn window_at(&self, charge: &Charge, second: u32) -> Option<Window> {
        Window::charged_at(charge, second).or_else(|| self.stored_window_at(charge.key, second))
    }

    pub(super) fn stored_window_at(&self, key: Key, second: u32) -> Option<Window> {
        self.with_customer(key, |customer| customer.window_at(second))?
    }

    pub(crate) fn strict_series(&self) -> impl Iterator<Item = SeriesId> {
        let strict = self.strict.iter().zip(0..).filter(|(flag, _)| flag.load(Ordering::Relaxed));
        strict.filter_map(|(_, number)| self.series_of(LimitId(number)))
    }

    pub(crate) fn api_memory(
        &self,
        limit: LimitId,
        growth_budget: &GrowthBudget,
    ) -> Option<ApiMemory> {
        lock(&self.head).api_memory(self.series_of(limit)?, growth_budget)
    }

    pub(crate) fn is_strict(&self, charge: &Charge) -> bool {
        let flag = self.strict.get(usize::from(charge.limit.0));
        flag.is_some_and(|flag| flag.load(Ordering::Relaxed))
            && charge.effect != Effect::Shadow
            && self.rules_version() >= rules::STRICT_LIMITS
    }

    /// Returns a reservation's `charges`, with each retained charge moved to the current window if
    /// its own has ended since it was resolved. All later steps of the reservation count in the
    /// returned windows.
    pub(crate) fn in_current_windows<'c>(
        &self,
        charges: &'c [Charge],
        now: Now,
    ) -> Cow<'c, [Charge]> {
        let mut moved = Cow::Borrowed(charges);
        let second = to_epoch_secs(now.calendar());
        for (index, charge) in charges.iter().enumerate() {
            if self.series_of(charge.limit).is_some()
                && let Some(window) = Window::containing(charge, second)
                && Window::resolved_for(charge) != Some(window)
                && let Quota::Calendar(calendar) | Quota::Prepaid(calendar) =
                    &mut moved.to_mut()[index].quota
            {
                // The next window's end is approximate. No reservation stays open long enough for
                // that to matter.
                let Window { opens_at, ends_at } = window;
                let next_ends_at = ends_at.saturating_add(ends_at - opens_at);
                calendar.move_to(Boundaries { opens_at, ends_at, next_ends_at });
            }
        }
        moved
    }
}

/// Gaps.
impl Totals {
    /// Returns false if no series could be affected by a gap with this scope and span.
    pub fn may_record_gap(&self, GapScope { limit, total }: GapScope, span: Span) -> bool {
        self.series_of(limit).is_some()
            || total.is_some_and(|(key, window)| self.series_of_total(key, Some(window)).is_some())
            || self.has_series_that_ended_since(span.from)
    }

    /// Appends an event for `gap`, unless no series could be affected.
    pub fn encode_gap(&self, scope: GapScope, gap: Gap, events: &mut Vec<u8>) {
        if self.may_record_gap(scope, gap.span) {
            TotalsEvent::Gap(scope, gap).encode(events);
        }
    }

    /// Returns whether `scope` is a single total that already has a gap covering `gap`.
    pub fn has_gap(&self, scope: GapScope, gap: Gap) -> bool {
        let Some((key, window)) = scope.total else { return false };
        let covers = |known: &Gap| known.cause == gap.cause && known.span.covers(gap.span);
        self.with_customer(key, |customer| customer.own_gaps(window).iter().any(covers))
            == Some(true)
    }

    fn has_series_that_ended_since(&self, second: u32) -> bool {
        lock(&self.head).series.values().any(|series| has_ended_since(series, second))
    }
}
