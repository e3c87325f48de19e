//! Estimates the memory budget that a policy needs to bill a given number of customers.

use tollkeeper_engine::billing::credits::Balance;
use tollkeeper_engine::state::headroom::CustomerSize;
use tollkeeper_engine::table::Footprint;
use tollkeeper_policy::Policy;

use super::{MemoryPlan, STATE_BYTES_MIN, Topology};

/// The assumed number of frontend threads.
const THREADS: u64 = 32;

/// The assumed number of grants per prepaid balance.
const GRANTS: u64 = 3;

/// The assumed length of a balance's name, and of a grant's id plus its reason.
const TEXT_BYTES: u64 = 64;

/// The assumed size of an API key with its account and tier.
const IDENTITY_BYTES: u64 = 256;

/// Returns the `--max-memory`, in bytes, that gives each API with totals capacity for `customers`
/// customers. Returns `None` if the policy keeps no totals.
///
/// The result suffices both for a standalone node and for a cluster member. It assumes that each
/// customer has one key on every limit of its API, and uses every window.
pub fn memory_for_customers(policy: &Policy, customers: u32) -> Option<u64> {
    let size = Some(customer_size(policy)).filter(|size| size.heap > 0)?;
    let state = size.state_bytes(customers).clamp(STATE_BYTES_MIN, u64::MAX / 4);

    let mut total = 0;
    for topology in [Topology::SingleNode, Topology::Cluster] {
        while let missing @ 1.. =
            state.saturating_sub(MemoryPlan::new(total, THREADS, topology).state)
        {
            total += missing.next_multiple_of(1_000_000);
        }
    }
    Some(total)
}

/// Returns the size of one customer, summed over all APIs that keep totals.
fn customer_size(policy: &Policy) -> CustomerSize {
    let mut size = CustomerSize::default();
    for api in
        policy.handles().iter().filter(|api| api.class().is_none() && api.limits().has_totals())
    {
        size.heap += api.identities().count() as u64 * IDENTITY_BYTES;
        for limit in api.limits() {
            size.heap += limit.retained_size().map_or(0, |kept| kept.bytes);
            if limit.is_prepaid() {
                size.heap +=
                    Balance::BYTES + TEXT_BYTES + GRANTS * (Balance::GRANT_BYTES + TEXT_BYTES);
            } else {
                size.counters += Footprint::key_bytes(limit.kind(), limit.capacity.units_max());
            }
        }
    }
    size
}
