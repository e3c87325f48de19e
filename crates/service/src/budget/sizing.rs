//! How much memory a policy needs for its customers' totals and balances.

use tollkeeper_engine::billing::credits::Balance;
use tollkeeper_engine::state::headroom::CustomerSize;
use tollkeeper_engine::table::Footprint;
use tollkeeper_policy::Policy;

use super::{MemoryPlan, STATE_BYTES_MIN, Topology};

/// The threads of frontends that the figure allows for.
const THREADS: u64 = 32;

/// The grants that each balance is taken to have.
const GRANTS: u64 = 3;

/// The usual length of a balance's name, and of a grant's id with its reason.
const TEXT_BYTES: u64 = 64;

/// An API key with its account and tier.
const IDENTITY_BYTES: u64 = 256;

/// The bytes of `--max-memory` with which each API that keeps totals has room for so many
/// customers. It is enough for a single node and in a cluster. Each customer is one key on every
/// limit of its API, and uses every window. `None`: the policy keeps no totals.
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

/// One customer of each API that keeps totals.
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
