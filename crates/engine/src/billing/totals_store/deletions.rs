//! Predicts which totals a shorter `keep` deletes, and when, for the preview of a policy change.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use crate::billing::totals::{PAGES, Series, SeriesId};
use crate::rules;

use super::Totals;

/// The totals of one series that are deleted at one time, because its `keep` was shortened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedDeletion {
    pub api: String,
    /// The limit's name, including the name of its window.
    pub limit: String,
    /// The end of the grace period. `None` if the totals are deleted at once.
    pub at: Option<u32>,
    /// The window ends of the deleted totals. Earlier totals would have expired anyway.
    pub window_ends: Range<u32>,
    /// The number of such totals that exist now.
    pub totals: u64,
}

/// Whether a policy change waits for grace periods, or ends all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletionTiming {
    AfterGracePeriod,
    Immediate,
}

impl Totals {
    /// Returns whether a shorter `keep` starts a grace period. In a cluster, that needs the support
    /// of all members.
    pub(super) fn has_grace_periods(&self) -> bool {
        self.rules_version() >= rules::GRACE_PERIOD
    }

    /// Returns the deletions that would follow if the series got the retention periods in `keeps`
    /// at `now`, including those that earlier changes have scheduled. May scan all customers.
    pub fn planned_deletions(
        &self,
        keeps: &BTreeMap<SeriesId, u32>,
        timing: DeletionTiming,
        now: u32,
    ) -> Vec<PlannedDeletion> {
        let head = self.head();
        let now = now.max(head.last_applied_second);
        let timing = if self.has_grace_periods() { timing } else { DeletionTiming::Immediate };

        let mut by_series = BTreeMap::new();
        for (id, series) in &head.series {
            let keep = keeps.get(id).copied().unwrap_or(series.keep);
            let deletions = plan(series, keep, timing, now);
            if !deletions.is_empty() {
                by_series.insert(*id, deletions);
            }
        }

        let page_count = if by_series.is_empty() { 0 } else { PAGES };
        for page in (0..page_count).filter_map(|number| self.page(number)) {
            for customer in page.values() {
                for deletion in by_series.get_mut(&customer.series).into_iter().flatten() {
                    let ends = customer.totals.iter().map(|total| total.window.ends_at);
                    let deleted = ends.filter(|end| deletion.window_ends.contains(end)).count();
                    deletion.totals += deleted as u64;
                }
            }
        }
        by_series.into_values().flatten().collect()
    }
}

/// Returns the deletions that follow if `series` gets `keep`, without counting their totals.
fn plan(series: &Series, keep: u32, timing: DeletionTiming, now: u32) -> Vec<PlannedDeletion> {
    let deletion = |at: Option<u32>, longer: u32, shorter: u32| {
        let second = at.unwrap_or(now);
        let first_end = second.saturating_sub(longer).max(series.retained_from(now));
        (shorter < longer).then(|| PlannedDeletion {
            api: series.api.clone(),
            limit: series.limit.clone(),
            at,
            window_ends: first_end..second.saturating_sub(shorter),
            totals: 0,
        })
    };
    if timing == DeletionTiming::Immediate {
        return Vec::from_iter(deletion(None, series.keep_at(now), keep));
    }

    let mut periods = series.grace_periods.clone();
    periods.record_change(series.keep, keep, now);
    let deletions = periods.all().iter().filter_map(|period| {
        deletion(Some(period.ends_at), period.keep, periods.keep_at(period.ends_at).max(keep))
    });
    deletions.collect()
}
