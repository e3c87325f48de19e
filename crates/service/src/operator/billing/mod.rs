//! The billing operations of operators: granting prepaid credits, reporting low balances,
//! protecting balances from policy changes, and erasing a customer's totals.

pub(crate) mod credits;

pub(super) mod low_balances;

pub(crate) mod orphans;

pub(crate) mod erasure;
