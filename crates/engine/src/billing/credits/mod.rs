//! Prepaid credits: the balances of customers, and the [grants] that fill them.
//! `docs/guides/selling.md` explains them to users.
//!
//! A balance is customers' money. It is not a counter of the table, so nothing evicts or resets it,
//! and a charge needs no free memory. Only an [`Order`] adds to it, and only
//! [`payment`](crate::billing::payment) takes from it.
//!
//! An expiry changes nothing that is stored: whoever reads a grant says what time it is. So credits
//! survive a clock that was ahead for a while.
//!
//! A *tombstone* is a balance that only remembers an id which was revoked before its grant came.
//!
//! See also [series].
//!
//! [grants]: crate::billing::credits::Grant
//! [series]: crate::billing::totals::Series

mod grant;

mod index;

mod balance;

mod order;

mod saved;

mod low;

mod books;

mod encoding;

mod legacy;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::billing::holds::CustomerId;
use crate::billing::totals::SeriesId;
use crate::key::{Key, KeySpace, Seed};
use crate::quota::UNITS_MAX;

use grant::Extent;

pub use balance::{Balance, Draw};
pub(crate) use books::{Books, Transfer};
pub use grant::{Breakdown, Grant, REMEMBERED_FOR};
pub use low::{Fall, Falls};
pub use order::{
    GRANTS_MAX, NewGrant, OPEN_GRANTS_MAX, Order, OrderError, Ordered, TEXT_BYTES_MAX,
};
pub use saved::SavedCredits;

/// The most balances that one call of [`Credits::tidy`] looks at.
const TIDIED_MAX: usize = 64;

/// The balances of an instance, with the indexes for orders. Times are seconds of the calendar.
pub struct Credits {
    /// The balances themselves. Payments share them, and need none of the indexes below.
    books: Arc<Books>,
    ids: KeySpace,
    /// For the hash of each id, the key of its balance.
    owners: BTreeMap<Key, Key>,
    /// The balances in the order in which [`Credits::tidy`] must look at them.
    by_time: BTreeSet<(u32, Key)>,
    /// How many customers each limit has. No count is 0.
    customers: BTreeMap<SeriesId, u64>,
    bytes: u64,
}

impl Credits {
    /// The balances of a snapshot. The hashes of ids derive from `seed`.
    pub fn new(seed: &Seed, balances: SavedCredits) -> Self {
        let mut credits = Self {
            books: Arc::new(Books::new()),
            ids: KeySpace::derive(seed, [&b"grant"[..]]),
            owners: BTreeMap::new(),
            by_time: BTreeSet::new(),
            customers: BTreeMap::new(),
            bytes: 0,
        };

        let mut owners = Vec::new();
        for (key, balance) in balances.iter() {
            credits.count_and_index(key, balance);
            for grant in &balance.grants {
                owners.push((credits.hash_of(balance.series, &grant.id), key));
            }
        }
        credits.books.restore(balances);
        Self { owners: owners.into_iter().collect(), ..credits }
    }

    pub(crate) fn books(&self) -> Arc<Books> {
        Arc::clone(&self.books)
    }

    /// All balances. It copies none of them.
    pub fn balances(&self) -> SavedCredits {
        if self.bytes == 0 { SavedCredits::default() } else { self.books.saved() }
    }

    /// The balance of a key. Drop it soon: while it lives, a charge has to copy it.
    pub fn balance(&self, key: Key) -> Option<Arc<Balance>> {
        self.books.with_balance(key, Arc::clone)
    }

    /// The grant with an id, and the key of its balance.
    pub fn find(&self, series: SeriesId, id: &str) -> Option<(Key, Grant)> {
        let key = *self.owners.get(&self.hash_of(series, id))?;
        let grant = self.books.with_balance(key, |balance| {
            balance.grants.iter().rfind(|grant| *grant.id == *id).cloned()
        })??;
        Some((key, grant))
    }

    /// The limits that have balances, and how many.
    pub fn customers(&self) -> &BTreeMap<SeriesId, u64> {
        &self.customers
    }

    /// An upper bound of the memory of all balances. It is the same on all machines.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Sets the level at which the balances of each limit are low. All nodes of a cluster must do
    /// that at the same entry.
    pub fn watch(&mut self, levels: BTreeMap<SeriesId, u64>) {
        self.books.watch.set_levels(levels);
    }

    /// The most falls that may wait for their notices. All grants can expire at once.
    pub fn falls_max(&self) -> usize {
        low::SPARE_FALLS + self.owners.len()
    }

    /// Takes the balances that have fallen to their levels.
    pub fn take_falls(&mut self) -> Falls {
        core::mem::take(&mut self.books.watch.falls())
    }

    /// Says what [`Credits::perform`] would return, and changes nothing.
    ///
    /// # Errors
    /// See [`OrderError`].
    pub fn peek(&self, order: &Order, now: u32) -> Result<Ordered, OrderError> {
        order.check()?;
        match order {
            Order::Grant(new) => self.peek_grant(new, now),
            Order::Revoke(series, id) => Ok(self.peek_revocation(*series, id, Extent::Whole, now)),
            Order::RevokePart { series, id, refunded } => {
                Ok(self.peek_revocation(*series, id, Extent::Part(*refunded), now))
            }
            Order::GiveUp(_) | Order::GiveUpSome(..) => Ok(Ordered::Done),
        }
    }

    fn peek_grant(&self, new: &NewGrant, now: u32) -> Result<Ordered, OrderError> {
        let Some((key, known)) = self.find(new.series, &new.id) else {
            return self.check_capacity(new, 0, now).map(|()| Ordered::Done);
        };

        if known.is_awaited() {
            self.check_capacity(new, known.refunded, now).map(|()| Ordered::Done)
        } else if known.is_tombstone() {
            Ok(Ordered::Void)
        } else if key != new.key {
            Err(OrderError::OtherCustomer)
        } else if known.amount != new.amount {
            Err(OrderError::OtherAmount(known.amount))
        } else if known.expires_at != new.expires_at {
            Err(OrderError::OtherExpiry)
        } else {
            Ok(Ordered::Repeated)
        }
    }

    fn peek_revocation(&self, series: SeriesId, id: &str, extent: Extent, now: u32) -> Ordered {
        match self.find(series, id) {
            None => Ordered::UnknownId,
            Some((_, known)) if known.is_tombstone() => Ordered::UnknownId,
            Some((_, known)) if known.is_revoked_to(extent) => Ordered::Repeated,
            Some((_, known)) if known.has_ended(now) => Ordered::Expired,
            Some(_) => Ordered::Done,
        }
    }

    /// Checks that a new grant keeps its customer within the maxima.
    fn check_capacity(&self, new: &NewGrant, refunded: u64, now: u32) -> Result<(), OrderError> {
        let Some(balance) = self.balance(new.key) else { return Ok(()) };
        let is_open = new.used + refunded < new.amount
            && new.expires_at.is_none_or(|expires_at| now < expires_at);
        let open_grants = balance.payers(now).count();

        if is_open && open_grants >= OPEN_GRANTS_MAX {
            Err(OrderError::TooManyOpen)
        } else if !self.books.retires_used_up_grants() {
            legacy::check_capacity(&balance, new.amount, now)
        } else if balance.running(now).balance > (UNITS_MAX - new.amount).cast_signed() {
            Err(OrderError::TooManyUnits)
        } else {
            Ok(())
        }
    }

    /// Performs an order. Whether there is memory for it must be known already.
    ///
    /// # Errors
    /// See [`OrderError`].
    pub fn perform(&mut self, order: &Order, now: u32) -> Result<Ordered, OrderError> {
        let ordered = self.peek(order, now)?;
        self.replay(order, now);
        Ok(ordered)
    }

    /// Performs an order that was accepted at `now`, on this state or a later one. No maximum
    /// refuses it: the grants that were used up then may be open here.
    pub fn replay(&mut self, order: &Order, now: u32) {
        match order {
            Order::Grant(new) => self.grant(new.clone(), now),
            Order::Revoke(series, id) => self.revoke(*series, id, Extent::Whole, now),
            Order::RevokePart { series, id, refunded } => {
                self.revoke(*series, id, Extent::Part(*refunded), now);
            }
            Order::GiveUp(series) => {
                let keys = self.balances().keys_of(*series);
                self.give_up(*series, &keys, now);
            }
            Order::GiveUpSome(series, keys) => self.give_up(*series, keys, now),
        }
    }

    fn grant(&mut self, new: NewGrant, now: u32) {
        let NewGrant { series, key, name, id, amount, used, debt, expires_at, reason } = new;
        let mut grant =
            Grant { id, reason, amount, used, expires_at, granted_at: now, ..Grant::default() };

        if let Some((tombstone_key, known)) = self.find(series, &grant.id) {
            if !known.is_awaited() {
                return;
            }
            grant.refunded = known.refunded;
            self.give_up(series, &[tombstone_key], now);
        }
        self.add(key, Balance::new(series, name), grant, debt, now);
    }

    /// Adds a grant and imported debt to the balance of a key. A key without one starts with
    /// `empty`.
    fn add(&mut self, key: Key, empty: Balance, grant: Grant, debt: u64, now: u32) {
        debug_assert!(self.find(empty.series, &grant.id).is_none(), "an id is granted only once");

        self.owners.insert(self.hash_of(empty.series, &grant.id), key);
        self.change(empty.series, key, now, |credits, known| {
            let mut balance = match known {
                // A customer who was erased has come back.
                Some(known) if known.name.is_empty() && credits.books.erases_names() => {
                    Balance { name: empty.name, ..known }
                }
                Some(known) => known,
                None => empty,
            };
            balance.debt += debt;
            balance.add(grant, now);
            balance.is_low &= credits.books.watch.is_low(&balance, now);
            Some(balance)
        });
    }

    fn revoke(&mut self, series: SeriesId, id: &str, extent: Extent, now: u32) {
        let Some((key, _)) = self.find(series, id) else {
            // The grant may still be on its way. A tombstone remembers the revocation for it.
            let mut awaited = Grant { id: id.into(), granted_at: now, ..Grant::default() };
            awaited.revoke(extent, now);
            let tombstone = Balance::new(series, Box::default());
            self.add(self.hash_of(series, id), tombstone, awaited, 0, now);
            return;
        };

        self.change(series, key, now, |_, balance| {
            let mut balance = balance?;
            for grant in &mut balance.grants {
                if *grant.id == *id && !grant.has_ended(now) {
                    grant.revoke(extent, now);
                }
            }
            balance.reindex();
            Some(balance)
        });
    }

    fn give_up(&mut self, series: SeriesId, keys: &[Key], now: u32) {
        for &key in keys {
            if self.series_of(key) != Some(series) {
                continue;
            }
            self.change(series, key, now, |credits, balance| {
                credits.forget_ids(series, &balance?.grants);
                None
            });
        }
    }

    /// Removes a customer's name, and the reasons of the grants. The units stay, because they are
    /// the customer's money. So do the ids, or a repeated order would be granted again.
    pub(crate) fn erase(&mut self, key: Key, now: u32) {
        let Some(series) = self.series_of(key) else { return };
        self.change(series, key, now, |_, balance| {
            let mut balance = Balance { name: Box::default(), ..balance? };
            for grant in &mut balance.grants {
                grant.reason = Box::default();
            }
            Some(balance)
        });
    }

    /// Notices expiries, and forgets grants that ended long ago. Returns whether it may have left
    /// some for the next call.
    pub(crate) fn tidy(&mut self, now: u32) -> bool {
        let tidied_max =
            if self.books.tidies_in_small_steps() { TIDIED_MAX } else { legacy::TIDIED_MAX };
        for _ in 0..tidied_max {
            let Some(&(_, key)) = self.by_time.first().filter(|(due_at, _)| *due_at <= now) else {
                return false;
            };

            let series = self.series_of(key).expect("only a balance that exists is due");
            self.change(series, key, now, |credits, balance| {
                let mut balance = balance?;
                // Only a customer who has had a grant can run into debt. An empty balance stays as
                // the proof of that grant.
                let stays = !balance.is_tombstone() && credits.books.keeps_empty_balances();
                credits.forget_ids(series, &balance.tidy(now));
                (stays || !balance.grants.is_empty() || balance.debt > 0).then_some(balance)
            });
        }
        true
    }

    /// Takes the balances of `other`, and returns its own indexes. The levels and holds stay.
    pub(crate) fn replace(&mut self, other: Self) -> Self {
        self.books.restore(other.balances());
        core::mem::replace(self, Self { books: self.books(), ..other })
    }

    fn series_of(&self, key: Key) -> Option<SeriesId> {
        self.books.with_balance(key, |balance| balance.series)
    }

    fn hash_of(&self, series: SeriesId, id: &str) -> Key {
        self.ids.key([&series.0.to_le_bytes()[..], id.as_bytes()])
    }

    fn forget_ids(&mut self, series: SeriesId, grants: &[Grant]) {
        for grant in grants {
            self.owners.remove(&self.hash_of(series, &grant.id));
        }
    }

    /// Changes, adds or removes a balance between two of its customer's payments.
    fn change(
        &mut self,
        series: SeriesId,
        key: Key,
        now: u32,
        change: impl FnOnce(&mut Self, Option<Balance>) -> Option<Balance>,
    ) {
        let books = self.books();
        books.watch.set_falls_max(self.falls_max());
        let _customer = books.holds.lock_one(CustomerId::of(series, key));
        books.replace(key, |old| {
            if let Some(old) = &old {
                self.uncount(key, old);
            }

            let mut new = change(self, old)?;
            if books.retires_used_up_grants() {
                new.review(now);
            }
            books.watch.look_at(key, &mut new, now);
            self.count_and_index(key, &new);
            Some(new)
        });
    }

    /// Adds a balance to the sums and to the index by time. [`Credits::uncount`] undoes this.
    fn count_and_index(&mut self, key: Key, balance: &Balance) {
        self.bytes += balance.bytes();
        if let Some(due_at) = balance.due_at() {
            self.by_time.insert((due_at, key));
        }
        if !balance.is_tombstone() {
            *self.customers.entry(balance.series).or_default() += 1;
        }
    }

    fn uncount(&mut self, key: Key, balance: &Balance) {
        self.bytes -= balance.bytes();
        if let Some(due_at) = balance.due_at() {
            self.by_time.remove(&(due_at, key));
        }
        if !balance.is_tombstone()
            && let Some(count) = self.customers.get_mut(&balance.series)
        {
            *count -= 1;
            if *count == 0 {
                self.customers.remove(&balance.series);
            }
        }
    }
}
