//! Creates totals, and remembers when there was no memory for one.
//!
//! A refusal cannot name its customer, because that would take memory. So the
//! [series](crate::totals::Series) keeps its time, and a total that is created later gets that gap
//! if its customer may be the one who was refused.
//!
//! For example, the memory is full at 10:00, and a stranger (`totals/headroom.rs`) gets no total.
//! Each stranger who gets a total later in that window has a [`Gap`] for 10:00.

use alloc::vec::Vec;

use crate::allowance::{Allowance, TotalsHeadroom};
use crate::charge::Charge;
use crate::key::Key;
use crate::time::Now;
use crate::totals::{
    Cause, Customer, Gap, SavedTotals, SeriesId, SeriesRecord, Window, has_capacity_everywhere,
    seconds_of,
};

use super::{Totals, lock};

/// Names a total, which may not exist yet.
#[derive(Clone, Copy)]
pub(super) struct TotalName {
    pub(super) series: SeriesId,
    pub(super) key: Key,
    pub(super) window: Window,
}

impl Totals {
    /// Creates a total, unless it exists. Without memory for it, this records the gap `missed` and
    /// returns `None`.
    pub(super) fn create_total(
        &self,
        head: &mut SavedTotals,
        name: TotalName,
        missed: Gap,
        now: Now,
        allowance: &Allowance,
    ) -> Option<()> {
        let TotalName { series, key, window } = name;
        let has_total = self.with_customer(key, |customer| customer.units(window).is_some());
        if has_total == Some(true) {
            return Some(());
        }

        // A stranger has neither totals nor an account that an operator has recorded.
        let last_total =
            self.with_customer(key, |customer| customer.totals.last().copied()).flatten();
        let is_stranger = last_total.is_none() && !allowance.is_for_account;
        let fullest_allowed = if is_stranger { TotalsHeadroom::Any } else { TotalsHeadroom::Known };
        let has_capacity = self.headroom_of(head, series, allowance) <= fullest_allowed;
        let record = &mut head.series.get_mut(&series)?.record;
        if !has_capacity {
            let refused = if is_stranger && !allowance.may_be_for_account {
                &mut record.refused_strangers
            } else {
                &mut record.refused
            };
            let cause =
                if self.records_causes_of_refusals() { missed.cause } else { Cause::OldNoCapacity };
            refused.insert(Gap { cause, span: missed.span.moved_into(window) });
            return None;
        }

        // Late charges open totals out of order. Then a customer with totals may have had none when
        // strangers were refused.
        let mut was_stranger = is_stranger;
        if self.tracks_late_strangers() {
            was_stranger |= last_total.is_some_and(|last| window < last.window);
            if is_stranger && window.ends_at <= seconds_of(now.calendar()) {
                extend_refusals_to_all(record, window.ends_at);
            }
        }

        let as_stranger = record.refused_strangers.within(window).filter(|_| was_stranger);
        let gaps: Vec<Gap> = record.refused.within(window).chain(as_stranger).collect();
        let generation = record.erasures;
        self.change(head, key, |customer| {
            let customer = customer.get_or_insert_with(|| Customer::new(series, generation));
            customer.open(window, now);
            for gap in gaps {
                customer.note_gap(window, gap);
            }
        });
        Some(())
    }

    /// Notes that an operator has recorded a new identity or account in an API. Its customer may be
    /// a stranger who was refused, and no longer looks like one. So the refusals so far concern
    /// everybody who gets a total later in their windows.
    pub fn note_new_identity(&self, api: &str) {
        if !self.tracks_late_strangers() {
            return;
        }

        let mut head = lock(&self.head);
        for series in head.series.values_mut().filter(|series| series.api == api) {
            extend_refusals_to_all(&mut series.record, 0);
        }
    }

    /// Gives the first total of a link the gaps of strangers, unless the totals of its chain show
    /// that the customer was not refused in this window.
    pub(super) fn inherit_refusals(&self, key: Key, window: Window, links: &[Charge]) {
        let Some(series) = self.series_of_total(key, Some(window)) else { return };
        if links.iter().any(|link| self.was_known(link, window)) {
            return;
        }

        let mut head = lock(&self.head);
        let Some(series) = head.series.get(&series) else { return };
        let gaps: Vec<Gap> = series.record.refused_strangers.within(window).collect();
        self.change(&mut head, key, |customer| {
            if let Some(customer) = customer {
                for gap in gaps {
                    customer.note_gap(window, gap);
                }
            }
        });
    }

    /// Whether the totals of this link prove that its customer was no refused stranger in `window`.
    fn was_known(&self, link: &Charge, window: Window) -> bool {
        let pays_first = link.on.link().is_some_and(|link| link.rank == 0);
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
    pub(super) fn headroom_of(
        &self,
        head: &mut SavedTotals,
        series: SeriesId,
        allowance: &Allowance,
    ) -> TotalsHeadroom {
        let is_far_from_full = allowance.max == Allowance::NO_MAX;
        if is_far_from_full || has_capacity_everywhere(self.bytes(), allowance) {
            return allowance.totals;
        }

        let memory = head.memory_of(series, allowance);
        memory.map_or(TotalsHeadroom::None, |memory| memory.left(allowance.totals))
    }
}

/// Lets the refusals of strangers from this second on concern all who get a total later.
fn extend_refusals_to_all(record: &mut SeriesRecord, from: u32) {
    for gap in record.refused_strangers.within(Window { opens_at: from, ends_at: u32::MAX }) {
        record.refused.insert(gap);
    }
}
