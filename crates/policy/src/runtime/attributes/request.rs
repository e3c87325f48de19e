//! A request, and the facts that a [`Handle`](crate::Handle) derives from it before evaluating
//! limits.
//!
//! Attributes are addressed by [slot](crate::Slots) rather than by name.

use crate::runtime::collections::bit_set::BitSet;

use super::identities::{AccountAttribute, Identities};

/// The slot of the method, in a handle that has a router.
pub(crate) const METHOD_SLOT: u16 = 0;

/// The slot of the path, in a handle that has a router.
pub(crate) const PATH_SLOT: u16 = 1;

/// The slot of an attribute that the handle does not have. It never holds a value.
pub(crate) const NO_SLOT: u16 = u16::MAX;

/// A request's attributes and costs, at the positions that its handle defines.
#[derive(Clone, Copy, Debug, Default)]
pub struct Request<'a> {
    /// One value per slot, in the order of [`Handle::slots`](crate::Handle::slots). Slots past the
    /// end have no value.
    pub values: &'a [Option<&'a [u8]>],
    /// One cost per meter, in the order of [`Handle::meters`](crate::Handle::meters). Past the end,
    /// the cost is 1 for the meter `requests` and 0 for any other.
    pub costs: &'a [u64],
}

impl<'a> Request<'a> {
    #[inline(always)]
    pub(crate) fn value(&self, slot: u16) -> Option<&'a [u8]> {
        self.values.get(usize::from(slot)).copied().flatten()
    }
}

/// One of several requests that are checked together.
#[derive(Clone, Copy, Debug)]
pub struct RequestPart<'a> {
    pub request: Request<'a>,
    /// The only limits to check, as indexes into [`Handle::limits`](crate::Handle::limits). They
    /// are checked even if they do not match the request. `None` means all limits that apply.
    pub limits: Option<&'a [u16]>,
}

/// Why an attribute's value cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueProblem {
    Missing,
    /// For example an unknown tier, or a malformed IP address or time zone.
    Invalid,
    /// The attribute has several values, or servers parse it differently.
    Ambiguous,
    TooLong {
        bytes: usize,
        bytes_max: usize,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BadSlot {
    pub(crate) slot: u16,
    pub(crate) problem: ValueProblem,
}

/// A request together with what the handle has derived from it. Limits and rules are evaluated
/// against these facts.
#[derive(Clone, Copy)]
pub(crate) struct Facts<'a> {
    pub(crate) request: Request<'a>,
    /// One bit for each route set, set if the request matches it.
    pub(crate) matched: &'a [u64],
    /// `HEAD` becomes `GET` unless the API mentions `HEAD`. Empty if the caller routed the request.
    pub(crate) method: &'a [u8],
    /// The normalized path. Empty if the caller routed the request.
    pub(crate) path: &'a [u8],
    /// The method and path, as encoded by
    /// [`write_endpoint`](crate::runtime::limit::key::write_endpoint). Empty if no key needs them.
    pub(crate) endpoint: &'a [u8],
    /// The handle's limits, for conditions that depend on whether another limit applies.
    pub(crate) limits: Option<&'a dyn LimitLookup>,
    /// The index of the customer's tier. `None` if the tier is missing or unknown.
    pub(crate) tier: Option<u16>,
    pub(crate) tier_name: Option<&'a [u8]>,
    /// Whether the request has a tier, even an unknown one.
    pub(crate) specifies_tier: bool,
    /// The slot of `account`, if the API maps identities to accounts.
    pub(crate) account_slot: Option<u16>,
    /// The account given in the request, or else the account of its identity.
    pub(crate) account: Option<&'a [u8]>,
    /// `None` if the handle reads no account attributes.
    pub(crate) recorded: Option<RecordedAttributes<'a>>,
}

/// The account attributes that a handle reads, and the records that hold their values.
#[derive(Clone, Copy)]
pub(crate) struct RecordedAttributes<'a> {
    pub(crate) attributes: &'a [AccountAttribute],
    pub(crate) identities: Option<&'a Identities>,
}

impl<'a> RecordedAttributes<'a> {
    #[inline]
    pub(crate) fn attribute(&self, slot: u16) -> Option<&'a AccountAttribute> {
        self.attributes.iter().find(|attribute| attribute.slot == slot)
    }

    #[inline(never)]
    fn value(&self, slot: u16, account: Option<&[u8]>) -> Option<&'a [u8]> {
        let attribute = self.attribute(slot)?;
        let identity_tier = || self.identities?.find(&attribute.hasher, account?)?.tier;
        identity_tier().or(attribute.default.as_deref())
    }
}

/// A handle's limits, as conditions see them. Limits contain conditions, so a concrete type here
/// would create an import cycle.
pub(crate) trait LimitLookup {
    /// Returns whether any limit in `numbers` applies to the request.
    fn any_applies(&self, numbers: &BitSet, facts: &Facts<'_>) -> bool;
}

impl<'a> Facts<'a> {
    /// Returns the facts of a request of which only the tier is known.
    pub(crate) fn for_tier(tier: Option<u16>) -> Self {
        Self {
            request: Request::default(),
            matched: &[],
            method: &[],
            path: &[],
            endpoint: &[],
            limits: None,
            tier,
            tier_name: None,
            specifies_tier: tier.is_some(),
            account_slot: None,
            account: None,
            recorded: None,
        }
    }

    /// Returns the value in `slot`, or the resolved account for the slot of `account`. A value in
    /// the request takes precedence over one recorded for the account.
    #[inline(always)]
    pub(crate) fn value(&self, slot: u16) -> Option<&'a [u8]> {
        if self.account_slot == Some(slot) {
            return self.account;
        }
        self.request.value(slot).or_else(|| self.recorded.as_ref()?.value(slot, self.account))
    }

    /// Returns the value that an operator has recorded for the request's account, ignoring
    /// defaults.
    pub(crate) fn recorded_value(&self, slot: u16) -> Option<&'a [u8]> {
        let recorded = self.recorded.as_ref()?;
        recorded.identities?.find(&recorded.attribute(slot)?.hasher, self.account?)?.tier
    }

    /// Returns the error for a request that needs a known tier and has none.
    pub(crate) fn tier_problem(&self, slot: u16) -> BadSlot {
        let problem =
            if self.specifies_tier { ValueProblem::Invalid } else { ValueProblem::Missing };
        BadSlot { slot, problem }
    }

    /// Returns whether the request matches any of these route sets.
    #[inline]
    pub(crate) fn is_in(&self, sets: &BitSet) -> bool {
        sets.intersects(self.matched)
    }

    pub(crate) fn has_tier_in(&self, tiers: &BitSet) -> bool {
        self.tier.is_some_and(|tier| tiers.contains(tier))
    }
}
