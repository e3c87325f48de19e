//! Request fingerprints, which detect an idempotency key that is reused for a different request.
//!
//! A fingerprint covers the class, whether the item is a reservation step, the amendment and its
//! limit, `only` if it is set, the attributes that the handle reads, and the nonzero costs. It
//! omits quotas, the arrival time and all other attributes.
//!
//! Fingerprints must be stable across releases, because the log and snapshots store them in
//! `IdempotencyKey`. Otherwise a retry after an upgrade would look like a different request.

use core::num::NonZeroU32;

use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::key::KeySpace;
use tollkeeper_policy::{Handle, Limit};

use super::{ItemView, Operation};

/// Returns a keyed hash of what `item` asks for.
///
/// The hash is a sum over named fields, so it is the same on every frontend and does not depend on
/// the order of things in the policy.
pub(crate) fn fingerprint(item: ItemView<'_>, handle: &Handle, space: &KeySpace) -> u32 {
    let mut sum = 0_u64;
    let mut add = |kind: &str, name: &str, value: &[u8]| {
        sum = sum.wrapping_add(space.key([kind.as_bytes(), name.as_bytes(), value]).short());
    };

    add("class", handle.class().unwrap_or_default(), &[item.has_step().into()]);
    if let Operation::Amend { amend, limit, windows, is_single_limit, .. } = item.operation {
        // `handle.limits()` has an entry for each window of a limit. The amendment covers `windows`
        // entries starting at `limit`, or all entries if `limit` is `None`.
        let limit = limit.and_then(|limit| handle.limits().get(usize::from(limit)));
        add("limit", &limit.map(Limit::qualified_name).unwrap_or_default(), &windows.to_le_bytes());
        if is_single_limit {
            add("only", "", &[]);
        }
        // Refunds with and without a time share a tag. `charged_second` is the calendar second of
        // the refunded charge, or 0. `charged_at` is omitted, because it derives from the clock and
        // may differ in a retry.
        let (kind, units, charged_second) = match amend {
            Amend::Add(units) => ("add", units, 0),
            Amend::Subtract(units) => ("refund", units, 0),
            Amend::Refund { units, charged_second, .. } => {
                ("refund", units, charged_second.map_or(0, NonZeroU32::get))
            }
            Amend::Set(units) => ("set", units, 0),
            Amend::AddCost | Amend::Late(_) => ("report", 0, 0),
        };
        add("amend", kind, [units, charged_second.into()].map(u64::to_le_bytes).as_flattened());
    }

    // Nothing is decided yet, so there is no binding charge and the first part is used.
    item.with_request(None, |request| {
        for (slot, value) in handle.slots().iter().zip(request.values) {
            if let Some(value) = value {
                add("value", &slot.name, value);
            }
        }
        let defaults = request.costs.is_empty().then(|| handle.meters().default_costs());
        let costs = handle.meters().iter().zip(defaults.as_deref().unwrap_or(request.costs));
        for (meter, cost) in costs.filter(|(_, cost)| **cost > 0) {
            add("cost", meter, &cost.to_le_bytes());
        }
    });
    sum as u32
}
