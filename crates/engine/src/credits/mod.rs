//! Prepaid credits: the balances of customers, and the grants that fill them.
//! `docs/guides/selling.md` explains them to users.
//!
//! A balance is customers' money. It is not a counter of the table, so nothing evicts or resets it,
//! and a charge needs no free memory. Only an [`Order`] adds to it, and only
//! [`payment`](crate::payment) takes from it.
//!
//! An expiry changes nothing that is stored: whoever reads a grant says what time it is. So credits
//! survive a clock that was ahead for a while.
//!
//! A *grant* is one lot of credits, with an id and perhaps an expiry (`grant.rs`). A *series*
//! identifies the prepaid limit (`totals/series.rs`). A *tombstone* is a balance that only
//! remembers an id which was revoked before its grant came.

mod grant;

mod balance;

mod order;

mod saved;

mod encoding;

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::key::{Key, KeySpace, Seed};
use crate::quota::UNITS_MAX;
use crate::totals::{SeriesId, Window};

pub use balance::{Balance, Draw};
pub use grant::{Grant, Ledger, REMEMBERED_FOR};
pub use order::{
    GRANTS_MAX, NewGrant, OPEN_GRANTS_MAX, Order, OrderError, Ordered, TEXT_BYTES_MAX,
};
pub use saved::SavedCredits;

/// The most balances that one call of [`Credits::tidy`] looks at.
const TIDIED_MAX: usize = 1024;

/// The most balances that wait for [`Credits::take_falls`].
const FALLS_MAX: usize = 16_384;

/// The balances of an instance. Times are seconds of the calendar.
pub struct Credits {
    balances: SavedCredits,
    ids: KeySpace,
    /// For the hash of each id, the key of its balance.
    owners: BTreeMap<Key, Key>,
    /// The balances in the order in which [`Credits::tidy`] must look at them.
    by_time: BTreeSet<(u32, Key)>,
    /// How many customers each limit has. No count is 0.
    customers: BTreeMap<SeriesId, u64>,
    bytes: u64,
    watch: LowWatch,
}

/// A balance that has fallen to the level at which its limit counts it as low.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fall {
    /// The limit.
    pub series: SeriesId,
    /// The customer.
    pub key: Key,
    /// How many grants the customer has had. No two falls of a key have the same number.
    pub grants: u32,
    /// The units that were left after the fall.
    pub balance: i64,
    /// The second of the fall.
    pub at: u32,
}

/// The falls since somebody last took them. Each replica finds the same ones.
#[derive(Debug, Default)]
pub struct Falls {
    /// The falls, the oldest first.
    pub all: Vec<Fall>,
    /// How many further falls did not fit into the list.
    pub dropped: u64,
}

/// Notices when balances become low.
#[derive(Default)]
struct LowWatch {
    levels: BTreeMap<SeriesId, u64>,
    falls: Falls,
}

impl Credits {
    /// The balances of a snapshot. The hashes of ids derive from `seed`.
    pub fn new(seed: &Seed, balances: SavedCredits) -> Self {
        let mut credits = Self {
            balances: SavedCredits::default(),
            ids: KeySpace::derive(seed, [&b"grant"[..]]),
            owners: BTreeMap::new(),
            by_time: BTreeSet::new(),
            customers: BTreeMap::new(),
            bytes: 0,
            watch: LowWatch::default(),
        };

        let mut owners = Vec::new();
        for (key, balance) in balances.iter() {
            credits.count_and_index(key, balance);
            for grant in &balance.grants {
                owners.push((credits.hash_of(balance.series, &grant.id), key));
            }
        }
        Self { balances, owners: owners.into_iter().collect(), ..credits }
    }

    /// All balances. To walk them, clone this and unlock the credits.
    pub fn balances(&self) -> &SavedCredits {
        &self.balances
    }

    /// The grant with an id, and the key of its balance.
    pub fn find(&self, series: SeriesId, id: &str) -> Option<(Key, &Grant)> {
        let key = *self.owners.get(&self.hash_of(series, id))?;
        Some((key, self.balances.get(key)?.grants.iter().rfind(|grant| *grant.id == *id)?))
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
        self.watch.levels = levels;
    }

    /// Takes the balances that have fallen to their levels.
    pub fn take_falls(&mut self) -> Falls {
        core::mem::take(&mut self.watch.falls)
    }

    /// Says what [`Credits::perform`] would return, and changes nothing.
    ///
    /// # Errors
    /// See [`OrderError`].
    pub fn peek(&self, order: &Order, now: u32) -> Result<Ordered, OrderError> {
        order.check()?;
        match order {
            Order::Grant(new) => match self.find(new.series, &new.id) {
                Some((_, known)) if known.amount == 0 => Ok(Ordered::Void),
                Some((key, _)) if key != new.key => Err(OrderError::OtherCustomer),
                Some((_, known)) if known.amount != new.amount => {
                    Err(OrderError::OtherAmount(known.amount))
                }
                Some((_, known)) if known.expires_at != new.expires_at => {
                    Err(OrderError::OtherExpiry)
                }
                Some(_) => Ok(Ordered::Repeated),
                None => self.check_capacity(new, now).map(|()| Ordered::Done),
            },
            Order::Revoke(series, id) => Ok(match self.find(*series, id) {
                None | Some((_, Grant { amount: 0, .. })) => Ordered::UnknownId,
                Some((_, known)) if known.revoked_at.is_some() => Ordered::Repeated,
                Some((_, known)) if known.has_ended(now) => Ordered::Expired,
                Some(_) => Ordered::Done,
            }),
            Order::GiveUp(_) => Ok(Ordered::Done),
        }
    }

    /// Checks that a new grant keeps its customer within the maxima.
    fn check_capacity(&self, new: &NewGrant, now: u32) -> Result<(), OrderError> {
        let Some(balance) = self.balances.get(new.key) else { return Ok(()) };
        let is_open =
            new.used < new.amount && new.expires_at.is_none_or(|expires_at| now < expires_at);
        let open_grants = balance.grants.iter().filter(|grant| grant.left(now) > 0).count();

        if is_open && open_grants >= OPEN_GRANTS_MAX {
            Err(OrderError::TooManyOpen)
        } else if balance.grants.len() >= GRANTS_MAX {
            Err(OrderError::TooManyRemembered)
        } else if balance.running(now).granted > UNITS_MAX - new.amount {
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
            Order::Grant(new) if self.find(new.series, &new.id).is_some() => {}
            Order::Grant(new) => {
                let NewGrant { series, key, name, id, amount, used, expires_at, reason } =
                    new.clone();
                let grant = Grant {
                    id,
                    reason,
                    amount,
                    used,
                    expires_at,
                    granted_at: now,
                    ..Grant::default()
                };
                self.add(key, Balance::new(series, name), grant, now);
            }
            Order::Revoke(series, id) => self.revoke(*series, id, now),
            Order::GiveUp(series) => self.give_up(*series),
        }
    }

    /// Adds a grant to the balance of a key. A key without a balance starts with `empty`.
    fn add(&mut self, key: Key, empty: Balance, grant: Grant, now: u32) {
        debug_assert!(self.find(empty.series, &grant.id).is_none(), "an id is granted only once");

        let mut balance = self.remove(key).unwrap_or(empty);
        self.owners.insert(self.hash_of(balance.series, &grant.id), key);
        balance.add(grant, now);
        balance.is_low &= self.watch.is_low(&balance, now);
        self.insert(key, balance, now);
    }

    fn revoke(&mut self, series: SeriesId, id: &str, now: u32) {
        let Some((key, _)) = self.find(series, id) else {
            // The grant may still be on its way. A tombstone holds the id, so that it will be void.
            let void =
                Grant { id: id.into(), granted_at: now, revoked_at: Some(now), ..Grant::default() };
            let tombstone = Balance::new(series, Box::default());
            self.add(self.hash_of(series, id), tombstone, void, now);
            return;
        };

        let mut balance = self.remove(key).expect("it was just found");
        for grant in &mut balance.grants {
            if *grant.id == *id && !grant.has_ended(now) {
                grant.revoked_at = Some(now);
            }
        }
        self.insert(key, balance, now);
    }

    fn give_up(&mut self, series: SeriesId) {
        let balances = self.balances.iter().filter(|(_, balance)| balance.series == series);
        let keys: Vec<Key> = balances.map(|(key, _)| key).collect();
        for key in keys {
            let balance = self.remove(key).expect("it was just listed");
            self.forget_ids(series, &balance.grants);
        }
    }

    /// Takes units from a balance, also into debt, and adds to `drawn` which grants have paid.
    pub(crate) fn spend(
        &mut self,
        key: Key,
        units: u64,
        window: Option<Window>,
        now: u32,
        drawn: &mut Vec<Draw>,
    ) {
        let Some(balance) = self.balances.get_mut(key) else { return };
        balance.spend(units, now, drawn);
        if let Some(window) = window {
            balance.note_paid(window, units.cast_signed());
        }
        self.watch.look_at(key, balance, now);
        debug_assert!(balance.is_consistent());
    }

    /// Gives up to `units` back to a balance, and returns how many. `reserved` has the draws of the
    /// reservation whose refund this is.
    pub(crate) fn refund(
        &mut self,
        key: Key,
        units: u64,
        window: Option<Window>,
        now: u32,
        reserved: &mut [Draw],
    ) -> u64 {
        let Some(balance) = self.balances.get_mut(key) else { return 0 };
        let returned = balance.refund(units, window, reserved, now);
        if let Some(window) = window {
            balance.note_paid(window, -returned.cast_signed());
        }
        debug_assert!(balance.is_consistent());
        returned
    }

    /// Notices expiries, and forgets grants that ended long ago. It may leave some for the next
    /// call.
    pub(crate) fn tidy(&mut self, now: u32) {
        for _ in 0..TIDIED_MAX {
            let Some(&(_, key)) = self.by_time.first().filter(|(due_at, _)| *due_at <= now) else {
                return;
            };

            let mut balance = self.remove(key).expect("only a balance that exists is due");
            let old = balance.tidy(now);
            self.forget_ids(balance.series, &old);
            if !balance.grants.is_empty() || balance.debt > 0 {
                self.insert(key, balance, now);
            }
        }
    }

    /// Takes the balances of `other`, and returns its own. The levels stay.
    pub(crate) fn replace(&mut self, other: Self) -> Self {
        let watch = core::mem::take(&mut self.watch);
        core::mem::replace(self, Self { watch, ..other })
    }

    fn hash_of(&self, series: SeriesId, id: &str) -> Key {
        self.ids.key([&series.0.to_le_bytes()[..], id.as_bytes()])
    }

    fn forget_ids(&mut self, series: SeriesId, grants: &[Grant]) {
        for grant in grants {
            self.owners.remove(&self.hash_of(series, &grant.id));
        }
    }

    fn insert(&mut self, key: Key, mut balance: Balance, now: u32) {
        debug_assert!(balance.is_consistent());
        self.watch.look_at(key, &mut balance, now);
        self.count_and_index(key, &balance);
        self.balances.insert(key, balance);
    }

    /// Adds a balance to the sums and to the index by time. [`Credits::remove`] undoes this.
    fn count_and_index(&mut self, key: Key, balance: &Balance) {
        self.bytes += balance.bytes();
        if let Some(due_at) = balance.due_at() {
            self.by_time.insert((due_at, key));
        }
        if !balance.is_tombstone() {
            *self.customers.entry(balance.series).or_default() += 1;
        }
    }

    fn remove(&mut self, key: Key) -> Option<Balance> {
        let balance = self.balances.remove(key)?;
        self.bytes -= balance.bytes();
        if let Some(due_at) = balance.due_at() {
            self.by_time.remove(&(due_at, key));
        }
        if !balance.is_tombstone() {
            self.customers.entry(balance.series).and_modify(|count| *count -= 1);
            self.customers.retain(|_, count| *count > 0);
        }
        Some(balance)
    }
}

impl LowWatch {
    fn is_low(&self, balance: &Balance, now: u32) -> bool {
        let level = self.levels.get(&balance.series);
        level.is_some_and(|level| balance.running(now).balance <= level.cast_signed())
    }

    /// Records a fall if the balance has just become low.
    fn look_at(&mut self, key: Key, balance: &mut Balance, now: u32) {
        let has_fallen_before = balance.is_low;
        if has_fallen_before || balance.is_tombstone() {
            return;
        }
        if !self.is_low(balance, now) {
            return;
        }
        balance.is_low = true;

        if self.falls.all.len() == FALLS_MAX {
            self.falls.dropped += 1;
            return;
        }
        self.falls.all.push(Fall {
            series: balance.series,
            key,
            grants: balance.next_number,
            balance: balance.running(now).balance,
            at: now,
        });
    }
}
