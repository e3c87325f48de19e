//! Tests clusters of real processes.

mod change_confirmation;
pub(crate) mod chaos;
mod connectivity;
mod early_replies;
pub(crate) mod guarantees;
mod join;
mod leader_priorities;
mod lifecycle;
pub(crate) mod local_fallback;
mod quorum_loss;
mod quota_shares;
mod repair;
mod self_replace;
mod wrong_clocks;
