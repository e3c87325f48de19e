//! Bounds on the usage totals and idempotency keys that applying a command may add.
//!
//! Memory use differs between nodes, so apply cannot consult it without replicas diverging. The
//! leader, or a standalone node, checks its own memory beforehand, and every node applies the
//! command with the resulting [`GrowthBudget`].

use core::num::NonZeroU64;

/// The new usage totals for which there is memory, ordered from the most headroom to the least.
///
/// An API can always add totals within its reserve, however full the memory is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TotalsHeadroom {
    /// Any customer may get a new total.
    #[default]
    Any,
    /// Beyond the reserves, only customers with existing totals or a recorded account may.
    Known,
    /// Like `Known`, but idempotency keys may take no more memory. Requires data format 7.
    BillingOnly,
    /// No total may be added beyond the reserves. Existing totals are still updated.
    None,
}

/// The memory available for a command's totals and idempotency key. The default is unbounded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GrowthBudget {
    pub totals: TotalsHeadroom,
    /// The state's memory budget, of which totals and idempotency keys each get a part, or
    /// `None` if the parts are unbounded.
    pub max_bytes: Option<NonZeroU64>,
    /// Whether the command is for an account that an operator has recorded.
    pub is_for_account: bool,
    /// Set if it is no longer known whether the command is for a recorded account, as with deferred
    /// writes.
    pub may_be_for_account: bool,
}

impl GrowthBudget {
    /// A budget that allows no totals beyond the reserves, and has no byte limit.
    pub const NONE: Self = Self {
        totals: TotalsHeadroom::None,
        max_bytes: None,
        is_for_account: false,
        may_be_for_account: false,
    };

    /// Returns the bytes that a structure may hold if it gets `percent` of the budget. The result
    /// is halved, because a snapshot may need a copy.
    #[inline]
    pub fn percent_of_max(&self, percent: u64) -> u64 {
        self.max_bytes.map_or(u64::MAX, NonZeroU64::get) / 200 * percent
    }
}
