//! The memory rules for usage totals while any member runs release 0.3.0, which has no per-API
//! reserves.

use crate::growth_budget::{GrowthBudget, TotalsHeadroom};

use super::{HEAP_COPIES, Headroom, KNOWN_PERCENT, NEW_PERCENT};

/// New customers get totals while all totals use less than this percentage of the budget.
const TOTALS_NEW_PERCENT: u64 = 40;

/// Like `TOTALS_NEW_PERCENT`, for additional totals of known customers.
const TOTALS_KNOWN_PERCENT: u64 = 50;

impl Headroom<'_> {
    pub(super) fn growth_budget_as_format_5(&self) -> GrowthBudget {
        let totals_bytes = HEAP_COPIES * self.state.totals().bytes();
        let used = self.used();
        let fits = |totals_percent, state_percent| {
            used < self.unreserved(state_percent)
                && totals_bytes < self.percent_of_max(totals_percent)
        };

        let totals = if fits(TOTALS_NEW_PERCENT, NEW_PERCENT) {
            TotalsHeadroom::Any
        } else if fits(TOTALS_KNOWN_PERCENT, KNOWN_PERCENT) {
            TotalsHeadroom::Known
        } else {
            self.headroom_when_full()
        };
        GrowthBudget {
            totals,
            max_bytes: GrowthBudget::NO_MAX,
            is_for_account: false,
            may_be_for_account: false,
        }
    }
}
