//! Divides a node's [parking](super::parking) slots fairly, so that no API or key can take them
//! all.
//!
//! Half of the slots are reserved, in equal parts, for the APIs that have a `delay`. An API may
//! take any slot except the unused reserves of other APIs. A key gets another slot only while it
//! has fewer than its API could still take. One key therefore gets at most half, the next key half
//! of the rest, and so on.
//!
//! For example, with 512 slots and two such APIs, each reserve is 128. One API can take 384 slots,
//! of which its first key can take 192 and its second 96.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tollkeeper_engine::key::Key;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::{Handle, Limit, Policy};

use crate::observe::denial_log::AdviceTopic;
use crate::{Service, lock};

/// The maximum number of parking slots on a node. Envoy fails calls once 1,024 are open.
const PARKED_MAX: u64 = 512;

/// There is at most one parking slot for this many permitted HTTP connections.
const CONNECTIONS_PER_PARKED: u64 = 4;

/// The API and the keys that one slot is counted against.
#[derive(Clone, Debug)]
pub(super) struct Waiter {
    pub(super) api: usize,
    /// The request's counters on limits that have a `delay`.
    pub(super) keys: BTreeSet<Key>,
}

/// A parking slot, which is released when the wait ends or the caller disconnects.
pub(super) struct ParkingGuard {
    service: Arc<Service>,
    waiter: Waiter,
}

impl Drop for ParkingGuard {
    fn drop(&mut self) {
        lock(&self.service.check.parked).release(&self.waiter);
    }
}

/// The reason that a request was denied instead of parked.
#[derive(Clone, Copy)]
pub(super) enum ParkingFailure {
    NoSlot,
    GatewayTimeout,
}

impl Service {
    pub(super) fn try_acquire_parking_slot(
        self: &Arc<Self>,
        policy: &Policy,
        waiter: Waiter,
    ) -> Option<ParkingGuard> {
        let slots_max =
            PARKED_MAX.min(self.connections(Protocol::Http).max() / CONNECTIONS_PER_PARKED);
        let mut slots = lock(&self.check.parked);
        slots.set_policy(policy);
        let is_acquired = slots.try_acquire(&waiter, slots_max);
        is_acquired.then(|| ParkingGuard { service: Arc::clone(self), waiter })
    }

    /// Explains to operators why a limit with a `delay` denied a request. The text calls parking
    /// "holding", as the `--http-hold` flag does.
    pub(super) fn advise_on_parking(&self, limit: &Limit, failure: ParkingFailure) {
        let reason = match failure {
            ParkingFailure::NoSlot => {
                "the node already holds the maximum number of delayed responses for this key or its API"
            }
            ParkingFailure::GatewayTimeout => {
                "the caller is not known to wait that long: raise --http-hold, or Envoy's timeout"
            }
        };
        let name = &limit.name;
        self.denials().advise(AdviceTopic::Parking, self.now().time, || {
            format!(
                "limit `{name}` denies requests that its `delay` would let wait, because {reason}"
            )
        });
    }
}

/// The number of slots in use, by API and by key. A count of 0 has no entry.
#[derive(Default)]
pub(super) struct ParkingSlots {
    per_api: BTreeMap<usize, u64>,
    per_key: BTreeMap<Key, u64>,
    /// The version of the policy that `apis` was computed from.
    version: u64,
    /// How many APIs have a limit with a delay.
    apis: u64,
}

impl ParkingSlots {
    /// Divides the slots among the APIs of `policy` from now on.
    fn set_policy(&mut self, policy: &Policy) {
        if self.version != policy.version() {
            let delaying = policy.handles().iter().filter(|handle| handle.limits().has_delays());
            let apis: BTreeSet<usize> = delaying.map(Handle::api_number).collect();
            self.version = policy.version();
            self.apis = apis.len() as u64;
        }
    }

    /// Takes a slot, or returns `false` if the waiter's API or one of its keys has too many.
    fn try_acquire(&mut self, waiter: &Waiter, slots_max: u64) -> bool {
        let headroom = self.api_headroom(waiter.api, slots_max);
        let has_capacity = |key| self.per_key.get(key).is_none_or(|used| *used < headroom);
        if headroom == 0 || !waiter.keys.iter().all(has_capacity) {
            return false;
        }

        *self.per_api.entry(waiter.api).or_default() += 1;
        for key in &waiter.keys {
            *self.per_key.entry(*key).or_default() += 1;
        }
        true
    }

    /// Releases a slot that [`Self::try_acquire`] granted to `waiter`.
    fn release(&mut self, waiter: &Waiter) {
        decrement(&mut self.per_api, &waiter.api);
        for key in &waiter.keys {
            decrement(&mut self.per_key, key);
        }
    }

    /// Returns how many slots are free for `api`, excluding the unused reserves of other APIs.
    fn api_headroom(&self, api: usize, slots_max: u64) -> u64 {
        let reserve = slots_max / 2 / self.apis.max(1);
        let others = self.per_api.iter().filter(|(other, _)| **other != api);
        let used_reserves: u64 = others.map(|(_, used)| reserve.min(*used)).sum();
        let unused_reserves = (self.apis.saturating_sub(1) * reserve).saturating_sub(used_reserves);
        let free = slots_max.saturating_sub(self.per_api.values().sum::<u64>() + unused_reserves);

        let used = self.per_api.get(&api).copied().unwrap_or_default();
        // With more APIs than reserved slots, an API gets at most half, as a key does.
        if reserve == 0 && self.apis > 1 { free.saturating_sub(used) } else { free }
    }
}

fn decrement<K: Ord>(counts: &mut BTreeMap<K, u64>, key: &K) {
    debug_assert!(counts.contains_key(key), "only an acquired slot is released");
    match counts.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => _ = counts.remove(key),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn waiter(api: usize, key: u64) -> Waiter {
        Waiter { api, keys: [Key::from_words([api as u64, key])].into() }
    }

    #[test]
    fn a_key_gets_half_of_what_the_others_have_left() {
        let mut slots = ParkingSlots { apis: 2, ..ParkingSlots::default() };
        let mut flood =
            |api, key| (0..600).filter(|_| slots.try_acquire(&waiter(api, key), 512)).count();
        assert_eq!([flood(0, 1), flood(0, 2), flood(1, 1)], [192, 96, 112]);
    }

    #[test]
    fn without_reserves_an_api_gets_half() {
        let mut slots = ParkingSlots { apis: 300, ..ParkingSlots::default() };
        let mut flood =
            |api| (0..600).filter(|key| slots.try_acquire(&waiter(api, *key), 512)).count();
        assert_eq!([flood(0), flood(1)], [256, 128]);
    }

    proptest! {
        /// The model is the list of all waiters.
        #[test]
        fn no_flood_takes_the_reserve_of_another_api(
            apis in 1..5_usize,
            most in 8..60_usize,
            steps in prop::collection::vec((0..4_usize, 0..8_u64, 0..30_u64, 0..6_usize), 1..30),
        ) {
            let mut slots = ParkingSlots { apis: apis as u64, ..ParkingSlots::default() };
            let mut parked: Vec<Waiter> = Vec::new();
            for (api, keys, count, leaving) in steps {
                for number in 0..count {
                    let new = waiter(api % apis, number % (keys * keys + 1));
                    let of_api = parked.iter().filter(|other| other.api == new.api).count();
                    let of_key = parked.iter().filter(|other| other.keys == new.keys).count();
                    if slots.try_acquire(&new, most as u64) {
                        prop_assert!(parked.len() < most && 2 * of_key < most);
                        parked.push(new);
                    } else {
                        prop_assert!(of_api + of_key >= most / 2 / apis);
                    }
                }
                parked.drain(..leaving.min(parked.len())).for_each(|gone| slots.release(&gone));
            }
            parked.iter().for_each(|gone| slots.release(gone));
            prop_assert!(slots.per_api.is_empty() && slots.per_key.is_empty());
        }
    }
}
