//! Holds. A *hold* is the estimate of one reservation on one split chain or balance. It keeps other
//! requests from counting on those units, but changes no counter,
//! [grant](crate::billing::credits::Grant) or total.
//!
//! This module stores holds by customer, and [`payment`](crate::billing::payment) says what they
//! mean. Whoever reads or changes a customer's links first locks that customer here.

mod sum;

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use smallvec::SmallVec;

use crate::billing::totals::SeriesId;
use crate::fields::read_u64;
use crate::key::Key;
use crate::sip::Sip;
use crate::sync::{AtomicBool, Mutex, MutexGuard, Ordering, PoisonError};

pub use sum::CustomerHolds;
pub(crate) use sum::{ChainLinks, HoldTerms, QuotaUpgrade};

/// Customers are spread over this many pages, each with its own lock.
const PAGES: usize = 1024;

/// `None` is an empty page.
type Page = Option<crate::page::Page<BTreeMap<CustomerId, CustomerHolds>>>;

/// The hash of a customer's attributes. The links of a [split chain](crate::billing::payment) have
/// the same `per`, so it is the same at all of them, and at all chains that share a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CustomerId(pub(crate) u64);

/// Names a hold for as long as it is open.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HoldId {
    pub(crate) customer: CustomerId,
    /// Of a customer's open holds, a later one has a higher number.
    pub(crate) number: u64,
}

/// The holds of all customers.
pub(crate) struct Holds {
    pages: Box<[Mutex<Page>; PAGES]>,
    /// Relaxed: it changes only on the thread that applies the log.
    is_enabled: AtomicBool,
}

/// The customers that one command has locked.
#[derive(Default)]
pub(crate) struct LockedCustomers<'h> {
    customers: SmallVec<[CustomerId; 4]>,
    pages: SmallVec<[(usize, MutexGuard<'h, Page>); 4]>,
}

/// All holds at one instant.
#[derive(Clone, Debug, Default)]
pub struct SavedHolds {
    pages: BTreeMap<usize, Page>,
}

impl CustomerId {
    pub(crate) fn new(series: SeriesId, key: Key) -> Self {
        Self(series.subject_hash(key))
    }

    /// The [series](crate::billing::totals::Series) of one of its keys.
    pub(crate) fn series_of(self, key: Key) -> SeriesId {
        SeriesId(key.short() ^ self.0)
    }

    /// Pages are in the order of their customers.
    fn page(self) -> usize {
        (self.0 >> (u64::BITS - PAGES.ilog2())) as usize
    }
}

impl Holds {
    pub(crate) fn new() -> Self {
        let pages = Box::new([const { Mutex::new(None) }; PAGES]);
        Self { pages, is_enabled: AtomicBool::new(true) }
    }

    /// See [`State::are_holds_enabled`](crate::state::State::are_holds_enabled).
    #[inline]
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    pub(crate) fn set_enabled(&self, have_begun: bool) {
        self.is_enabled.store(have_begun, Ordering::Relaxed);
    }

    /// Locks one customer, until the result is dropped.
    pub(crate) fn lock_one(&self, customer: CustomerId) -> impl Sized {
        self.lock_page(customer.page())
    }

    /// Returns all holds, and keeps all customers locked until the second result is dropped.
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
    /// Locks these customers in place of the earlier ones. All threads lock pages in the same
    /// order, so no two wait for each other.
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

    /// The holds of each locked customer who has some.
    #[inline]
    pub(crate) fn iter(&self) -> impl Iterator<Item = &CustomerHolds> {
        self.customers.iter().filter_map(|customer| self.get(*customer))
    }

    /// The holds of a locked customer.
    #[inline]
    pub(crate) fn get(&self, customer: CustomerId) -> Option<&CustomerHolds> {
        self.pages[self.position_of(customer)].1.as_ref()?.get(&customer)
    }

    /// Changes the holds of a locked customer.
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

    /// Gives a larger quota to the holds that it is for.
    pub(crate) fn propagate_upgrade(&mut self, larger: QuotaUpgrade) {
        for position in 0..self.customers.len() {
            let customer = self.customers[position];
            if self.get(customer).is_some_and(|holds| holds.would_upgrade(larger)) {
                self.update(customer, |holds| holds.apply_upgrade(larger));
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
    /// The customers who have holds, in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = (&CustomerId, &CustomerHolds)> {
        self.pages.values().flatten().flat_map(|page| page.sorted())
    }

    /// Appends the record that a snapshot has for one customer.
    pub fn encode(customer: &CustomerId, holds: &CustomerHolds, out: &mut Vec<u8>) {
        out.extend(customer.0.to_le_bytes());
        holds.encode(out);
    }

    /// Adds the customer whose record is at the front of `bytes`. `None`: it is not valid.
    pub fn decode(&mut self, bytes: &mut &[u8]) -> Option<()> {
        let customer = CustomerId(read_u64(bytes)?);
        let holds = CustomerHolds::decode(bytes)?;
        let page = self.pages.entry(customer.page()).or_default();
        page.get_or_insert_default().insert(customer, holds);
        Some(())
    }

    /// A hash by which replicas compare their holds. Zero if there are none.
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
