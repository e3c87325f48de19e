//! The billing side of request resolution: fallback chains, prepaid balances and usage totals.
//!
//! Only limits that have `otherwise` or `keep`, or are prepaid, need this code. The rest of the
//! runtime does not import it, and only calls the methods that it adds to `Handle`, `Limits` and
//! `Limit`.

mod chains;

mod payments;

pub(crate) mod totals;

pub(crate) mod roles;
