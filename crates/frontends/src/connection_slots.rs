//! Caps a group of connections on one worker thread by eviction.
//!
//! Anyone who can reach a port can open connections and leave them idle. If new connections were
//! refused at the cap, health probes would fail, and an orchestrator would restart a healthy node.
//! A new connection therefore evicts an old one.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;
use tollkeeper_service::client_key;

const KNOWN_ADDRESSES_MAX: usize = 1024;

/// This many connections of a known address are not counted when a victim is selected, because a
/// gateway opens its whole pool at once.
const KNOWN_ADDRESS_SLOTS: usize = 32;

#[derive(Default)]
pub(super) struct ConnectionSlots {
    /// Oldest first.
    slots: RefCell<Vec<SlotEntry>>,
    /// Addresses from which a client has presented a certificate.
    known_addresses: RefCell<BTreeSet<u64>>,
}

struct SlotEntry {
    /// The [`client_key`] of the address.
    address: u64,
    slot: Weak<ConnectionSlot>,
}

/// One connection's slot. Dropping it frees the slot.
#[derive(Default)]
pub struct ConnectionSlot {
    /// Whether a request is in progress. Busy connections are evicted last.
    pub(super) is_busy: Cell<bool>,
    /// Whether the latest response may take long. If so, the connection stays open until the client
    /// has received it.
    pub(super) has_long_response: Cell<bool>,
    eviction: Rc<Notify>,
}

impl ConnectionSlots {
    pub(super) fn mark_known(&self, client: IpAddr) {
        let mut known_addresses = self.known_addresses.borrow_mut();
        if known_addresses.len() >= KNOWN_ADDRESSES_MAX {
            known_addresses.clear();
        }
        known_addresses.insert(client_key(client));
    }

    /// Returns a slot for a new connection, and evicts another connection if `max` slots are taken.
    /// `max` must not be 0.
    pub(super) fn acquire(&self, max: usize, client: IpAddr) -> Rc<ConnectionSlot> {
        let mut slots = self.slots.borrow_mut();
        slots.retain(|slot_entry| slot_entry.slot.strong_count() > 0);
        if slots.len() >= max {
            let index = self.select_victim(&slots);
            let evicted = slots.remove(index).slot;
            if let Some(evicted) = evicted.upgrade() {
                evicted.eviction.notify_one();
            }
        }

        let slot = Rc::new(ConnectionSlot::default());
        slots.push(SlotEntry { address: client_key(client), slot: Rc::downgrade(&slot) });
        slot
    }

    /// Prefers idle connections, then the address with the most connections, then the oldest. A
    /// flood therefore evicts its own connections, and not a distant client with a slow handshake.
    fn select_victim(&self, slots: &[SlotEntry]) -> usize {
        let known_addresses = self.known_addresses.borrow();
        let mut addresses: Vec<u64> = slots.iter().map(|slot_entry| slot_entry.address).collect();
        addresses.sort_unstable();

        let chosen = slots.iter().enumerate().min_by_key(|&(_, SlotEntry { address, slot })| {
            let is_busy = slot.upgrade().is_some_and(|slot| slot.is_busy.get());
            let connections = addresses.partition_point(|other| other <= address)
                - addresses.partition_point(|other| other < address);
            let exempt = if known_addresses.contains(address) { KNOWN_ADDRESS_SLOTS } else { 0 };
            (is_busy, Reverse(connections.saturating_sub(exempt)))
        });
        chosen.map_or(0, |(index, _)| index)
    }
}

impl ConnectionSlot {
    /// Waits until no long response is in progress, polling every `interval`.
    pub(super) async fn wait_until_closable(&self, interval: Duration) {
        while self.has_long_response.get() {
            sleep(interval).await;
        }
    }

    /// Completes when the connection is evicted. The future does not keep the slot occupied, and
    /// never completes if the slot is dropped first.
    pub(super) fn evicted(&self) -> impl Future<Output = ()> + use<> {
        let eviction = Rc::clone(&self.eviction);
        async move { eviction.notified().await }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    fn is_lost(slot: &ConnectionSlot) -> bool {
        let context = &mut Context::from_waker(Waker::noop());
        pin!(slot.evicted()).as_mut().poll(context).is_ready()
    }

    fn address(host: u8) -> IpAddr {
        [10, 0, 0, host].into()
    }

    /// Regression: at 4,000 connections per second, no handshake of 200 ms ever finished.
    #[test]
    fn a_flood_pushes_out_only_its_own_connections() {
        let slots = ConnectionSlots::default();
        let distant = slots.acquire(8, address(0));
        let flood: Vec<_> = (0..100).map(|at| slots.acquire(8, address(1 + at % 6))).collect();
        assert!(!is_lost(&distant));
        assert_eq!(flood.iter().filter(|slot| !is_lost(slot)).count(), 7);
    }

    /// Regression: in a flood from many addresses, a gateway with four connections had the most.
    #[test]
    fn a_familiar_gateway_keeps_its_pool() {
        let slots = ConnectionSlots::default();
        slots.mark_known(address(0));
        let pool = [(); 4].map(|()| slots.acquire(8, address(0)));
        let _flood: Vec<_> = (1..100).map(|host| slots.acquire(8, address(host))).collect();
        assert!(!pool.iter().any(|slot| is_lost(slot)));
    }

    #[test]
    fn a_new_connection_takes_the_slot_of_the_oldest_that_waits() {
        let slots = ConnectionSlots::default();
        let [works, leaves, waits] = [(); 3].map(|()| slots.acquire(3, address(0)));
        works.is_busy.set(true);
        drop(leaves);
        let first = slots.acquire(3, address(0));
        assert!(!is_lost(&waits));
        let second = slots.acquire(3, address(0));
        assert_eq!(
            [works, waits, first, second].map(|slot| is_lost(&slot)),
            [false, true, false, false]
        );
    }
}
