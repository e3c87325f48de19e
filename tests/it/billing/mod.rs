//! Tests usage totals, prepaid credits and fallback chains.

mod allow_override;
pub(crate) mod billing_day;
mod charges;
mod credits;
mod exhausted_plans;
mod fallback_chains;
mod full_memory;
pub(crate) mod ledger;
mod revenue_protection;
mod usage_history;
pub(crate) mod webhooks;
