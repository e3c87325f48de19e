//! What may grow while a command is applied: [totals] and request ids.
//!
//! Replicas have different amounts of memory, and must still agree. So the node that decides, a
//! single node or a leader, looks at its memory first. Every node that applies the command gets the
//! result as an [`GrowthBudget`].
//!
//! [totals]: crate::billing::totals::Total

/// Which new totals the memory as a whole has capacity for, from the emptiest memory to the
/// fullest. Within its reserve, an API gets new totals however full the memory is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TotalsHeadroom {
    /// Any customer may get a new total.
    #[default]
    Any,
    /// Beyond the reserves, only customers with totals or a recorded account get a new total.
    Known,
    /// Like `Known`, but request ids take no more memory. Only data format 7 has this.
    BillingOnly,
    /// No total may be added beyond the reserves. Existing totals still count.
    None,
}

/// The memory for the totals and the request id of a command. The default sets no bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GrowthBudget {
    /// How full the memory is.
    pub totals: TotalsHeadroom,
    /// The most bytes of the state, of which totals and ids each have a part. 0: no part is nearly
    /// full.
    pub max_bytes: u64,
    /// Whether the command is for an account that an operator has recorded.
    pub is_for_account: bool,
    /// Whether it is no longer known if the command is for such an account, as with the
    /// [arrears](crate::local) of a node.
    pub may_be_for_account: bool,
}

impl GrowthBudget {
    /// The value of `max` that sets no maximum.
    pub(crate) const NO_MAX: u64 = 0;

    /// An allowance with [`TotalsHeadroom::None`], and without a maximum.
    pub const NONE: Self = Self {
        totals: TotalsHeadroom::None,
        max_bytes: Self::NO_MAX,
        is_for_account: false,
        may_be_for_account: false,
    };

    /// The bytes that fit into `percent` percent of the maximum. Each byte counts twice, because a
    /// snapshot may need a copy.
    pub const fn percent_of_max(&self, percent: u64) -> u64 {
        let max_bytes = if self.max_bytes == Self::NO_MAX { u64::MAX } else { self.max_bytes };
        max_bytes / 200 * percent
    }
}
