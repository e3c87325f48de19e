//! Control-plane operations on prepaid credits and usage totals.

pub(crate) mod credits;

pub(super) mod low_balances;

pub(crate) mod orphans;

pub(crate) mod erasure;
