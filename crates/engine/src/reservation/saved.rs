//! Copy-on-write storage for reservations.
//!
//! Reservations are split over reference-counted pages, so a snapshot copies only pointers and a
//! later write copies one page.
//!
//! When an operator sets a counter, earlier charges on it stop being refundable. Setting the clock
//! has the same effect on charges in fixed and calendar windows. Visiting every reservation would
//! be too slow, so each such event gets a serial number, and a reservation drops its stale refunds
//! when it is next used or saved.

use alloc::borrow::Cow;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::billing::finality::ReservedTotal;
use crate::billing::totals::Window;
use crate::charge::{Charge, LimitId};
use crate::key::Key;
use crate::time::Timestamp;

use super::record::Reservation;
use super::step::ReservationId;
use super::{LATE_SETTLEMENT_MAX, encoding};

/// The maximum number of pages in a map. Copying one page takes a few microseconds.
const PAGES: u16 = 4096;

/// An upper bound for a reservation and its index entries, excluding its lists.
const RESERVATION_BYTES: usize = 320;

const AMOUNT_BYTES: usize = 32;

/// An upper bound for a part with a full list of refundable charges.
const PART_BYTES: usize = 512;

/// An upper bound for a hold that has its own sum in the ledger. Each link adds `PART_BYTES`.
const HOLD_BYTES: usize = 1024;

/// An upper bound for one weight or one draw.
const WEIGHT_BYTES: usize = 32;

/// The size of a page with one entry.
const PAGE_BYTES: usize = 768;

/// A map, split into numbered pages. No page is empty.
type Pages<K, V> = BTreeMap<u16, Arc<BTreeMap<K, V>>>;

/// All retained reservations, with indexes. Cheap to clone.
#[derive(Clone, Default)]
pub struct SavedReservations {
    by_id: Pages<ReservationId, Arc<Reservation>>,
    counters: Pages<Key, ReservedCounter>,
    /// The number of parts and hold links that refer to each limit, indexed by limit id.
    uses_of_limits: Vec<u32>,
    /// The serial number of the last time that a reserved counter or the clock was set.
    set_serial: u64,
    /// The serial number of the last time that the clock was set.
    clock_set_serial: u64,
    pub(super) sums: Sums,
}

/// The references from reservations to one counter.
#[derive(Clone, Copy, Default)]
struct ReservedCounter {
    /// The number of parts and hold links.
    uses: u32,
    /// The number of hold links.
    holds: u32,
    /// The units that open reservations have charged.
    reserved: u128,
    /// The serial number of the last time that this counter was set.
    set_serial: u64,
}

/// Aggregates over all reservations, maintained incrementally.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sums {
    pub(super) retained: u64,
    pub(super) open: u64,
    pub(super) with_payments: u64,
    pub(super) records: usize,
    pub(super) hash: u64,
    bytes: usize,
}

impl SavedReservations {
    /// Inserts a reservation. If a corrupt snapshot contains an id twice, the later one wins.
    pub fn insert(&mut self, mut new: Arc<Reservation>) {
        self.remove(new.id);
        Arc::make_mut(&mut new).applied_set_serial = self.set_serial;

        for (position, &Charge { key, cost, limit, .. }) in new.charges().enumerate() {
            *self.use_count_mut(limit) += 1;
            let page = Arc::make_mut(self.counters.entry(page_of_key(key)).or_default());
            let counter = page.entry(key).or_default();
            counter.uses += 1;
            counter.holds += u32::from(position >= new.parts.len());
            if !new.has_expired {
                counter.reserved += u128::from(cost);
            }
        }

        self.sums.retained += 1;
        self.sums.with_payments += u64::from(new.has_payments());
        if !new.has_expired {
            self.sums.open += 1;
        }
        self.sums.records += new.records();
        self.sums.hash = self.sums.hash.wrapping_add(hash_of(&new));
        self.sums.bytes += bytes_of(&new);

        Arc::make_mut(self.by_id.entry(page_of_id(new.id)).or_default()).insert(new.id, new);
    }

    /// Iterates in id order, with stale refunds dropped.
    pub fn iter(&self) -> impl Iterator<Item = Cow<'_, Reservation>> {
        self.iter_raw().map(|reservation| {
            let mut reservation = Cow::Borrowed(reservation);
            if reservation.applied_set_serial < self.set_serial {
                self.drop_stale_refunds(reservation.to_mut());
            }
            reservation
        })
    }

    /// Returns the totals that a settlement may still change or create, each with the cluster time
    /// at which the reservation is removed unless it is extended.
    pub fn reserved_totals(&self) -> impl Iterator<Item = (ReservedTotal, Timestamp)> {
        self.iter_raw().flat_map(|reservation| {
            let removed_at = if reservation.has_expired {
                reservation.due_at
            } else {
                reservation.due_at.after(LATE_SETTLEMENT_MAX)
            };
            let charged = reservation.parts.iter().filter_map(|part| {
                Some(ReservedTotal {
                    key: part.charge.key,
                    window: Window::resolved_for(&part.charge)?,
                    series: None,
                })
            });
            let held = reservation.holds.iter().flat_map(|hold| {
                let window = hold.links.iter().find_map(Window::resolved_for);
                hold.links.iter().filter_map(move |&Charge { key, .. }| {
                    Some(ReservedTotal {
                        key,
                        window: window?,
                        series: Some(hold.id.customer.series_of(key)),
                    })
                })
            });
            charged.chain(held).map(move |total| (total, removed_at))
        })
    }

    /// Returns the units that open legacy reservations have drawn, by balance key and grant number.
    /// Scans all reservations.
    pub fn reserved_by_grant(&self) -> BTreeMap<(Key, u32), u64> {
        let mut reserved = BTreeMap::new();
        for part in self
            .iter_raw()
            .filter(|reservation| !reservation.has_expired)
            .flat_map(|reservation| &reservation.parts)
        {
            for draw in &part.draws {
                let units: &mut u64 = reserved.entry((part.charge.key, draw.grant)).or_default();
                *units = units.saturating_add(draw.units);
            }
        }
        reserved
    }

    /// Iterates without dropping stale refunds.
    pub(super) fn iter_raw(&self) -> impl Iterator<Item = &Reservation> {
        self.by_id.values().flat_map(|page| page.values()).map(|reservation| &**reservation)
    }

    /// Looks up a reservation without dropping stale refunds.
    pub(super) fn find(&self, id: ReservationId) -> Option<&Reservation> {
        self.by_id.get(&page_of_id(id))?.get(&id).map(|reservation| &**reservation)
    }

    /// Removes a reservation, and returns it with stale refunds dropped.
    pub(super) fn remove(&mut self, id: ReservationId) -> Option<Arc<Reservation>> {
        // Check first, so that an unknown id does not copy a shared page.
        self.find(id)?;
        let mut old = remove_from_pages(&mut self.by_id, page_of_id(id), &id)?;
        if old.applied_set_serial < self.set_serial {
            self.drop_stale_refunds(Arc::make_mut(&mut old));
        }

        for (position, &Charge { key, cost, limit, .. }) in old.charges().enumerate() {
            *self.use_count_mut(limit) -= 1;
            let Some(counter) = self.counter_mut(key) else { continue };
            counter.uses -= 1;
            counter.holds -= u32::from(position >= old.parts.len());
            if !old.has_expired {
                counter.reserved -= u128::from(cost);
            }
            if counter.uses == 0 {
                debug_assert_eq!(counter.reserved, 0, "only parts reserve units");
                remove_from_pages(&mut self.counters, page_of_key(key), &key);
            }
        }

        self.sums.retained -= 1;
        self.sums.with_payments -= u64::from(old.has_payments());
        if !old.has_expired {
            self.sums.open -= 1;
        }
        self.sums.records -= old.records();
        self.sums.hash = self.sums.hash.wrapping_sub(hash_of(&old));
        self.sums.bytes -= bytes_of(&old);
        Some(old)
    }

    pub(super) fn record_counter_set(&mut self, key: Key) {
        let serial = self.set_serial + 1;
        if let Some(counter) = self.counter_mut(key) {
            counter.set_serial = serial;
            self.set_serial = serial;
        }
    }

    pub(super) fn record_clock_set(&mut self) {
        self.set_serial += 1;
        self.clock_set_serial = self.set_serial;
    }

    pub(super) fn reserved(&self, key: Key) -> u64 {
        self.counter(key).map_or(0, |counter| counter.reserved.try_into().unwrap_or(u64::MAX))
    }

    pub(super) fn is_held(&self, key: Key) -> bool {
        self.counter(key).is_some_and(|counter| counter.holds > 0)
    }

    pub(super) fn bytes(&self) -> u64 {
        (self.sums.bytes + (self.by_id.len() + self.counters.len()) * PAGE_BYTES) as u64
    }

    fn drop_stale_refunds(&self, reservation: &mut Reservation) {
        for part in &mut reservation.parts {
            if self
                .counter(part.charge.key)
                .is_some_and(|counter| counter.set_serial > reservation.applied_set_serial)
            {
                part.refundable.clear();
            } else if self.clock_set_serial > reservation.applied_set_serial {
                part.refundable.retain(|past| past.window.is_none());
            }
        }
    }

    pub(super) fn limits(&self) -> impl Iterator<Item = LimitId> {
        let uses = (0..=u16::MAX).zip(&self.uses_of_limits);
        uses.filter(|(_, uses)| **uses > 0).map(|(number, _)| LimitId(number))
    }

    fn use_count_mut(&mut self, limit: LimitId) -> &mut u32 {
        let index = usize::from(limit.0);
        if index >= self.uses_of_limits.len() {
            self.uses_of_limits.resize(index + 1, 0);
        }
        &mut self.uses_of_limits[index]
    }

    fn counter(&self, key: Key) -> Option<&ReservedCounter> {
        self.counters.get(&page_of_key(key))?.get(&key)
    }

    fn counter_mut(&mut self, key: Key) -> Option<&mut ReservedCounter> {
        Arc::make_mut(self.counters.get_mut(&page_of_key(key))?).get_mut(&key)
    }
}

/// Returns the id's leading bits, so that page order is id order.
fn page_of_id(ReservationId([first, second, ..]): ReservationId) -> u16 {
    u16::from_be_bytes([first, second]) >> (u16::BITS - PAGES.ilog2())
}

fn page_of_key(key: Key) -> u16 {
    key.short() as u16 % PAGES
}

fn remove_from_pages<K: Ord + Clone, V: Clone>(
    pages: &mut Pages<K, V>,
    number: u16,
    key: &K,
) -> Option<V> {
    let page = Arc::make_mut(pages.get_mut(&number)?);
    let old = page.remove(key);
    if page.is_empty() {
        pages.remove(&number);
    }
    old
}

/// Must not change, because nodes of different versions compare this hash.
fn hash_of(reservation: &Reservation) -> u64 {
    encoding::id_to_words(reservation.id.0)[0].wrapping_mul(reservation.due_at.as_nanos() | 1)
}

fn bytes_of(Reservation { amounts, parts, holds, .. }: &Reservation) -> usize {
    let weights_and_draws: usize =
        parts.iter().map(|part| part.terms.weights.parts().len() + part.draws.len()).sum();
    let mut bytes = bytes_with(amounts.len(), parts.len()) + weights_and_draws * WEIGHT_BYTES;
    for hold in holds {
        bytes += HOLD_BYTES + hold.links.len() * PART_BYTES;
        bytes += hold.terms.weights.parts().len() * WEIGHT_BYTES;
    }
    bytes
}

pub(super) const fn bytes_with(amounts: usize, parts: usize) -> usize {
    RESERVATION_BYTES + amounts * AMOUNT_BYTES + parts * PART_BYTES
}
