//! The live store of usage totals. See [`crate::billing::totals`] for the data model. `posting`
//! adds units, `gaps` and `early_refunds` record where totals may be wrong, and `queries` reads
//! them.
//!
//! Every billed check updates a total, so a single lock would serialize all threads. Customers are
//! therefore sharded into copy-on-write [pages](crate::page), each with its own lock. Adding to a
//! customer's last total during its window locks only the page. Changes that affect memory use also
//! lock the *head*, which holds everything else. The head is always locked before a page.
//!
//! Times of type `u32` are calendar time in seconds since the Unix epoch.
//!
//! # Refused totals
//!
//! If there is no memory for a total, there is also none to record which customer was refused. The
//! series records only the time. A total that is created later in the same window inherits that
//! time as a [`Gap`] if its customer could be the one that was refused. For example, if an unknown
//! customer is refused at 10:00, every unknown customer that gets a total later in that window has
//! a gap at 10:00.
//!
//! # Strict limits
//!
//! A *strict* limit has `keep` and `when_unavailable = "deny"`, and serves nothing that it cannot
//! bill. Where another limit would serve the request and record a gap, a standalone node or the
//! leader refuses the command (see `Headroom::admit`). A command that is applied therefore always
//! gets its total on a strict limit, even if memory has filled up since.

mod amendments;
mod deletions;
mod early_refunds;
mod gaps;
mod legacy;
mod new_links;
mod posting;
mod prefetch;
mod queries;
mod reservations;

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::ops::Deref;

use crate::billing::totals::{
    Customer, CustomerPage, Gap, GapCause, GracePeriods, PAGES, RetainedLimit, SavedTotals,
    SeriesExtensions, SeriesId, Span, Window, has_capacity_everywhere, page_of, to_epoch_secs,
};
use crate::charge::{Charge, LimitId};
use crate::growth_budget::{GrowthBudget, TotalsHeadroom};
use crate::key::Key;
use crate::kinds::Period;
use crate::rules::{self, SharedRulesVersion};
use crate::sync::{AtomicBool, AtomicU64, Mutex, MutexGuard, Ordering, PoisonError};
use crate::table::LIMITS_MAX;
use crate::time::{Now, SECOND};

pub use deletions::{DeletionTiming, PlannedDeletion};
pub(crate) use posting::TotalsDelta;
pub(crate) use posting::saturating_signed;

/// The sweep visits one page per elapsed second, but at most this many at once.
const SWEPT_PAGES_MAX: u32 = 4;
const NOT_RETAINED: u64 = 0;

/// The usage totals of all limits. Every method only reads them.
///
/// Relaxed ordering is enough for the atomics, because none of them publishes other data.
pub struct Totals {
    /// The series id of each limit, or `NOT_RETAINED`, indexed by limit id.
    series_by_limit: Box<[AtomicU64]>,
    /// Indexed by limit id. See `TotalsWriter::set_strict`.
    strict: Box<[AtomicBool]>,
    is_in_use: AtomicBool,
    rules_version: SharedRulesVersion,
    bytes: AtomicU64,
    /// Everything except the customers. Its own `pages` field is empty.
    head: Box<Mutex<SavedTotals>>,
    pages: Box<[Mutex<Option<CustomerPage>>; PAGES]>,
}

/// The totals with write access. Only [`Billing`](super::Billing) has a writer.
pub(crate) struct TotalsWriter(Totals);

impl Deref for TotalsWriter {
    type Target = Totals;

    #[inline]
    fn deref(&self) -> &Totals {
        &self.0
    }
}

/// The identity of one total.
#[derive(Clone, Copy)]
struct TotalKey {
    series: SeriesId,
    key: Key,
    window: Window,
}

impl TotalsWriter {
    pub(crate) fn new(rules_version: SharedRulesVersion) -> Self {
        Self(Totals {
            series_by_limit: (0..LIMITS_MAX).map(|_| AtomicU64::new(NOT_RETAINED)).collect(),
            strict: (0..LIMITS_MAX).map(|_| AtomicBool::new(false)).collect(),
            is_in_use: AtomicBool::new(false),
            rules_version,
            bytes: AtomicU64::new(0),
            head: Box::default(),
            pages: Box::new([const { Mutex::new(None) }; PAGES]),
        })
    }

    /// Installs the series of a new policy, and ends all other series. A series that starts late or
    /// resumes gets a gap for the time that it missed.
    ///
    /// All nodes of a cluster must call this at the same log entry.
    pub(crate) fn set_retained_limits(&self, limits: Vec<RetainedLimit>, now: u32) {
        let mut head = lock(&self.head);
        head.api_sums = None;
        let last_applied_second = head.last_applied_second;
        let mut series_by_limit = vec![NOT_RETAINED; LIMITS_MAX];
        for RetainedLimit { limit, id, mut series, charged_since } in limits {
            let earlier = head.series.remove(&id);
            let ended_at = earlier.as_ref().and_then(|earlier| earlier.ended_at);
            let missed_from = if earlier.is_some() { ended_at } else { charged_since };
            if let Some(mut earlier) = earlier {
                // A payment's series continues without `keep`. Shortening its retention would drop
                // totals that may not have been invoiced yet.
                if !series.is_listed() && self.rules_version() >= rules::PAYMENT_RETENTION {
                    series.keep = earlier.keep;
                }
                if self.rules_version() >= rules::SERIES_EDITS {
                    earlier.record_edit(&series, now, last_applied_second);
                }
                if self.has_grace_periods() {
                    // `now` lags behind the calendar after the clock was set back.
                    let now = now.max(last_applied_second);
                    earlier.grace_periods.record_change(earlier.keep, series.keep, now);
                }
                series.inherit_from(earlier, now);
            }

            match missed_from {
                None => {}
                Some(_) if self.rules_version() < rules::GAPS => {
                    series.mark(Span { from: ended_at.unwrap_or(now).min(now), to: now });
                }
                Some(from) => {
                    let span = Span { from: from.min(now), to: now };
                    series.record.gaps.insert(Gap { cause: GapCause::NotKept, span });
                }
            }

            head.series.insert(id, series);
            if let Some(slot) = series_by_limit.get_mut(usize::from(limit.0)) {
                *slot = id.0;
            }
        }

        for (_, series) in head.series.iter_mut().filter(|(id, _)| !series_by_limit.contains(&id.0))
        {
            series.ended_at.get_or_insert(now);
        }

        for (slot, id) in self.series_by_limit.iter().zip(series_by_limit) {
            slot.store(id, Ordering::Relaxed);
        }
        self.is_in_use.store(!head.series.is_empty(), Ordering::Relaxed);
    }

    /// Ends all grace periods. All nodes of a cluster must call this at the same log entry.
    fn end_grace_periods(&self) {
        for series in lock(&self.head).series.values_mut() {
            series.grace_periods = GracePeriods::default();
        }
    }

    /// Lets `change` create, modify or delete a customer, and updates the memory accounting.
    fn update_customer<T>(
        &self,
        head: &mut SavedTotals,
        key: Key,
        change: impl FnOnce(&mut Option<Customer>) -> T,
    ) -> T {
        let mut page = self.lock_page(page_of(key));
        let page = page.get_or_insert_default();
        let mut customer = page.remove(&key);
        let before = customer.as_ref().map(|customer| (customer.series, customer.bytes()));

        let result = change(&mut customer);

        if let Some(customer) = customer {
            self.adjust_bytes(head, customer.series, customer.bytes().cast_signed());
            page.insert(key, customer);
        }
        if let Some((series, bytes)) = before {
            self.adjust_bytes(head, series, -bytes.cast_signed());
        }
        result
    }

    fn adjust_bytes(&self, head: &mut SavedTotals, series: SeriesId, difference: i64) {
        self.bytes.fetch_add(difference.cast_unsigned(), Ordering::Relaxed);
        head.adjust_bytes(series, difference);
    }

    /// Records the current time, and sweeps a few pages for expired totals. `is_held` returns
    /// whether a key has an open hold.
    #[inline(never)]
    pub(crate) fn advance_to(&self, now: Now, is_held: &dyn Fn(Key) -> bool) {
        let mut head = lock(&self.head);
        let now = to_epoch_secs(now.calendar());
        let pages_to_sweep = now.saturating_sub(head.last_applied_second).min(SWEPT_PAGES_MAX);
        if core::mem::take(&mut head.is_restored) {
            gaps::record_loss(&mut head, GapCause::Restore, now);
        }
        head.last_applied_second = now;

        for _ in 0..pages_to_sweep {
            self.sweep(&mut head, is_held);
            head.next_page = (head.next_page + 1) % PAGES as u32;
            if head.next_page == 0 {
                prune_series(&mut head, now);
            }
        }
    }

    /// Drops the expired totals of the next page, and the customers that have none left. A customer
    /// with an open hold keeps its name and last two totals, which the settlement needs.
    fn sweep(&self, head: &mut SavedTotals, is_held: &dyn Fn(Key) -> bool) {
        let is_due = |customer: &Customer| {
            let oldest = customer.totals.first();
            oldest.is_none_or(|total| total.window.ends_at < oldest_retained_end(head, customer))
        };
        let mut page = self.lock_page(head.next_page as usize);
        // Check first, to avoid needlessly copying a page that a snapshot shares.
        let Some(page) = page.as_mut().filter(|page| page.values().any(is_due)) else { return };

        let page = page.entries_mut();
        page.retain(|key, customer| {
            let before = customer.bytes();
            let is_held = is_held(*key);
            let needed = customer.totals.iter().rev().take(if is_held { 2 } else { 0 });
            let ends = needed.map(|total| total.window.ends_at);
            customer.prune_before(ends.fold(oldest_retained_end(head, customer), u32::min));

            let after = if customer.totals.is_empty() && !is_held { 0 } else { customer.bytes() };
            self.adjust_bytes(head, customer.series, -(before - after).cast_signed());
            after > 0
        });
        page.shrink_to_fit();
    }

    /// Replaces all totals with `saved`, and recomputes the memory accounting.
    pub(crate) fn restore(&self, mut saved: SavedTotals) {
        let mut pages = core::mem::take(&mut saved.pages);
        self.bytes.store(0, Ordering::Relaxed);
        for series in saved.series.values_mut() {
            series.bytes = 0;
        }
        for customer in pages.values().flat_map(|page| page.values()) {
            self.adjust_bytes(&mut saved, customer.series, customer.bytes().cast_signed());
        }

        for number in 0..PAGES {
            // The binding outlives the guard, so the old page is freed outside the lock.
            let _old = core::mem::replace(&mut *self.lock_page(number), pages.remove(&number));
        }
        self.is_in_use.store(!saved.series.is_empty(), Ordering::Relaxed);
        saved.api_sums = None;
        *lock(&self.head) = saved;
    }
}

impl TotalsWriter {
    /// Creates a total if it is missing. Without capacity, records `missed` as a refusal in the
    /// series and returns `None`.
    ///
    /// A new total inherits the earlier refusals in its window as gaps, because the series does not
    /// record which customers were refused.
    fn create_total(
        &self,
        head: &mut SavedTotals,
        name: TotalKey,
        missed: Gap,
        now: Now,
        growth_budget: &GrowthBudget,
    ) -> Option<()> {
        let TotalKey { series, key, window } = name;
        let has_total = self.with_customer(key, |customer| customer.units(window).is_some());
        if has_total == Some(true) {
            return Some(());
        }

        let last_total =
            self.with_customer(key, |customer| customer.totals.last().copied()).flatten();
        let is_unknown = last_total.is_none() && !growth_budget.is_for_account;
        let fullest_allowed = if is_unknown { TotalsHeadroom::Any } else { TotalsHeadroom::Known };
        let has_capacity = self.headroom_for(head, series, growth_budget) <= fullest_allowed;
        let record = &mut head.series.get_mut(&series)?.record;
        if !has_capacity {
            let refused = if is_unknown && !growth_budget.may_be_for_account {
                &mut record.refused_unknown
            } else {
                &mut record.refused
            };
            let cause = if self.rules_version() >= rules::GAP_CAUSES {
                missed.cause
            } else {
                GapCause::OldNoCapacity
            };
            refused.insert(Gap { cause, span: missed.span.clamp_to(window) });
            return None;
        }

        // Late charges create totals out of order, so a customer that has totals now may have had
        // none at the time of a refusal.
        let mut was_unknown = is_unknown;
        if self.rules_version() >= rules::LATE_UNKNOWN_CUSTOMERS {
            was_unknown |= last_total.is_some_and(|last| window < last.window);
            if is_unknown && window.ends_at <= to_epoch_secs(now.calendar()) {
                extend_refusals_to_all(record, window.ends_at);
            }
        }

        let as_unknown = record.refused_unknown.within(window).filter(|_| was_unknown);
        let gaps: Vec<Gap> = record.refused.within(window).chain(as_unknown).collect();
        let generation = record.erasures;
        self.update_customer(head, key, |customer| {
            let customer = customer.get_or_insert_with(|| Customer::new(series, generation));
            customer.ensure_total(window, now);
            for gap in gaps {
                customer.record_gap(window, gap);
            }
        });
        Some(())
    }

    /// Makes past refusals of unknown customers apply to all customers of `api`. Call it when an
    /// operator records an identity or account, because that customer may have been refused while
    /// it was unknown.
    pub(crate) fn record_new_identity(&self, api: &str) {
        if self.rules_version() < rules::LATE_UNKNOWN_CUSTOMERS {
            return;
        }

        let mut head = lock(&self.head);
        for series in head.series.values_mut().filter(|series| series.api == api) {
            extend_refusals_to_all(&mut series.record, 0);
        }
    }

    fn headroom_for(
        &self,
        head: &mut SavedTotals,
        series: SeriesId,
        growth_budget: &GrowthBudget,
    ) -> TotalsHeadroom {
        if growth_budget.max_bytes.is_none() || has_capacity_everywhere(self.bytes(), growth_budget)
        {
            return growth_budget.totals;
        }

        let memory = head.api_memory(series, growth_budget);
        memory.map_or(TotalsHeadroom::None, |memory| memory.headroom(growth_budget.totals))
    }
}

impl TotalsWriter {
    /// Replaces the set of strict limits. All nodes of a cluster must call this at the same log
    /// entry.
    pub(crate) fn set_strict(&self, limits: &BTreeSet<LimitId>) {
        for (flag, number) in self.strict.iter().zip(0..) {
            flag.store(limits.contains(&LimitId(number)), Ordering::Relaxed);
        }
    }

    /// Returns the budget for creating the total of `charge`: the one that the leader `stated`, or
    /// an unlimited one for a strict limit, whose total was already admitted.
    fn growth_budget_for(&self, charge: &Charge, stated: &GrowthBudget) -> GrowthBudget {
        if self.is_strict(charge) {
            GrowthBudget { is_for_account: stated.is_for_account, ..GrowthBudget::default() }
        } else {
            *stated
        }
    }
}

/// Drops the gaps and ended series that no retained total can refer to.
fn prune_series(head: &mut SavedTotals, now: u32) {
    let longest_window = (Period::Year.max_length().get() / SECOND) as u32;
    head.api_sums = None;
    head.series.retain(|_, series| {
        series.grace_periods.prune(now);
        let oldest = now.saturating_sub(series.keep_at(now)).saturating_sub(longest_window);
        series.prune_before(oldest);
        series.ended_at.is_none_or(|ended_at| ended_at >= oldest)
    });

    // Snapshots store these maps only if there is a series.
    if head.series.is_empty() {
        head.disconnected_since.clear();
        head.sync_states.clear();
    }
}

fn oldest_retained_end(head: &SavedTotals, customer: &Customer) -> u32 {
    let series = head.series.get(&customer.series);
    series.map_or(u32::MAX, |series| series.retained_from(head.last_applied_second))
}

#[inline]
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Makes the refusals of unknown customers since `from` apply to all customers.
fn extend_refusals_to_all(record: &mut SeriesExtensions, from: u32) {
    for gap in record.refused_unknown.within(Window { opens_at: from, ends_at: u32::MAX }) {
        record.refused.insert(gap);
    }
}
