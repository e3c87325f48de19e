//! What a check charges: resolved charges, after all rules of the policy have been applied.
//!
//! Three predicates of a `Charge` sound alike:
//!
//! | predicate | the charge is on |
//! | --- | --- |
//! | `is_prepaid` | a balance of grants, which is kept in `credits` and not in the table |
//! | `is_payment` | a balance of grants, or any link of a chain that splits costs |
//! | `is_credit` | a level in the table that is a link of any chain, and `cost > 0` |
//!
//! See also [chains], [debt] and [turns].
//!
//! [chains]: crate::chain
//! [debt]: crate::kinds#debt
//! [turns]: crate::delay

use super::delay::MaxDelay;
use super::key::Key;
use super::kinds::Fill;
use super::quota::{Kind, Quota};

pub use super::amend::{Amend, PastCharge};

/// The most charges in one check. (Threads in a loom model have small stacks.)
pub const CHARGES_MAX: usize = if cfg!(table_model) { 4 } else { 64 };

/// The number of a limit in the table. Counters of one limit are counted and capped together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LimitId(pub u16);

impl LimitId {
    /// All *inline* limits: those that callers state in their requests, and no policy has.
    pub const INLINE: Self = Self(0);
}

/// A position in a [chain](super::chain). The charges of one link are the windows of one limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ChainPosition {
    /// Tells the chains of one check apart, from 0.
    pub chain: u8,
    /// How many links come before it.
    pub rank: u8,
    /// How the links share a cost. It is the same for all of them.
    pub sharing: CostSharing,
}

/// How the links of a chain share a cost. Logs and snapshots store the discriminants.
///
/// For example, the first link has 3 units left and the second 50, and both can have debt:
///
/// | sharing | they pay for a cost of 10 | they pay for a cost of 60 |
/// | --- | --- | --- |
/// | `Whole` | 0 and 10 | nothing: the check is denied |
/// | `Split` | 3 and 7 | nothing: the check is denied |
/// | `SplitRetroactive` | 3 and 7 | 3 and 57, of which 7 are debt |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum CostSharing {
    /// The first link that has capacity for all of it pays.
    #[default]
    Whole = 0,
    /// Each link [pays what it has](super::billing::payment). A balance alone is a split chain of
    /// one link.
    Split = 1,
    /// Like [`CostSharing::Split`], but the cost was used already, as with [`ChargeOn::Retroactive`].
    SplitRetroactive = 2,
}

impl CostSharing {
    /// Decodes the number that logs and snapshots store.
    pub fn from_code(code: u8) -> Option<Self> {
        [Self::Whole, Self::Split, Self::SplitRetroactive].get(usize::from(code)).copied()
    }
}

/// What the verdict of a limit does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Effect {
    /// It decides whether the request passes.
    #[default]
    Enforce,
    /// It is reported and decides nothing. The limit is charged for requests that it would have
    /// allowed, so its counter shows how enforcing it would work out.
    Shadow,
    /// Nothing, because another link of its [chain](super::chain) decides. Only readings have this.
    Standby,
}

/// Which requests a limit is charged for.
///
/// In three cases a cost is known only after its request was served:
///
/// | case | a check passes if | the cost is charged | debt goes to |
/// | --- | --- | --- | --- |
/// | `Report` | `remaining >= max(cost, 1)` | by a later report | this counter |
/// | `Retroactive` | `remaining >= 1` | by the check, even if denied | this counter |
/// | `SplitRetroactive` | any link has `remaining >= 1` | the same | the last link that allows it |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ChargeOn {
    /// Requests that are allowed. For a shadow limit: those that it would have allowed.
    #[default]
    Allow,
    /// Denied requests too, until nothing is left. This never makes debt.
    Always,
    /// Requests whose cost a *report* states once they were answered, by [`Amend::AddCost`]. A
    /// check charges nothing, and passes if `remaining >= max(cost, 1)`.
    Report,
    /// All requests, because their cost is *past use*: what was used already. It is charged whole,
    /// also into debt. A check passes if one unit was left before it. A policy calls this
    /// `charge = "debt"`.
    Retroactive,
    /// Requests that are allowed, now or once they have waited for [their turn](super::delay).
    Delay(MaxDelay),
    /// No requests. This occurs only in a report, which then empties the counter.
    Clear,
    /// Requests that are allowed, if this is the first link of its chain that the cost fits.
    /// If the chain splits costs, the link pays its part instead: see `CostSharing`.
    Chain(ChainPosition),
}

impl ChargeOn {
    /// Whether the limit learns a cost only after the request was served.
    #[inline]
    pub const fn is_charged_after_serving(self) -> bool {
        matches!(self, Self::Report) || self.is_retroactive()
    }

    /// Whether the cost is that of an earlier request, and is charged whatever the verdict.
    #[inline]
    pub const fn is_retroactive(self) -> bool {
        matches!(
            self,
            Self::Retroactive
                | Self::Chain(ChainPosition { sharing: CostSharing::SplitRetroactive, .. })
        )
    }

    /// The number of the charge's chain, if that chain splits costs.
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

    /// Whether a cost that does not fit may still change the counter. The table's fast ways then
    /// give up, and do not deny the check themselves.
    ///
    /// `Retroactive` is not listed, because they give up on past use with a cost before they ask this.
    #[inline]
    pub const fn may_charge_over_limit(self) -> bool {
        matches!(self, Self::Always | Self::Delay(_))
    }

    /// The charge's position in a chain, if it is in one.
    #[inline]
    pub const fn chain_position(self) -> Option<ChainPosition> {
        if let Self::Chain(position) = self { Some(position) } else { None }
    }

    /// How long a request may wait.
    #[inline]
    pub const fn max_delay(self) -> MaxDelay {
        if let Self::Delay(max_delay) = self { max_delay } else { MaxDelay::NONE }
    }
}

/// One limit's part in a check: which counter, by which quota, how many units.
#[derive(Clone, Copy, Debug)]
pub struct Charge {
    /// The key of the counter. It means nothing if the quota keeps no counter.
    pub key: Key,
    /// The quota to judge by. It comes with each check; the counter only holds what was used.
    pub quota: Quota,
    /// Units to take, `0..=UNITS_MAX`. Zero takes nothing, and is denied only while the counter is
    /// in debt. On a level, zero fits even above the limit, so a client can still read and delete.
    pub cost: u64,
    /// The limit with which the counter is counted.
    pub limit: LimitId,
    /// What the limit's verdict does.
    pub effect: Effect,
    /// Which requests are charged. Permits are only given to allowed requests.
    pub on: ChargeOn,
}

impl Charge {
    /// A placeholder in a list, to be overwritten in place. A charge that is put together elsewhere
    /// and then pushed is copied twice.
    pub const PLACEHOLDER: Self =
        Self::new(Key::NONE, Quota::Unlimited(Kind::Cap), 0, LimitId::INLINE);

    /// A charge of an enforced limit, for allowed requests only.
    pub const fn new(key: Key, quota: Quota, cost: u64, limit: LimitId) -> Self {
        Self { key, quota, cost, limit, effect: Effect::Enforce, on: ChargeOn::Allow }
    }

    /// Whether `cost` units fit the counter, now or within the time that the request may wait.
    #[inline]
    pub(super) fn fits(&self, fill: Fill, cost: u64) -> bool {
        self.quota.fits(fill, cost)
            || matches!(self.on, ChargeOn::Delay(max_delay)
                if max_delay.delay_for(&self.quota, fill, cost).is_some())
    }

    /// The same charge outside its chain, once it is known who pays. A link of a `SplitRetroactive`
    /// chain becomes `ChargeOn::Retroactive`, and any other link `ChargeOn::Allow`.
    pub fn without_chain(self) -> Self {
        let on = if self.on.is_retroactive() { ChargeOn::Retroactive } else { ChargeOn::Allow };
        if self.on.chain_position().is_some() { Self { on, ..self } } else { self }
    }

    /// The same charge, in a chain that shares costs in this way.
    pub fn with_sharing(self, sharing: CostSharing) -> Self {
        match self.on.chain_position() {
            Some(position) => {
                Self { on: ChargeOn::Chain(ChainPosition { sharing, ..position }), ..self }
            }
            None => self,
        }
    }

    /// Whether it is on a prepaid balance.
    #[inline]
    pub fn is_prepaid(&self) -> bool {
        matches!(self.quota, Quota::Prepaid(_))
    }

    /// Whether it is a [payment](super::billing::payment), which the table cannot decide by itself.
    #[inline]
    pub fn is_payment(&self) -> bool {
        self.on.split_chain().is_some() || self.is_prepaid()
    }

    /// Whether it takes units from a level that is a link.
    pub fn is_credit(&self) -> bool {
        self.on.chain_position().is_some() && matches!(self.quota, Quota::Level(_)) && self.cost > 0
    }

    /// Whether a check changes the counter even if it is denied.
    #[inline]
    pub fn counts_denials(&self) -> bool {
        self.on == ChargeOn::Always || self.on.is_retroactive() && self.cost > 0
    }
}
