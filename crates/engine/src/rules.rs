//! The rules version, which says which release's semantics apply.
//!
//! All replicas must apply a log entry in the same way, whichever release wrote the entry. Each
//! change of rules has a constant here, and code tests for the change with a comparison such as
//! `state.rules_version() >= rules::HOLDS`. The old rules are in the `legacy` modules.
//!
//! Rules older than the last release's serve only to replay old entries, so only code that runs
//! during apply may name them. `tests/tidy.rs` lists that code outside this crate.
//!
//! A standalone node always has [`LATEST`]. In a cluster, the log sets the version through
//! `State::apply_rules_version`.

use alloc::sync::Arc;

use crate::sync::{AtomicU32, Ordering, OwnCacheLine};

/// A set of rules, numbered like the apply version that introduced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RulesVersion(u8);

/// The rules of apply versions 1 to 5, which differ only in their commands.
pub const FIRST: RulesVersion = RulesVersion(1);
pub const LATEST: RulesVersion = GRACE_PERIOD;

/// Release 0.2.0. A bucket keeps its used units, rather than its refill time, when its quota
/// changes.
pub const UNITS: RulesVersion = RulesVersion(6);

/// Release 0.3.0. A refund accounts for the wall time steps since its charge.
pub const WALL_TIME_STEPS: RulesVersion = RulesVersion(7);

/// Release 0.4.0. Totals are kept as [`crate::billing::totals`] describes.
pub const BILLING: RulesVersion = RulesVersion(8);
/// A gap has a cause, and may concern one customer. Before, it marks the whole limit.
pub(crate) const GAPS: RulesVersion = BILLING;
/// A series records changes to its `keep` and meter, and counts erasures.
pub(crate) const SERIES_EDITS: RulesVersion = BILLING;
/// Totals track when share holders may have unflushed charges.
pub(crate) const UNFLUSHED_SPANS: RulesVersion = BILLING;
/// Reservations can change the totals of a limit that has lost its `keep`.
pub(crate) const ENDED_SERIES_CORRECTIONS: RulesVersion = BILLING;
/// A late charge follows its chain. Before, each link counts as a separate limit.
pub(crate) const LATE_CHAINS: RulesVersion = BILLING;

/// Release 0.5.0. Reservations create [holds](crate::billing::holds).
pub const HOLDS: RulesVersion = RulesVersion(9);
/// A limit can refuse a request that gets no total. Before, the request is served.
pub(crate) const STRICT_LIMITS: RulesVersion = HOLDS;
/// Totals track the sync state of each member.
pub(crate) const SYNC_STATES: RulesVersion = HOLDS;
/// Gaps have all their causes, and the gap of a refused total says what was missed.
pub(crate) const GAP_CAUSES: RulesVersion = HOLDS;
/// A total inherits the refusals of unknown customers if it is created out of order, or for an
/// account that was recorded after the refusal.
pub(crate) const LATE_UNKNOWN_CUSTOMERS: RulesVersion = HOLDS;
/// The totals of a limit that has lost its `keep` still get gaps.
pub(crate) const ENDED_SERIES_GAPS: RulesVersion = HOLDS;
/// Such totals also take refunds that do not name their charge.
pub(crate) const ENDED_SERIES_SUBTRACTIONS: RulesVersion = HOLDS;
/// Carried units record their original window.
pub(crate) const CARRY_ORIGINS: RulesVersion = HOLDS;
/// A balance or link that loses its `keep` continues to use that retention period.
pub(crate) const PAYMENT_RETENTION: RulesVersion = HOLDS;
/// A link's first total takes its customer's name and gaps from the other links.
pub(crate) const LINKED_CUSTOMERS: RulesVersion = HOLDS;
/// A grant records when it was exhausted, and then no longer counts towards the maximums.
pub(crate) const EXHAUSTED_GRANTS: RulesVersion = HOLDS;
/// Erasing a customer also removes the name from the customer's balance.
pub(crate) const ERASED_BALANCE_NAMES: RulesVersion = HOLDS;
/// A log entry prunes only a few balances, and a balance remains after its last grant is pruned.
pub(crate) const BALANCE_PRUNING: RulesVersion = HOLDS;
/// A link that is in debt denies even a cost of 0.
pub(crate) const DEBT_DENIES_ZERO_COST: RulesVersion = HOLDS;
/// A refund consults the totals for what a balance no longer remembers.
pub(crate) const REFUNDS_BY_TOTALS: RulesVersion = HOLDS;
/// Settled units that no window can count leave a gap.
pub(crate) const UNCOUNTED_SETTLEMENTS: RulesVersion = HOLDS;
/// A session remembers that a denied request was charged its retroactive cost.
pub(crate) const RETROACTIVE_IN_SESSIONS: RulesVersion = HOLDS;
/// The refund of a revoked request skips the links after the last one that paid.
pub(crate) const REVOKES_REACHED_LINKS: RulesVersion = HOLDS;
/// Limit ids are reused, so the state's hash omits the limit id of each counter.
pub const LIMIT_ID_REUSE: RulesVersion = HOLDS;

/// Release 0.6.0. A node's correction is either applied exactly or leaves a gap.
pub const CORRECTIONS: RulesVersion = RulesVersion(10);
/// A late charge detects a refund that has overtaken it on any earlier link. Before, it relies on
/// the total of the first link.
pub(crate) const EARLY_REFUNDS: RulesVersion = CORRECTIONS;
/// A balance orders its draws and debt by their windows. Before, it orders them by their bookings.
pub(crate) const DRAWS_BY_WINDOW: RulesVersion = CORRECTIONS;
/// A sync state records the member's last contact and time of death.
pub(crate) const MEMBER_CONTACTS: RulesVersion = CORRECTIONS;
/// Policy changes are recorded in a history, and their preconditions are checked.
pub const POLICY_HISTORY: RulesVersion = CORRECTIONS;

/// Release 0.7.0. A shorter `keep` takes effect after a grace period. Before, it does so at once.
pub const GRACE_PERIOD: RulesVersion = RulesVersion(11);
/// A node's correction is not mistaken for a refund that has overtaken a late charge.
pub(crate) const UNRECORDED_CORRECTIONS: RulesVersion = GRACE_PERIOD;
/// A late charge that gets no total leaves a gap at the time of its request.
pub(crate) const LATE_REFUSAL_TIMES: RulesVersion = GRACE_PERIOD;
/// A node's correction skips a current total that does not exist, because the charge is not in it.
pub(crate) const MARKED_CORRECTIONS: RulesVersion = GRACE_PERIOD;
/// The policy history records watches and their verdicts.
pub const POLICY_WATCHES: RulesVersion = GRACE_PERIOD;

impl RulesVersion {
    pub const fn for_apply_version(apply_version: u8) -> Self {
        if apply_version < UNITS.0 { FIRST } else { Self(apply_version) }
    }

    /// Returns the lowest apply version that has these rules.
    pub const fn apply_version(self) -> u8 {
        self.0
    }
}

/// The rules version of one state, shared with the parts of the state that read it.
///
/// Relaxed ordering is enough: only the thread that applies the log depends on when it changes.
#[derive(Clone)]
pub struct SharedRulesVersion(Arc<OwnCacheLine<AtomicU32>>);

impl SharedRulesVersion {
    pub fn latest() -> Self {
        Self(Arc::new(OwnCacheLine(AtomicU32::new(LATEST.0.into()))))
    }

    #[inline]
    pub(crate) fn get(&self) -> RulesVersion {
        RulesVersion(self.0.load(Ordering::Relaxed) as u8)
    }

    pub(crate) fn set(&self, version: RulesVersion) {
        // Nearly every entry repeats the version, and a store would evict it from CPU caches.
        if version != self.get() {
            self.0.store(version.0.into(), Ordering::Relaxed);
        }
    }
}
