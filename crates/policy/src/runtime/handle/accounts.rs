//! Where the requests of a handle say which account they belong to.
//!
//! A request either names its account, as in `account=acme`, or brings an identity such as
//! `api_key=k1`, which an operator has recorded for `acme` in [`Identities`].

use crate::runtime::attributes::identities::{
    AccountAttribute, AccountRef, Identities, IdentityHasher,
};
use crate::runtime::attributes::request::{NO_SLOT, Request};

/// The slots that tell which account a request belongs to.
#[derive(Clone)]
pub(crate) struct AccountSlots {
    /// Slot of the attribute `account`, or [`NO_SLOT`] if the account only gives the tier.
    pub(crate) account: u16,
    /// Hashes the names of accounts.
    pub(crate) accounts: IdentityHasher,
    pub(crate) identities: Box<[IdentitySlot]>,
    /// Slot of the attribute `ip`, if its values are addresses.
    pub(crate) address: Option<u16>,
    pub(crate) attributes: Box<[AccountAttribute]>,
}

impl AccountSlots {
    /// The account of the request's first identity that is recorded.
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

    /// The tier that is recorded for an account, or else with the identity that was found for it.
    #[inline]
    pub(in crate::runtime) fn recorded_tier<'i>(
        &self,
        account: &[u8],
        identified: Option<AccountRef<'i>>,
        identities: &'i Identities,
    ) -> Option<&'i [u8]> {
        let tier_of_account = identities.find(&self.accounts, account).and_then(|found| found.tier);
        // Earlier releases, which recorded tiers with identities, used them only with a slot for
        // accounts.
        if tier_of_account.is_some() || self.account == NO_SLOT {
            return tier_of_account;
        }

        let identified = identified?;
        identified.tier.filter(|_| identified.account == account)
    }
}

/// An attribute that identifies an account, such as `api_key`.
#[derive(Clone)]
pub(crate) struct IdentitySlot {
    pub(crate) slot: u16,
    pub(crate) name: Box<str>,
    pub(crate) hasher: IdentityHasher,
}
