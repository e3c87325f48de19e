//! Holds: the estimates of open reservations on split chains and prepaid balances.
//!
//! A reservation sets units aside before the actual cost is known. If it charged its estimate and
//! refunded the rest, concurrent requests would spill over to the next limit of the chain in the
//! meantime, and estimates would change bills. A reservation therefore only *holds* units, and only
//! its settlement *books* any.
//!
//! A *hold* is the estimate of one reservation on one split chain or balance, together with its
//! *terms*: the limits, quotas and window that applied. It changes no counter, grant or total. A
//! request passes if it would fit after all open holds were booked, each on its own terms. Booking
//! ignores holds. The invariant is that the bill does not depend on estimates.
//!
//! This module stores holds by customer, and [`payment`](crate::billing::payment) interprets them.
//! It also provides the customer locks: any code that reads or changes a customer's links must
//! first lock that customer here.

mod sum;

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use smallvec::SmallVec;

use crate::billing::totals::SeriesId;
use crate::codec::{ByteReader, ByteWriter};
use crate::key::Key;
use crate::sip::Sip;
use crate::sync::{Mutex, MutexGuard, PoisonError};

pub use sum::CustomerHolds;
pub(crate) use sum::{ChainLinks, HoldTerms, QuotaUpgrade};

/// The number of pages that customers are spread over. Each page has its own lock.
const PAGES: usize = 1024;

/// A copy-on-write page of customers. `None` if the page is empty.
type Page = Option<crate::page::Page<BTreeMap<CustomerId, CustomerHolds>>>;

/// The hash of a customer's attributes.
///
/// The links of a split chain have the same `per`, so the id is the same on all of them, and on all
/// chains that share a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CustomerId(pub(crate) u64);

/// The identifier of a hold, valid only while the hold is open.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HoldId {
    pub(crate) customer: CustomerId,
    /// Among a customer's open holds, a later hold has a higher number.
    pub(crate) number: u64,
}

/// The open holds of all customers.
pub(crate) struct Holds {
    pages: Box<[Mutex<Page>; PAGES]>,
}

/// The customers that one command has locked, and access to their holds.
#[derive(Default)]
pub(crate) struct LockedCustomers<'h> {
    customers: SmallVec<CustomerId, 4>,
    pages: SmallVec<(usize, MutexGuard<'h, Page>), 4>,
}

/// A snapshot of all holds.
#[derive(Clone, Debug, Default)]
pub struct SavedHolds {
    pages: BTreeMap<usize, Page>,
}

impl CustomerId {
    pub(crate) fn new(series: SeriesId, key: Key) -> Self {
        Self(series.subject_hash(key))
    }

    /// Returns the series that was passed to [`Self::new`] with `key`.
    pub(crate) fn series_of(self, key: Key) -> SeriesId {
        SeriesId(key.short() ^ self.0)
    }

    /// Returns the page number. It comes from the high bits, so sorting customers also sorts their
    /// pages.
    fn page(self) -> usize {
        (self.0 >> (u64::BITS - PAGES.ilog2())) as usize
    }
}

impl Holds {
    pub(crate) fn new() -> Self {
        Self { pages: Box::new([const { Mutex::new(None) }; PAGES]) }
    }

    /// Locks `customer` until the result is dropped.
    pub(crate) fn lock_one(&self, customer: CustomerId) -> impl Sized {
        self.lock_page(customer.page())
    }

    #[cfg(test)]
    pub(crate) fn is_locked(&self, customer: CustomerId) -> bool {
        self.pages[customer.page()].try_lock().is_err()
    }

    /// Locks all customers. Returns a snapshot of the holds, and the guard.
    pub(crate) fn lock_all(&self) -> (SavedHolds, impl Sized) {
        let locked: Vec<_> = (0..PAGES).map(|number| self.lock_page(number)).collect();
        let used = locked.iter().enumerate().filter(|(_, page)| page.is_some());
        let pages = used.map(|(number, page)| (number, Page::clone(page))).collect();
        (SavedHolds { pages }, locked)
    }

    pub(crate) fn restore(&self, mut saved: SavedHolds) {
        for number in 0..PAGES {
            *self.lock_page(number) = saved.pages.remove(&number).flatten();
        }
    }

    #[inline]
    fn lock_page(&self, number: usize) -> MutexGuard<'_, Page> {
        self.pages[number].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<'h> LockedCustomers<'h> {
    /// Releases any previous locks, and locks `customers`. Pages are locked in ascending order to
    /// avoid deadlock.
    #[inline]
    pub(crate) fn lock(&mut self, holds: &'h Holds, customers: impl Iterator<Item = CustomerId>) {
        self.pages.clear();
        self.customers.clear();
        for customer in customers {
            if self.customers.iter().all(|known| *known != customer) {
                self.customers.push(customer);
            }
        }

        self.customers.sort_unstable();
        for number in self.customers.iter().map(|customer| customer.page()) {
            if self.pages.last().is_none_or(|(last, _)| *last != number) {
                self.pages.push((number, holds.lock_page(number)));
            }
        }
    }

    #[inline]
    pub(crate) fn iter(&self) -> impl Iterator<Item = &CustomerHolds> {
        self.customers.iter().filter_map(|customer| self.get(*customer))
    }

    /// Returns the holds of `customer`, who must be locked, or `None` if there are none.
    #[inline]
    pub(crate) fn get(&self, customer: CustomerId) -> Option<&CustomerHolds> {
        self.pages[self.position_of(customer)].1.as_ref()?.get(&customer)
    }

    /// Changes the holds of `customer`, who must be locked.
    pub(crate) fn update<T>(
        &mut self,
        customer: CustomerId,
        change: impl FnOnce(&mut CustomerHolds) -> T,
    ) -> T {
        let position = self.position_of(customer);
        let (_, page) = &mut self.pages[position];
        let customers = page.get_or_insert_default();
        if customers.get(&customer).is_none() {
            customers.insert(customer, CustomerHolds::default());
        }
        let holds = customers.get_mut(&customer).expect("it was just added");
        let result = change(holds);

        if holds.sums().is_empty() {
            customers.remove(&customer);
        }
        if customers.is_empty() {
            **page = None;
        }
        result
    }

    /// Passes a larger quota on to the holds of the locked customers.
    pub(crate) fn propagate_upgrade(&mut self, upgrade: QuotaUpgrade) {
        for position in 0..self.customers.len() {
            let customer = self.customers[position];
            if self.get(customer).is_some_and(|holds| holds.would_upgrade(upgrade)) {
                self.update(customer, |holds| holds.apply_upgrade(upgrade));
            }
        }
    }

    #[inline]
    fn position_of(&self, customer: CustomerId) -> usize {
        let found = self.pages.iter().position(|(number, _)| *number == customer.page());
        found.expect("the customer is locked")
    }
}

impl SavedHolds {
    /// Iterates over the customers that have holds, in id order.
    pub fn iter(&self) -> impl Iterator<Item = (&CustomerId, &CustomerHolds)> {
        self.pages.values().flatten().flat_map(|page| page.sorted())
    }

    /// Appends one customer's snapshot record.
    pub fn encode(customer: &CustomerId, holds: &CustomerHolds, out: &mut Vec<u8>) {
        out.write_u64(customer.0);
        holds.encode(out);
    }

    /// Consumes one record from `bytes`, and adds its customer. Returns `None` if the record is
    /// invalid.
    pub fn decode(&mut self, bytes: &mut &[u8]) -> Option<()> {
        let customer = CustomerId(bytes.read_u64()?);
        let holds = CustomerHolds::decode(bytes)?;
        let page = self.pages.entry(customer.page()).or_default();
        page.get_or_insert_default().insert(customer, holds);
        Some(())
    }

    /// Returns a checksum for comparing replicas, or 0 if there are no holds.
    pub(crate) fn hash(&self) -> u64 {
        let sip = Sip::new([0; 16]);
        let mut bytes = Vec::new();
        let mut sum = 0_u64;
        for (customer, holds) in self.iter() {
            bytes.clear();
            Self::encode(customer, holds, &mut bytes);
            sum = sum.wrapping_add(sip.hash(&bytes).0);
        }
        sum
    }
}
