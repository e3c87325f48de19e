//! Quota shares, which let a node allow requests without waiting for the Raft log.
//! `docs/operating/answers-from-memory.md` is the user guide.
//!
//! Replicating each charge before responding costs a log round trip. If nodes simply decided on
//! their own replicas and replicated afterwards, they could all spend the same free units. Leasing
//! units per key would be safe, but most keys are too quiet to benefit from a lease. Instead, each
//! node gets a small [`Share`] of every counter of a limit, and the log leaves room for all shares.
//!
//! # Terms
//!
//! - A *share holder* is one incarnation of a node that has joined through the log.
//! - *Pending* units are those that a holder has admitted but not yet applied from the log.
//! - A *flush* is the command that charges a holder's pending units and renews its [`Lease`].
//! - A limit's *outstanding shares* are the sum of all holders' shares.
//! - A *suspension* stops the use of shares on a counter that is near its limit. Each holder
//!   *confirms* the suspension with its next flush.
//! - A *write-off* counts a lost holder's share as spent on every counter of the limit, because its
//!   pending units are unknown.
//!
//! The [`ShareRegistry`] is replicated, whereas [`PendingUnits`] is local to a node. Suspensions
//! and paid write-offs are also stored as flags in the counter table, where threads read them like
//! counters.
//!
//! # Invariants
//!
//! 1. A holder's pending units on a counter never exceed its share.
//! 2. A holder admits from its share only if, in its applied state, the counter is not suspended
//!    and has room for all outstanding shares ([`ShareTerms`]).
//! 3. A check in the log leaves room for the share of each holder that has not confirmed a
//!    suspension of the counter. If the check needs those units, it suspends the counter and waits
//!    for the flushes (`guard.rs`).
//! 4. Flushes are applied once, in order, and are never denied.
//!
//! # Why no limit is exceeded
//!
//! Among a counter's admissions in any interval, take the one that was decided on the longest
//! prefix of the log. Every other admission is in that prefix or came from a share. A holder has at
//! most one share outside the prefix, and nothing if it has confirmed the suspension. The chosen
//! decision left room for exactly those units. A flush is timestamped after its admissions, so its
//! units count for at least as long as they should.
//!
//! A share applies only to quotas that are at least 16 times as large, or 256 times for long
//! windows ([`Share::units_max`]). Smaller quotas use the log, leave no room for the share and pay
//! no write-offs. For them, the proof does not cover units that were admitted under a larger quota.
//!
//! # What crashes can cost
//!
//! A share is issued only while the limit's held and written-off shares are within the
//! [`ShareBound`]. Among the write-offs that a counter pays in one window, take the one whose share
//! was issued last. At that time, all the others were held, or were written off and had not ended.
//! So the bound also limits the write-offs that the counter pays.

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
