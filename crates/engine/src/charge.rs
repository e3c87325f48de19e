//! Charges, the input to a decision. A policy resolves each request into one charge per counter.
//!
//! Three predicates of [`Charge`] are easily confused:
//!
//! | predicate | the charge is on |
//! | --- | --- |
//! | `is_prepaid` | a prepaid balance, which is stored in `credits` and not in the table |
//! | `is_payment` | a prepaid balance, or any link of a split chain |
//! | `is_credit` | a level in the table that is a link of any chain, and `cost > 0` |

use super::delay::MaxDelay;
use super::key::Key;
use super::kinds::Fill;
use super::quota::{Kind, Quota};

pub use super::amend::{Amend, PastCharge};

/// The maximum number of charges in one check. It is lower in loom models, whose threads have small
/// stacks.
pub const CHARGES_MAX: usize = if cfg!(table_model) { 4 } else { 64 };

/// The id of a limit in the table. The counters of one limit are counted and capped together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LimitId(pub u16);

impl LimitId {
    /// The id shared by all limits that clients define in their requests.
    pub const INLINE: Self = Self(0);
}

/// A limit's position in a [fallback chain](crate::chain). The charges for all windows of one limit
/// have the same position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ChainPosition {
    /// The index of the chain within its check.
    pub chain: u8,
    /// 0 for the first link.
    pub rank: u8,
    /// The same for all links of a chain.
    pub sharing: CostSharing,
}

/// How the links of a chain divide a cost. The discriminants are stored in snapshots and the log.
///
/// For example, if the first link has 3 units left and the second 50, and both allow debt:
///
/// | sharing | paid for a cost of 10 | paid for a cost of 60 |
/// | --- | --- | --- |
/// | `Whole` | 0 and 10 | nothing: the check is denied |
/// | `Split` | 3 and 7 | nothing: the check is denied |
/// | `SplitRetroactive` | 3 and 7 | 3 and 57, of which 7 are debt |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum CostSharing {
    /// The first link with capacity for the whole cost pays it.
    #[default]
    Whole = 0,
    /// Each link pays what it has, in order. A prepaid balance on its own is a split chain of one
    /// link.
    Split = 1,
    /// Like `Split`, for a request that was already served. The excess becomes debt.
    SplitRetroactive = 2,
}

impl CostSharing {
    pub fn from_code(code: u8) -> Option<Self> {
        [Self::Whole, Self::Split, Self::SplitRetroactive].get(usize::from(code)).copied()
    }
}

/// How a charge affects the verdict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Effect {
    /// The request is denied if the cost does not fit.
    #[default]
    Enforce,
    /// The result is reported, but never denies the request. The counter is charged for requests
    /// that the limit would have allowed, so it shows what enforcement would do.
    Shadow,
    /// Another link of the chain decides, so this one neither denies nor pays. Occurs only in
    /// readings.
    Standby,
}

/// The condition under which a counter is charged.
///
/// In three cases, a cost is known only after its request was served:
///
/// | case | a check passes if | the cost is charged | debt goes to |
/// | --- | --- | --- | --- |
/// | `Report` | `remaining >= max(cost, 1)` | by a later report | this counter |
/// | `Retroactive` | `remaining >= 1` | by the check, even if denied | this counter |
/// | `SplitRetroactive` | any link has `remaining >= 1` | the same | the last link that allows it |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum ChargeOn {
    /// Charged if the request is allowed and, for a shadow limit, would have been allowed by it.
    #[default]
    Allow,
    /// Charged even if the request is denied, until nothing is left. Never creates debt.
    Always,
    /// Only tested by a check. A later report charges the cost with [`Amend::AddCost`].
    Report,
    /// The cost of an earlier request, charged in full whatever the verdict, even into debt. This
    /// is `charge = "debt"` in a policy.
    Retroactive,
    /// Like `Allow`, but a request that fits within the maximum delay is delayed instead of denied.
    Delay(MaxDelay),
    /// Never charged. Occurs only in a report, which then resets the counter.
    Clear,
    /// Charged if the request is allowed and this link pays. See [`CostSharing`].
    Chain(ChainPosition),
}

impl ChargeOn {
    #[inline]
    pub const fn is_charged_after_serving(self) -> bool {
        matches!(self, Self::Report) || self.is_retroactive()
    }

    #[inline]
    pub const fn is_retroactive(self) -> bool {
        matches!(
            self,
            Self::Retroactive
                | Self::Chain(ChainPosition { sharing: CostSharing::SplitRetroactive, .. })
        )
    }

    /// Returns the chain number if the charge is in a split chain.
    #[inline]
    pub const fn split_chain(self) -> Option<u8> {
        match self {
            Self::Chain(ChainPosition {
                chain,
                sharing: CostSharing::Split | CostSharing::SplitRetroactive,
                ..
            }) => Some(chain),
            _ => None,
        }
    }

    /// Returns whether a cost that does not fit may still change the counter. If so, the table's
    /// fast paths must fall back instead of denying the check.
    ///
    /// `Retroactive` is omitted, because the fast paths reject a retroactive cost before they call
    /// this.
    #[inline]
    pub const fn may_charge_over_limit(self) -> bool {
        matches!(self, Self::Always | Self::Delay(_))
    }

    #[inline]
    pub const fn chain_position(self) -> Option<ChainPosition> {
        if let Self::Chain(position) = self { Some(position) } else { None }
    }

    #[inline]
    pub const fn max_delay(self) -> MaxDelay {
        if let Self::Delay(max_delay) = self { max_delay } else { MaxDelay::NONE }
    }
}

/// A cost to test against one counter, with the counter's quota.
#[derive(Clone, Copy, Debug)]
pub struct Charge {
    /// Meaningless if the quota has no counter.
    pub key: Key,
    /// Supplied with each check. The counter stores only the usage.
    pub quota: Quota,
    /// In `0..=UNITS_MAX`. A cost of 0 is denied only while the counter is in debt. On a level, 0
    /// fits even above the limit, so that a client can still read and delete.
    pub cost: u64,
    pub limit: LimitId,
    pub effect: Effect,
    /// Whatever the condition, only allowed requests get permits.
    pub on: ChargeOn,
}

impl Charge {
    /// A list element to be overwritten in place. Building a charge elsewhere and pushing it would
    /// copy it twice.
    pub const PLACEHOLDER: Self =
        Self::new(Key::NONE, Quota::Unlimited(Kind::Cap), 0, LimitId::INLINE);

    /// Creates an enforced charge that is paid only by allowed requests.
    pub const fn new(key: Key, quota: Quota, cost: u64, limit: LimitId) -> Self {
        Self { key, quota, cost, limit, effect: Effect::Enforce, on: ChargeOn::Allow }
    }

    /// Returns whether `cost` fits, now or within the maximum delay.
    #[inline]
    pub(super) fn fits(&self, fill: Fill, cost: u64) -> bool {
        self.quota.fits(fill, cost)
            || matches!(self.on, ChargeOn::Delay(max_delay)
                if max_delay.delay_for(&self.quota, fill, cost).is_some())
    }

    /// Detaches the charge from its chain, once the payer is known.
    pub fn without_chain(self) -> Self {
        let on = if self.on.is_retroactive() { ChargeOn::Retroactive } else { ChargeOn::Allow };
        if self.on.chain_position().is_some() { Self { on, ..self } } else { self }
    }

    pub fn with_sharing(self, sharing: CostSharing) -> Self {
        match self.on.chain_position() {
            Some(position) => {
                Self { on: ChargeOn::Chain(ChainPosition { sharing, ..position }), ..self }
            }
            None => self,
        }
    }

    #[inline]
    pub fn is_prepaid(&self) -> bool {
        matches!(self.quota, Quota::Prepaid(_))
    }

    /// Returns whether the charge is a [payment](crate::billing::payment), which the table cannot
    /// decide on its own.
    #[inline]
    pub fn is_payment(&self) -> bool {
        self.on.split_chain().is_some() || self.is_prepaid()
    }

    /// Returns whether the charge takes units from a level in a chain.
    pub fn is_credit(&self) -> bool {
        self.on.chain_position().is_some() && matches!(self.quota, Quota::Level(_)) && self.cost > 0
    }

    /// Returns whether the counter is charged even if the request is denied.
    #[inline]
    pub fn counts_denials(&self) -> bool {
        self.on == ChargeOn::Always || self.on.is_retroactive() && self.cost > 0
    }
}
