//! Keeps capacity for new connections. Whoever reaches a port can open connections and then send
//! nothing, or half a request. If these kept others out, a health probe would get no answer, and an
//! orchestrator would restart a healthy node. So a new connection takes the slot of an old one.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;
use tollkeeper_service::client_key;

/// The most familiar addresses: those from which a client has shown a certificate.
const KNOWN_ADDRESSES_MAX: usize = 1024;

/// This many connections of a familiar address do not count against it, because a gateway opens its
/// whole pool at once.
const KNOWN_ADDRESS_SLOTS: usize = 32;

/// Connections of one thread that can lose their slot.
#[derive(Default)]
pub(super) struct ConnectionSlots {
    /// The oldest first.
    slots: RefCell<Vec<SlotEntry>>,
    /// Addresses from which a client has shown a certificate.
    known_addresses: RefCell<BTreeSet<u64>>,
}

/// A connection that has a slot.
struct SlotEntry {
    /// The [`client_key`] of its client's address.
    address: u64,
    slot: Weak<ConnectionSlot>,
}

/// The place of one connection among the limited number that a thread allows. If all are in use, a
/// newer connection may take it. Dropping it makes room.
#[derive(Default)]
pub struct ConnectionSlot {
    /// Whether the server works on a request. Otherwise it waits for the client.
    pub(super) is_busy: Cell<bool>,
    /// Whether the answer to the latest request may take long. The connection then stays open until
    /// the client has it.
    pub(super) has_long_response: Cell<bool>,
    eviction: Rc<Notify>,
}

impl ConnectionSlots {
    /// Notes that a client at this address has shown a certificate.
    pub(super) fn mark_known(&self, client: IpAddr) {
        let mut known_addresses = self.known_addresses.borrow_mut();
        if known_addresses.len() >= KNOWN_ADDRESSES_MAX {
            known_addresses.clear();
        }
        known_addresses.insert(client_key(client));
    }

    /// Gives a new connection a slot. If there are `max` others, one of them is evicted.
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

    /// The index of the connection that loses its slot. Connections that wait for their client go
    /// first, then those from the address with the most connections, then the oldest. So a flood
    /// evicts its own connections, and not that of a distant client with a slow handshake.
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
    /// Completes once `stays` is false. Checks it every `interval`.
    pub(super) async fn wait_until_closable(&self, interval: Duration) {
        while self.has_long_response.get() {
            sleep(interval).await;
        }
    }

    /// Waits until a newer connection takes the slot. Never completes if the slot is dropped
    /// before.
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

    /// Regression: under 4,000 connections a second, no handshake of 200 ms was ever finished.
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
