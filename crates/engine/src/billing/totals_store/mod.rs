//! The [totals] of a state. `booking` says what each command adds to them, and `gaps` notes where
//! they may be wrong.
//!
//! [Customers] are spread over [pages](crate::page), and the *head* has everything else. The head
//! and each page have a lock of their own. The head is locked first. A charge needs only the lock
//! of the page if it goes to its customer's last total, and that window still runs.
//!
//! Times of type `u32` are calendar seconds since the epoch.
//!
//! # Creating totals
//!
//! Creates totals, and remembers when there was no memory for one.
//!
//! A refusal cannot name its customer, because that would take memory. So the
//! [series](crate::billing::totals::Series) keeps its time, and a total that is created later gets
//! that gap if its customer may be the one who was refused.
//!
//! For example, the memory is full at 10:00, and a stranger (`totals/headroom.rs`) gets no total.
//! Each stranger who gets a total later in that window has a [`Gap`] for 10:00.
//!
//! # Strict limits
//!
//! A *strict* limit serves nothing that it cannot bill: it has `keep` and
//! `when_unavailable = "deny"`.
//!
//! A single node or a leader refuses a command if a strict limit has no memory for its
//! [total](crate::billing::totals::Total) (`admit_total` in `state/headroom/billing.rs`). So a
//! command that is applied always gets that total, even if the memory has filled up since.
//!
//! For example, a new customer comes while the memory for totals is full. Another limit serves the
//! request, and records a [gap](crate::billing::totals::Gap). A strict limit does not serve it.
//!
//! [totals]: crate::billing::totals::Total
//! [Customers]: crate::billing::totals::Customer

mod gaps;
mod legacy;
mod posting;

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::ops::Deref;

use crate::billing::totals::{
    ApiMemory, Customer, CustomerPage, Gap, GapCause, PAGES, RetainedLimit, SavedTotals, SeriesId,
    SeriesRecord, Span, Window, has_capacity_everywhere, page_of, to_epoch_secs,
};
use crate::charge::{Charge, Effect, LimitId};
use crate::growth_budget::{GrowthBudget, TotalsHeadroom};
use crate::key::Key;
use crate::kinds::Period;
use crate::sync::{AtomicBool, AtomicU64, Mutex, MutexGuard, Ordering, PoisonError};
use crate::table::LIMITS_MAX;
use crate::time::{Now, SECOND};

pub(crate) use posting::TotalsDelta;
pub(crate) use posting::saturating_signed;

/// One page is swept of old totals for each second that passes, but at most this many in one call.
const SWEPT_PAGES_MAX: u32 = 4;
/// Stands for the series of a limit that is not kept.
const NOT_RETAINED: u64 = 0;

/// The totals of all kept limits. Its atomics are relaxed: each is read by itself.
pub struct Totals {
    /// For each limit, the number of its series, or [`NOT_RETAINED`].
    series_by_limit: Box<[AtomicU64]>,
    /// For each limit, whether it is strict.
    strict: Box<[AtomicBool]>,
    /// Whether there is any series.
    is_in_use: AtomicBool,
    /// This and `has_format_7` are the switches of [`legacy`], which alone reads them.
    has_legacy_rules: AtomicBool,
    has_format_7: AtomicBool,
    bytes: AtomicU64,
    /// Everything but the customers. Its own field `pages` stays empty.
    head: Box<Mutex<SavedTotals>>,
    pages: Box<[Mutex<Option<CustomerPage>>; PAGES]>,
}

/// Names a total, which may not exist yet.
#[derive(Clone, Copy)]
struct TotalKey {
    series: SeriesId,
    key: Key,
    window: Window,
}

impl Totals {
    pub(crate) fn new() -> Self {
        Self {
            series_by_limit: (0..LIMITS_MAX).map(|_| AtomicU64::new(NOT_RETAINED)).collect(),
            strict: (0..LIMITS_MAX).map(|_| AtomicBool::new(false)).collect(),
            is_in_use: AtomicBool::new(false),
            has_legacy_rules: AtomicBool::new(false),
            has_format_7: AtomicBool::new(true),
            bytes: AtomicU64::new(0),
            head: Box::default(),
            pages: Box::new([const { Mutex::new(None) }; PAGES]),
        }
    }

    /// Whether any limit has totals, or had some.
    #[inline(always)]
    pub fn is_in_use(&self) -> bool {
        self.is_in_use.load(Ordering::Relaxed)
    }

    /// An upper bound of the memory of all totals. It is the same on all machines.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The series of a limit, if the policy in force keeps it.
    #[inline]
    pub fn series_of(&self, limit: LimitId) -> Option<SeriesId> {
        let id = self.series_by_limit.get(usize::from(limit.0))?.load(Ordering::Relaxed);
        (id != NOT_RETAINED).then_some(SeriesId(id))
    }

    /// Whether the limit of any of these charges has totals.
    #[cold]
    pub fn retains_any(&self, charges: &[Charge]) -> bool {
        charges.iter().any(|charge| self.series_of(charge.limit).is_some())
    }

    /// Whether a limit has totals that [exports list](crate::billing::totals::Series::is_listed).
    pub(crate) fn is_listed(&self, limit: LimitId) -> bool {
        let head = lock(&self.head);
        self.series_of(limit)
            .and_then(|id| head.series.get(&id))
            .is_some_and(|series| series.is_listed())
    }

    #[inline]
    fn lock_page(&self, number: usize) -> MutexGuard<'_, Option<CustomerPage>> {
        lock(&self.pages[number % PAGES])
    }

    /// A page as it is now. Drop it soon: while it lives, a change has to copy its customer.
    pub fn page(&self, number: usize) -> Option<CustomerPage> {
        self.lock_page(number).clone()
    }

    /// A copy of everything but the pages.
    pub fn head(&self) -> SavedTotals {
        lock(&self.head).clone()
    }

    /// Locks the head for reading. No total can be created until the guard is dropped.
    pub fn lock_head(&self) -> impl Deref<Target = SavedTotals> {
        lock(&self.head)
    }

    /// Looks at a customer, if there is one with this key.
    #[inline]
    pub fn with_customer<T>(&self, key: Key, visit: impl FnOnce(&Customer) -> T) -> Option<T> {
        self.lock_page(page_of(key)).as_ref()?.get(&key).map(visit)
    }

    /// Whether a customer has a name with the parts of its key that have a bit in `shown`. One
    /// without totals may be removed at any time, so its name does not count.
    #[inline]
    pub fn is_named(&self, key: Key, name_mask: u16) -> bool {
        self.with_customer(key, |customer| {
            !customer.totals.is_empty() && customer.name_mask == Some(name_mask)
        })
        .unwrap_or(false)
    }

    /// Keeps these limits from `now` on, and no others. All nodes of a cluster must do that at the
    /// same entry.
    pub fn set_retained_limits(&self, limits: Vec<RetainedLimit>, now: u32) {
        let mut head = lock(&self.head);
        head.api_sums = None;
        let mut series_by_limit = vec![NOT_RETAINED; LIMITS_MAX];
        for RetainedLimit { limit, id, mut series, charged_since } in limits {
            let earlier = head.series.remove(&id);
            let ended_at = earlier.as_ref().and_then(|earlier| earlier.ended_at);
            // From this second until now, the limit may have been charged without totals.
            let missed_from = if earlier.is_some() { ended_at } else { charged_since };
            if let Some(mut earlier) = earlier {
                // Payments are totalled in any case, so their series go on without `keep`. A
                // shorter time would remove rows that may not be billed yet.
                if !series.is_listed() && self.preserves_payment_retention() {
                    series.keep = earlier.keep;
                }
                if self.records_edits_and_erasures() {
                    earlier.record_edit(&series, now);
                }
                series.inherit_from(earlier, now);
            }

            match missed_from {
                None => {}
                Some(_) if self.marks_whole_limits() => {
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

    /// Changes, adds or removes a customer, and counts its memory.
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

    /// Notes the time, and removes some totals that are older than `keep`. `is_held` says whether a
    /// key is a link of an open hold.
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

    /// Removes the totals that are older than `keep` from the page whose turn it is, and the
    /// customers that have none left. The settlement of a hold needs its customer's name and last
    /// two totals.
    fn sweep(&self, head: &mut SavedTotals, is_held: &dyn Fn(Key) -> bool) {
        let is_due = |customer: &Customer| {
            let oldest = customer.totals.first();
            oldest.is_none_or(|total| total.window.ends_at < oldest_retained_end(head, customer))
        };
        let mut page = self.lock_page(head.next_page as usize);
        // Look before changing, so that a page that a snapshot shares is not copied for nothing.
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

    /// All totals, for a snapshot. It copies none of them.
    pub fn snapshot(&self) -> SavedTotals {
        let page_count = if self.is_in_use() { PAGES } else { 0 };
        let pages = (0..page_count).filter_map(|number| Some((number, self.page(number)?)));
        SavedTotals { pages: pages.collect(), ..self.head() }
    }

    /// Replaces all totals by those of a snapshot, and counts their memory anew.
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
            // The binding outlives the guard, so the old page is freed without the lock.
            let _old = core::mem::replace(&mut *self.lock_page(number), pages.remove(&number));
        }
        self.is_in_use.store(!saved.series.is_empty(), Ordering::Relaxed);
        saved.api_sums = None;
        *lock(&self.head) = saved;
    }
}

impl Totals {
    /// Creates a total, unless it exists. Without memory for it, this records the gap `missed` and
    /// returns `None`.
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

        // A stranger has neither totals nor an account that an operator has recorded.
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
            let cause = if self.records_causes_of_refusals() {
                missed.cause
            } else {
                GapCause::OldNoCapacity
            };
            refused.insert(Gap { cause, span: missed.span.clamp_to(window) });
            return None;
        }

        // Late charges open totals out of order. Then a customer with totals may have had none when
        // strangers were refused.
        let mut was_unknown = is_unknown;
        if self.tracks_late_unknown_customers() {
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

    /// Notes that an operator has recorded a new identity or account in an API. Its customer may be
    /// a stranger who was refused, and no longer looks like one. So the refusals so far concern
    /// everybody who gets a total later in their windows.
    pub fn record_new_identity(&self, api: &str) {
        if !self.tracks_late_unknown_customers() {
            return;
        }

        let mut head = lock(&self.head);
        for series in head.series.values_mut().filter(|series| series.api == api) {
            extend_refusals_to_all(&mut series.record, 0);
        }
    }

    /// Gives the first total of a link the gaps of strangers, unless the totals of its chain show
    /// that the customer was not refused in this window.
    fn inherit_refusals(&self, key: Key, window: Window, links: &[Charge]) {
        let Some(series) = self.series_of_total(key, Some(window)) else { return };
        if links.iter().any(|link| self.was_known(link, window)) {
            return;
        }

        let mut head = lock(&self.head);
        let Some(series) = head.series.get(&series) else { return };
        let gaps: Vec<Gap> = series.record.refused_unknown.within(window).collect();
        self.update_customer(&mut head, key, |customer| {
            if let Some(customer) = customer {
                for gap in gaps {
                    customer.record_gap(window, gap);
                }
            }
        });
    }

    /// Whether the totals of this link prove that its customer was no refused stranger in `window`.
    fn was_known(&self, link: &Charge, window: Window) -> bool {
        let pays_first = link.on.chain_position().is_some_and(|link| link.rank == 0);
        let was_known = self.with_customer(link.key, |customer| {
            let is_first_link_without_gaps = pays_first && customer.own_gaps(window).is_empty();
            customer
                .totals
                .first()
                .is_some_and(|first| first.window < window || is_first_link_without_gaps)
        });
        was_known == Some(true)
    }

    /// Which new totals still fit into the memory for the API of a series.
    fn headroom_for(
        &self,
        head: &mut SavedTotals,
        series: SeriesId,
        growth_budget: &GrowthBudget,
    ) -> TotalsHeadroom {
        let is_far_from_full = growth_budget.max_bytes == GrowthBudget::NO_MAX;
        if is_far_from_full || has_capacity_everywhere(self.bytes(), growth_budget) {
            return growth_budget.totals;
        }

        let memory = head.api_memory(series, growth_budget);
        memory.map_or(TotalsHeadroom::None, |memory| memory.headroom(growth_budget.totals))
    }
}

impl Totals {
    /// Makes these limits strict, and no others. All nodes of a cluster must do that at the same
    /// entry.
    pub fn set_strict(&self, limits: &BTreeSet<LimitId>) {
        for (flag, number) in self.strict.iter().zip(0..) {
            flag.store(limits.contains(&LimitId(number)), Ordering::Relaxed);
        }
    }

    /// Whether a charge is enforced by a strict limit.
    pub(crate) fn is_strict(&self, charge: &Charge) -> bool {
        let flag = self.strict.get(usize::from(charge.limit.0));
        flag.is_some_and(|flag| flag.load(Ordering::Relaxed))
            && charge.effect != Effect::Shadow
            && self.enforces_strict_limits()
    }

    /// The [series](crate::billing::totals::Series) of all strict limits.
    pub(crate) fn strict_series(&self) -> impl Iterator<Item = SeriesId> {
        let strict = self.strict.iter().zip(0..).filter(|(flag, _)| flag.load(Ordering::Relaxed));
        strict.filter_map(|(_, number)| self.series_of(LimitId(number)))
    }

    /// The memory for the total of a charge that is being applied. A strict limit was promised its
    /// total, so it has no bound. Any other gets what the leader has `stated`.
    fn growth_budget_for(&self, charge: &Charge, stated: &GrowthBudget) -> GrowthBudget {
        if self.is_strict(charge) {
            GrowthBudget { is_for_account: stated.is_for_account, ..GrowthBudget::default() }
        } else {
            *stated
        }
    }

    /// Whether the key of a charge has a total for the window of this second.
    pub(crate) fn has_total_at(&self, charge: &Charge, second: u32) -> bool {
        self.series_of_total(charge.key, Window::at(charge, second)).is_some()
    }

    /// How much memory the totals of a limit's API take, and may take. `None`: it has no totals.
    pub(crate) fn api_memory(
        &self,
        limit: LimitId,
        growth_budget: &GrowthBudget,
    ) -> Option<ApiMemory> {
        lock(&self.head).api_memory(self.series_of(limit)?, growth_budget)
    }
}

/// Removes the gaps, and the ended series, that are too old to concern a kept total.
fn prune_series(head: &mut SavedTotals, now: u32) {
    let longest_window = (Period::Year.max_length().get() / SECOND) as u32;
    head.api_sums = None;
    head.series.retain(|_, series| {
        let oldest = now.saturating_sub(series.keep).saturating_sub(longest_window);
        series.prune_before(oldest);
        series.ended_at.is_none_or(|ended_at| ended_at >= oldest)
    });

    // A snapshot stores the nodes that are away only if there is a series.
    if head.series.is_empty() {
        head.disconnected_since.clear();
        head.sync_states.clear();
    }
}

/// The earliest end of a window that a customer's limit still keeps.
fn oldest_retained_end(head: &SavedTotals, customer: &Customer) -> u32 {
    let series = head.series.get(&customer.series);
    series.map_or(u32::MAX, |series| series.retained_from(head.last_applied_second))
}

#[inline]
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Lets the refusals of strangers from this second on concern all who get a total later.
fn extend_refusals_to_all(record: &mut SeriesRecord, from: u32) {
    for gap in record.refused_unknown.within(Window { opens_at: from, ends_at: u32::MAX }) {
        record.refused.insert(gap);
    }
}
