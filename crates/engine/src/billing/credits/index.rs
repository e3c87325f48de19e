//! An index of a balance's grants, so that a check does not iterate over those that are exhausted
//! or revoked.

use alloc::vec::Vec;

use super::grant::Grant;

const NEVER: u32 = u32::MAX;

/// An index that is derived from a balance's grants, and never saved. Omits revoked grants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct GrantIndex {
    /// The grants with units left, in the order in which they pay. Includes expired grants, which
    /// can still pay a settlement.
    unused: Vec<Payer>,
    /// The distinct expiry times, in ascending order.
    expiries: Vec<Expiry>,
}

/// A grant's place in the payment order: by expiry, then oldest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Payer {
    expires_at: u32,
    /// The index into the balance's grants.
    position: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Expiry {
    at: u32,
    /// The units of all grants that expire at `at` or later, less partial revocations.
    granted: u64,
}

impl GrantIndex {
    pub(super) fn new(grants: &[Grant]) -> Self {
        let mut payers = Vec::with_capacity(grants.len());
        for (position, grant) in (0..).zip(grants).filter(|(_, grant)| grant.revoked_at.is_none()) {
            payers.push(Payer { expires_at: grant.expires_at.unwrap_or(NEVER), position });
        }
        payers.sort();

        let mut expiries = Vec::new();
        let mut granted = 0_u64;
        for same in payers.chunk_by(|one, other| one.expires_at == other.expires_at).rev() {
            for payer in same {
                let grant = &grants[payer.position as usize];
                granted = granted.saturating_add(grant.amount - grant.revoked_part());
            }
            expiries.push(Expiry { at: same[0].expires_at, granted });
        }
        expiries.reverse();
        expiries.shrink_to_fit();

        payers.retain(|payer| {
            let grant = &grants[payer.position as usize];
            grant.unused() > 0 && grant.exhausted_at.is_none()
        });
        payers.shrink_to_fit();
        Self { unused: payers, expiries }
    }

    /// Returns the positions of the grants that can pay at `second`, in payment order.
    #[inline]
    pub(super) fn payers(&self, second: u32) -> impl Iterator<Item = usize> {
        self.unused[self.first_payer(second)..].iter().map(|payer| payer.position as usize)
    }

    /// Removes the first of [`Self::payers`], once that grant is exhausted.
    pub(super) fn remove_first_payer(&mut self, second: u32) {
        self.unused.remove(self.first_payer(second));
    }

    /// Returns the units of the grants that are neither revoked nor expired at `second`.
    #[inline]
    pub(super) fn granted(&self, second: u32) -> u64 {
        self.expiries.get(self.past_expiries(second)).map_or(0, |expiry| expiry.granted)
    }

    pub(super) fn last_expiry_until(&self, second: u32) -> u32 {
        self.expiries[..self.past_expiries(second)].last().map_or(0, |expiry| expiry.at)
    }

    #[inline]
    fn first_payer(&self, second: u32) -> usize {
        // Search from the back, because few grants are open.
        let last_expired = self.unused.iter().rposition(|payer| payer.expires_at <= second);
        last_expired.map_or(0, |position| position + 1)
    }

    #[inline]
    fn past_expiries(&self, second: u32) -> usize {
        self.expiries.partition_point(|expiry| expiry.at <= second)
    }
}
