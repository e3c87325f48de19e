//! The fastest path to a charge, for a class with one unconditional limit that is keyed by one
//! attribute.
//!
//! The [`charge`](crate::runtime::limit::charge) module compares this path with the others.

use tollkeeper_engine::charge::{ChargeOn, LimitId};
use tollkeeper_engine::key::{Key, LimitSpace};
use tollkeeper_engine::quota::{Kind, Quota};

use crate::runtime::attributes::address::{self, TEXT_BYTES};
use crate::runtime::limit::Limit;
use crate::runtime::limit::key::KeyPart;
use crate::text::keywords::Mode;

/// The only limit that a class's checks can be charged on. Resolving a check takes one hash.
#[derive(Clone, Copy)]
pub struct SingleLimit {
    /// The slot that the key is made from.
    pub slot: u16,
    pub limit_index: u16,
    pub limit: LimitId,
    /// The cost of a request that names no amount.
    pub cost: u64,
    pub quota: Quota,
    space: LimitSpace,
    is_address: bool,
}

impl SingleLimit {
    #[inline(always)]
    pub fn key(&self, value: &[u8]) -> Key {
        if self.is_address {
            return self.key_of_address(value);
        }
        self.space.key(self.space.hash_one(value))
    }

    #[inline(never)]
    fn key_of_address(&self, value: &[u8]) -> Key {
        self.space.key(self.space.hash_one(address::canonicalize(value, &mut [0; TEXT_BYTES])))
    }

    /// Returns `None` if the limits do not qualify for the fast path.
    pub(crate) fn from_limits(limits: &[Limit]) -> Option<Self> {
        let mut charged = limits
            .iter()
            .enumerate()
            .filter(|(_, limit)| limit.mode != Mode::Off || limit.retention.keep.is_some());
        let (index, limit) = charged.next()?;
        if charged.next().is_some() {
            return None;
        }

        let is_simple = limit.mode == Mode::Enforce
            && limit.charging.on == ChargeOn::Allow
            && matches!(limit.kind(), Kind::Bucket | Kind::Fixed | Kind::Sliding)
            && limit.charging.delay.is_none()
            && !limit.pricing.has_weights()
            && limit.scope.on.is_none()
            && limit.scope.except.is_empty();

        let [KeyPart::Slot(slot) | KeyPart::Ip(slot)] = *limit.keys.parts else { return None };
        let quota = limit.capacity.quotas.as_constant().copied().flatten().filter(|_| is_simple)?;
        if let Quota::Unlimited(_) = quota {
            return None;
        }

        let unit_cost = *limit.pricing.costs.as_constant().filter(|cost| **cost > 0)?;
        Some(Self {
            slot,
            limit_index: index as u16,
            limit: limit.id,
            cost: limit.pricing.default_cost(unit_cost),
            quota,
            space: limit.keys.space,
            is_address: *limit.keys.parts == [KeyPart::Ip(slot)],
        })
    }
}
