//! One request, and what a [`Handle`](crate::runtime::handle::Handle) finds out about it before it
//! looks at limits. Attributes are found by their [slots](crate::runtime::handle::slots::Slots),
//! and not by their names.

use crate::runtime::collections::bit_set::BitSet;

use super::identities::{AccountAttribute, Identities};

/// The slot of the method, in a handle that has a router.
pub(crate) const METHOD_SLOT: u16 = 0;

/// The slot of the path, in such a handle.
pub(crate) const PATH_SLOT: u16 = 1;

/// Stands for the slot of an attribute that a handle lacks. No request has a value there.
pub(crate) const NO_SLOT: u16 = u16::MAX;

/// One request, in the positions that a handle gives to attributes and meters.
#[derive(Clone, Copy, Debug, Default)]
pub struct Request<'a> {
    /// One value for each slot, in the order of [`Handle::slots`](crate::Handle::slots).
    /// Slots past the end have no value.
    pub values: &'a [Option<&'a [u8]>],
    /// One amount for each meter, in the order of
    /// [`Handle::meters`](crate::Handle::meters). Past the end the amount is 1 for the
    /// meter `requests`, and 0 for any other.
    pub costs: &'a [u64],
}

impl<'a> Request<'a> {
    pub(crate) fn value(&self, slot: u16) -> Option<&'a [u8]> {
        self.values.get(usize::from(slot)).copied().flatten()
    }
}

/// One request of a check that has several.
#[derive(Clone, Copy, Debug)]
pub struct RequestPart<'a> {
    /// The request.
    pub request: Request<'a>,
    /// The only limits to check it on, as indexes in [`Handle::limits`](crate::Handle::limits).
    /// They are checked even if they are for other requests. `None` means all limits that apply.
    pub limits: Option<&'a [u16]>,
}

/// What is wrong with the value of an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueProblem {
    /// The request does not have it.
    Missing,
    /// It is not allowed: an unknown tier, not an IP address, not a time zone.
    Invalid,
    /// It has several values, or servers read it in different ways.
    Ambiguous,
    /// It is too long.
    TooLong {
        /// Its length.
        bytes: usize,
        /// The longest allowed.
        bytes_max: usize,
    },
}

/// A slot, and what is wrong with its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BadSlot {
    pub(crate) slot: u16,
    pub(crate) problem: ValueProblem,
}

/// A request as limits see it: its values, and what the handle found out from them.
#[derive(Clone, Copy)]
pub(crate) struct Facts<'a> {
    pub(crate) request: Request<'a>,
    /// The route sets that the request matches, one bit each.
    pub(crate) matched: &'a [u64],
    /// The method, with `HEAD` as `GET` unless the API names it. Empty if the caller has routed
    /// the request.
    pub(crate) method: &'a [u8],
    /// The path in normal form. Empty if the caller has routed the request.
    pub(crate) path: &'a [u8],
    /// Method and path as [`write_endpoint`](crate::runtime::limit::key::write_endpoint) has them.
    /// Empty if no key needs them.
    pub(crate) endpoint: &'a [u8],
    /// The limits of the handle, for conditions that ask what other limits are for.
    pub(crate) limits: Option<&'a dyn LimitLookup>,
    /// Index of the customer's tier. `None` if the request names no tier, or an unknown one.
    pub(crate) tier: Option<u16>,
    /// Name of that tier.
    pub(crate) tier_name: Option<&'a [u8]>,
    /// Whether the request names a tier, known or not.
    pub(crate) specifies_tier: bool,
    /// Slot of the attribute `account`, if the API maps identities to accounts.
    pub(crate) account_slot: Option<u16>,
    /// The account that the request names, or else the one that its identity belongs to.
    pub(crate) account: Option<&'a [u8]>,
    /// The attributes of accounts, if the handle reads some.
    pub(crate) recorded: Option<RecordedAttributes<'a>>,
}

/// Where the attributes of accounts are found.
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

/// The limits of a handle, as a condition sees them. Limits contain conditions, so conditions do
/// not know their type.
pub(crate) trait LimitLookup {
    /// Whether a limit with one of these numbers is for the request.
    fn any_applies(&self, numbers: &BitSet, facts: &Facts<'_>) -> bool;
}

impl<'a> Facts<'a> {
    /// The facts of a request of which only the tier is known.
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

    /// The value in a slot. For the slot of `account`, the account that was found. What the request
    /// says comes before what is recorded for its account.
    #[inline]
    pub(crate) fn value(&self, slot: u16) -> Option<&'a [u8]> {
        if self.account_slot == Some(slot) {
            return self.account;
        }
        self.request.value(slot).or_else(|| self.recorded.as_ref()?.value(slot, self.account))
    }

    /// The value that an operator has recorded in a slot for the request's account.
    pub(crate) fn recorded_value(&self, slot: u16) -> Option<&'a [u8]> {
        let recorded = self.recorded.as_ref()?;
        recorded.identities?.find(&recorded.attribute(slot)?.hasher, self.account?)?.tier
    }

    /// Says what is wrong with a request that needs a known tier and has none.
    pub(crate) fn tier_problem(&self, slot: u16) -> BadSlot {
        let problem =
            if self.specifies_tier { ValueProblem::Invalid } else { ValueProblem::Missing };
        BadSlot { slot, problem }
    }

    /// Whether the request matches any of these route sets.
    #[inline]
    pub(crate) fn is_in(&self, sets: &BitSet) -> bool {
        sets.intersects(self.matched)
    }

    /// Whether the customer has one of these tiers.
    pub(crate) fn has_tier_in(&self, tiers: &BitSet) -> bool {
        self.tier.is_some_and(|tier| tiers.contains(tier))
    }
}
