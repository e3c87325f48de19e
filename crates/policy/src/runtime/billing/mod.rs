//! Billing: fallback chains, payments, prepaid balances and usage totals.
//!
//! A plain rate-limit check does not need this code. It applies to limits that have `otherwise` or
//! `keep`, or are prepaid. No other module of the runtime imports it; they only call the methods
//! that it adds to `Handle`, `Limits` and `Limit`.

mod chains;

mod payments;

pub(crate) mod totals;

pub(crate) mod roles;
