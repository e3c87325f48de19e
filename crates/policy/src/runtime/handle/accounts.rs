//! Finds a request's account and tier.
//!
//! A request either names its account (`account=acme`), or has an *identity* (`api_key=k1`) that an
//! operator has mapped to an account in [`Identities`].

use crate::runtime::attributes::identities::{
    AccountAttribute, AccountRef, Identities, IdentityHasher,
};
use crate::runtime::attributes::request::{NO_SLOT, Request};

/// The slots from which a handle determines a request's account.
#[derive(Clone)]
pub(crate) struct AccountSlots {
    /// The slot of `account`, or [`NO_SLOT`] if the account only determines the tier.
    pub(crate) account: u16,
    /// Hashes an account name to look up the account's own record.
    pub(crate) accounts: IdentityHasher,
    pub(crate) identities: Box<[IdentitySlot]>,
    /// The slot of `ip`, if its values are addresses.
    pub(crate) address: Option<u16>,
    pub(crate) attributes: Box<[AccountAttribute]>,
}

impl AccountSlots {
    /// Returns the account of the request's first identity that has a record.
    #[inline]
    pub(in crate::runtime) fn identify<'i>(
        &self,
        request: &Request<'_>,
        identities: &'i Identities,
    ) -> Option<AccountRef<'i>> {
        self.identities.iter().find_map(|IdentitySlot { slot, hasher, .. }| {
            let value = request.value(*slot)?;
            if self.address == Some(*slot) {
                identities.find_address(hasher, value)
            } else {
                identities.find(hasher, value)
            }
        })
    }

    /// Returns the tier in the account's own record, or else the tier of `identified` if that
    /// identity belongs to `account`.
    #[inline]
    pub(in crate::runtime) fn recorded_tier<'i>(
        &self,
        account: &[u8],
        identified: Option<AccountRef<'i>>,
        identities: &'i Identities,
    ) -> Option<&'i [u8]> {
        let tier_of_account = identities.find(&self.accounts, account).and_then(|found| found.tier);
        // Earlier releases recorded tiers with identities, and used them only if the handle had an
        // `account` slot.
        if tier_of_account.is_some() || self.account == NO_SLOT {
            return tier_of_account;
        }

        let identified = identified?;
        identified.tier.filter(|_| identified.account == account)
    }
}

/// An attribute, such as an API key, whose values can be mapped to accounts.
#[derive(Clone)]
pub(crate) struct IdentitySlot {
    pub(crate) slot: u16,
    pub(crate) name: Box<str>,
    pub(crate) hasher: IdentityHasher,
}
