//! Tells a repeat from another request with the same id.
//!
//! A *repeat* is the same request sent again. The id is remembered with a hash of its request, so
//! that a different request with that id gets an error (`check/idempotency.rs`).
//!
//! The hash covers the class, whether the item is a step of a reservation, the amendment and its
//! limit, `only` if it is set, the attributes that the handle reads, and the costs above 0. It
//! omits quotas, the time of arrival, and all other attributes.
//!
//! It must stay the same across releases, because the cluster's log and snapshots store it in
//! `IdempotencyKey`. Otherwise a repeat after an upgrade would be taken for a different request.

use core::num::NonZeroU32;

use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::key::KeySpace;
use tollkeeper_policy::{Handle, Limit};

use super::{ItemView, Operation};

/// A hash of what an item asks for. It goes by names and ignores their order, so it is the same
/// on all ports, and under a policy that has moved things around.
pub(crate) fn fingerprint(item: ItemView<'_>, handle: &Handle, space: &KeySpace) -> u32 {
    let mut sum = 0_u64;
    let mut add = |kind: &str, name: &str, value: &[u8]| {
        sum = sum.wrapping_add(space.key([kind.as_bytes(), name.as_bytes(), value]).short());
    };

    let stored = item.stored();
    add("class", handle.class().unwrap_or_default(), &[stored.step.is_some().into()]);
    if let Operation::Amend { amend, limit, windows, is_single_limit, .. } = stored.operation {
        // A limit has an entry in `handle.limits()` for each of its windows. The amendment
        // covers `windows` entries from `limit` on, or all limits if `limit` is `None`.
        let limit = limit.and_then(|limit| handle.limits().get(usize::from(limit)));
        add("limit", &limit.map(Limit::qualified_name).unwrap_or_default(), &windows.to_le_bytes());
        if is_single_limit {
            add("only", "", &[]);
        }
        // A tag names the operation, so its variants with and without a time share one.
        // `charged_on` is the calendar second of the refunded charge, or 0. `charged_at` is
        // omitted: it is derived from the clock, and may differ in a repeat.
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

    // `None`: nothing is decided yet, so no binding charge chooses a part. The first is used.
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
