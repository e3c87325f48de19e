//! The fastest way to a charge, for classes that have only one limit, with one attribute in `per`.
//! [`charge`](crate::runtime::limit::charge) compares it with the other ways.

use tollkeeper_engine::charge::{ChargeOn, LimitId};
use tollkeeper_engine::key::{Key, LimitSpace};
use tollkeeper_engine::quota::{Kind, Quota};

use crate::runtime::attributes::address::{self, TEXT_BYTES};
use crate::runtime::limit::Limit;
use crate::runtime::limit::key::KeyPart;
use crate::text::keywords::Mode;

/// The only limit that a check of a class can be charged on. It has one attribute in `per`, so
/// resolving a check means hashing one value.
#[derive(Clone, Copy)]
pub struct SingleLimit {
    /// Index in [`Handle::slots`](super::Handle::slots) of that attribute.
    pub slot: u16,
    /// Index in [`Handle::limits`](super::Handle::limits).
    pub limit_index: u16,
    /// Number under which the table counts this limit's keys.
    pub limit: LimitId,
    /// Cost of a check that names no amount.
    pub cost: u64,
    /// The quota, which is the same for all requests.
    pub quota: Quota,
    space: LimitSpace,
    /// Whether the attribute is an address.
    is_address: bool,
}

impl SingleLimit {
    /// The key of the counter for this value of the attribute.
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

    /// The only limit that is charged, if there is exactly one and it is simple enough.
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
