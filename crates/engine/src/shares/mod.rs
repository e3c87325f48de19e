//! Answers from memory: a node of a cluster admits a few units of a counter at once, and tells the
//! log afterwards. `docs/operating/answers-from-memory.md` explains this to users.
//!
//! Such a node is a [`QuotaShareHolder`], and may admit its [`Share`] on each counter. The units are
//! [`PendingUnits`] until a *flush* brings them to the log, which never refuses one. The log leaves
//! [`OutstandingSharesMap`] for them. A counter near its limit is *closed*: no shareholder that knows of this
//! answers from memory for it. If a shareholder is gone without a last flush, a *write-off* counts
//! its share as spent.
//!
//! A shareholder admits a check if its pending units stay within its share, and its table has the
//! margin left ([`ShareTerms`]). The log admits a check if that leaves the margin. Otherwise it closes
//! the counter, and then needs to leave headroom only for the shareholders that have not confirmed
//! the closing (`guard`). They confirm with their next flush, and the check waits for that.
//!
//! **Why no limit is exceeded.** Take one counter and its admissions in any interval. One of them
//! was decided on the longest prefix of the log. Each other one is in that prefix, or a shareholder
//! made it from memory. Such a shareholder has at most its share outside the prefix, and nothing if
//! it has confirmed the closing. The decision left headroom for just that. A flush is stamped after
//! its admissions, so its units count for at least as long as they must.
//!
//! **What crashes can cost.** A share concerns only quotas of which it is at most a 16th, or a
//! 256th ([`Share::units_max`]). Smaller ones use the log, leave no headroom for it, and pay no
//! write-off. So the proof does not cover units that were admitted under a larger quota. A share is
//! given only within the [`ShareBound`]. Of the write-offs that one counter pays in one window, take the
//! one whose share was given last. All others were in use then, or written off and not over. So the
//! bound holds for them.
//!
//! The [`ShareRegistry`] is the replicated part. Closings and paid write-offs are `marks` in the table,
//! so that threads read them like counters. [`PendingUnits`] belongs to one node.

mod flags;
mod guard;
mod outstanding;
mod pending;
mod registry;
mod share;
mod step;
mod terms;
mod write_off;

#[cfg(all(test, not(table_model)))]
mod tests;

pub(super) use guard::{BatchWaits, CostMode, GuardOutcome};
pub use outstanding::OutstandingSharesMap;
pub use pending::{Journal, PendingCharges, PendingUnits};
pub use registry::{QuotaShareHolder, SHARE_HOLDERS_MAX, ShareRegistry, ShareShortage};
pub use share::{SHARE_MAX, Share};
pub(super) use step::ShareHolderCommand;
pub use step::{FlushWait, Lease, ShareHolderId, ShareHolderStep, StepOutcome};
pub use terms::{FLUSH_DELAY_MAX, ShareTerms};
pub use write_off::ShareBound;
