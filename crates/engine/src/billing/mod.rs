//! Billing: usage totals, prepaid credits, holds, and payments that split a cost.
//!
//! A counter only has to enforce a limit, and forgets its usage when a window ends. A bill needs
//! records that last, and that equal what was served.
//!
//! A plain rate-limit check needs none of this, so skip this directory when following one. The
//! [state](crate::state) reaches billing only through [`Billing`], so start there. Other crates
//! read through [`totals_store::Totals`] and [`credits::Credits`], and make changes with a
//! [`BillingCommand`] or a [`credits::CreditChange`].
//!
//! | module | contents |
//! | --- | --- |
//! | [`totals`] | the data types and the encoding of usage totals |
//! | [`adjustment`] | the changes that an adjustment reports to its caller |
//! | [`holds`] | the estimates of open reservations, by customer |
//! | [`totals_store`] | the store of all totals, and the rules that update them |
//! | [`credits`] | prepaid balances and their grants |
//! | [`payment`] | the division of a cost among the links of a chain and a balance |
//! | [`finality`] | which totals can no longer change |
//!
//! [`chain`](crate::chain) is outside this directory because the counter table chooses among a
//! chain's links, and the table must not depend on billing.

#[cfg(not(table_model))]
mod interface;

#[cfg(not(table_model))]
mod command;

pub mod totals;

pub mod adjustment;

#[cfg(not(table_model))]
pub mod holds;

#[cfg(not(table_model))]
pub mod totals_store;

#[cfg(not(table_model))]
pub mod credits;

#[cfg(not(table_model))]
pub mod payment;

#[cfg(not(table_model))]
pub mod finality;

#[cfg(all(test, not(table_model)))]
mod tests;

#[cfg(not(table_model))]
pub use command::BillingCommand;
#[cfg(not(table_model))]
pub use interface::Billing;
#[cfg(not(table_model))]
pub(crate) use interface::{AmendContext, RestoredBalances, SavedBilling, targets_only_balances};
