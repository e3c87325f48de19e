//! What may grow while a command is applied.
//!
//! Replicas have different amounts of memory, and must still agree. So whoever decides, a single node or a
//! leader, looks at its memory first, and all that apply the command get what it has found.

/// Which totals the memory as a whole has room for. The variants are in the order of rising need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TotalsHeadroom {
    /// Those of new customers too.
    #[default]
    Any,
    /// Those of customers that have totals already, or a recorded account.
    Known,
    /// Only those that exist.
    None,
}

/// The memory for the totals and the request id of a command. The default sets no bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allowance {
    /// How full the memory is.
    pub totals: TotalsHeadroom,
    /// The most bytes of the state, of which totals and ids each have a part. 0: no part is nearly full.
    pub max: u64,
    /// Whether the command is for an account that an operator has recorded.
    pub is_for_account: bool,
    /// Whether nobody can tell that any more, as with the debts of a node.
    pub may_be_for_account: bool,
}

impl Allowance {
    /// No new total.
    pub const NONE: Self = Self {
        totals: TotalsHeadroom::None,
        max: 0,
        is_for_account: false,
        may_be_for_account: false,
    };

    /// The bytes that fit into so many percent of the maximum. They count twice, because a snapshot may
    /// need a copy.
    pub const fn part(&self, percent: u64) -> u64 {
        let max = if self.max == 0 { u64::MAX } else { self.max };
        max / 200 * percent
    }
}
