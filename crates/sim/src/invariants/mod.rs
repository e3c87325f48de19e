//! The invariants, one per file. Some are checked during a run, and the rest on its history
//! afterwards.

pub(super) mod all_or_none;
pub(super) mod applied_once;
pub(super) mod billing_model;
pub(super) mod bills;
pub(super) mod chains;
pub(super) mod cluster_time;
pub(super) mod delays;
pub(super) mod early_replies;
pub(super) mod ledger;
pub(super) mod local_fallback;
pub(super) mod lost_charges;
pub(super) mod over_admission;
pub(super) mod permits;
pub(super) mod policy;
pub(super) mod recovery;
pub(super) mod redis_sum;
pub(super) mod refunds;
pub(super) mod request_ids;
pub(super) mod reservations;
pub(super) mod same_state;
pub(super) mod shares;
pub(super) mod totals;
pub(super) mod votes;
pub(super) mod waits;
