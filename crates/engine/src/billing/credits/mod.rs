//! Prepaid credits. See `docs/billing/selling.md` for the user's view.
//!
//! A prepaid limit denies the first request that a customer's credits cannot pay for. Credits are
//! the customer's money, so they do not live in the counter table: nothing may evict or reset them,
//! and spending them must not need free memory. Instead each customer has a [`Balance`], made of
//! *grants*. A [`Grant`] is an amount of credits with a unique id, such as an order number, which
//! makes granting and revoking idempotent. A revocation that arrives before its grant is kept in a
//! *tombstone*, a balance that belongs to no customer.
//!
//! The grant that expires first pays first, and the oldest breaks a tie. An overrun becomes debt,
//! which the next grant pays. At all times, `granted = used + expired + revoked + balance`.
//!
//! Only a [`CreditChange`] grants credits, and only [`payment`](crate::billing::payment) spends
//! them. An expiry changes no stored amount, but is evaluated against the time that the reader
//! passes in. Credits therefore survive a clock that was temporarily ahead.
//!
//! Times in this module are calendar seconds since the Unix epoch.

mod grant;

mod index;

mod balance;

mod change;

mod saved;

mod low_balance;

mod ledger;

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
use crate::rules::{self, SharedRulesVersion};

use grant::RevocationExtent;

pub use balance::{Balance, Draw};
pub use change::{
    CreditChange, CreditChangeError, CreditChangeOutcome, GRANTS_MAX, NewGrant, OPEN_GRANTS_MAX,
    TEXT_BYTES_MAX,
};
pub use grant::{Breakdown, Grant, ID_RETENTION_SECS};
pub(crate) use ledger::{CreditLedger, PaidLater, Transfer};
pub use low_balance::{LowBalanceEvent, LowBalanceQueue};
pub use saved::SavedCredits;

/// The maximum number of balances that one call to `prune` processes.
const PRUNED_MAX: usize = 64;

/// All prepaid balances, with the indexes for granting, revoking and pruning.
pub struct Credits {
    /// The balances themselves. Shared with payments, which need none of the indexes.
    ledger: Arc<CreditLedger>,
    /// Hashes a limit's series and a grant id into a key of `owners`.
    ids: KeySpace,
    /// Maps each hashed grant id to the key of the balance that has the grant.
    owners: BTreeMap<Key, Key>,
    /// Balances, ordered by when they are next due for pruning.
    by_time: BTreeSet<(u32, Key)>,
    /// The number of balances of each limit, not counting tombstones. No entry is 0.
    customers: BTreeMap<SeriesId, u64>,
    bytes: u64,
}

impl Credits {
    /// Builds the indexes for the balances of a snapshot. `seed` keys the hashes of grant ids.
    pub fn new(seed: &Seed, balances: SavedCredits, version: SharedRulesVersion) -> Self {
        let mut credits = Self {
            ledger: Arc::new(CreditLedger::new(version)),
            ids: KeySpace::derive(seed, [&b"grant"[..]]),
            owners: BTreeMap::new(),
            by_time: BTreeSet::new(),
            customers: BTreeMap::new(),
            bytes: 0,
        };

        let mut owners = Vec::new();
        for (key, balance) in balances.iter() {
            credits.add_to_indexes(key, balance);
            for grant in &balance.grants {
                owners.push((credits.hash_id(balance.series, &grant.id), key));
            }
        }
        credits.ledger.restore(balances);
        Self { owners: owners.into_iter().collect(), ..credits }
    }

    pub(crate) fn ledger(&self) -> Arc<CreditLedger> {
        Arc::clone(&self.ledger)
    }

    /// Returns a copy-on-write snapshot of all balances.
    pub fn balances(&self) -> SavedCredits {
        if self.bytes == 0 { SavedCredits::default() } else { self.ledger.snapshot() }
    }

    /// Returns the balance at `key`. Drop it promptly: while it is shared, a charge has to copy it.
    pub fn balance(&self, key: Key) -> Option<Arc<Balance>> {
        self.ledger.with_balance(key, Arc::clone)
    }

    /// Returns the grant with this id, and the key of its balance.
    pub fn find(&self, series: SeriesId, id: &str) -> Option<(Key, Grant)> {
        let key = *self.owners.get(&self.hash_id(series, id))?;
        let grant = self.ledger.with_balance(key, |balance| {
            balance.grants.iter().rfind(|grant| *grant.id == *id).cloned()
        })??;
        Some((key, grant))
    }

    /// Returns the number of customers with a balance, for each limit.
    pub fn customers(&self) -> &BTreeMap<SeriesId, u64> {
        &self.customers
    }

    /// Returns an upper bound on the memory of all balances. The value is the same on all machines.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Sets each limit's low-balance threshold. All replicas must do so at the same log entry.
    pub(crate) fn set_low_thresholds(&mut self, thresholds: BTreeMap<SeriesId, u64>) {
        self.ledger.low_balance.set_thresholds(thresholds);
    }

    /// Returns how many low-balance events can be queued. Allows for all grants expiring at once.
    pub fn low_balance_capacity(&self) -> usize {
        low_balance::BASE_QUEUE_CAPACITY + self.owners.len()
    }

    pub fn drain_low_balance_events(&mut self) -> LowBalanceQueue {
        core::mem::take(&mut self.ledger.low_balance.lock_queue())
    }

    /// Returns what [`Self::apply`] would return, without changing anything.
    ///
    /// # Errors
    ///
    /// See [`CreditChangeError`].
    pub fn peek(
        &self,
        change: &CreditChange,
        now: u32,
    ) -> Result<CreditChangeOutcome, CreditChangeError> {
        change.validate()?;
        match change {
            CreditChange::Grant(new) => self.peek_grant(new, now),
            CreditChange::Revoke(series, id) => {
                Ok(self.peek_revocation(*series, id, RevocationExtent::Whole, now))
            }
            CreditChange::RevokePart { series, id, refunded } => {
                Ok(self.peek_revocation(*series, id, RevocationExtent::Part(*refunded), now))
            }
            CreditChange::DeleteBalances(_) | CreditChange::DeleteSomeBalances(..) => {
                Ok(CreditChangeOutcome::Applied)
            }
        }
    }

    fn peek_grant(
        &self,
        new: &NewGrant,
        now: u32,
    ) -> Result<CreditChangeOutcome, CreditChangeError> {
        let Some((key, known)) = self.find(new.series, &new.id) else {
            return self.check_capacity(new, 0, now).map(|()| CreditChangeOutcome::Applied);
        };

        if known.is_placeholder() {
            self.check_capacity(new, known.refunded, now).map(|()| CreditChangeOutcome::Applied)
        } else if known.is_tombstone() {
            Ok(CreditChangeOutcome::Void)
        } else if key != new.key {
            Err(CreditChangeError::CustomerMismatch)
        } else if known.amount != new.amount {
            Err(CreditChangeError::AmountMismatch(known.amount))
        } else if known.expires_at != new.expires_at {
            Err(CreditChangeError::ExpiryMismatch)
        } else {
            Ok(CreditChangeOutcome::Replayed)
        }
    }

    fn peek_revocation(
        &self,
        series: SeriesId,
        id: &str,
        extent: RevocationExtent,
        now: u32,
    ) -> CreditChangeOutcome {
        match self.find(series, id) {
            None => CreditChangeOutcome::UnknownId,
            Some((_, known)) if known.is_tombstone() => CreditChangeOutcome::UnknownId,
            Some((_, known)) if known.is_revoked_to(extent) => CreditChangeOutcome::Replayed,
            Some((_, known)) if known.has_ended(now) => CreditChangeOutcome::Expired,
            Some(_) => CreditChangeOutcome::Applied,
        }
    }

    /// Checks that the balance can accept `new`, of which `refunded` units are already revoked.
    fn check_capacity(
        &self,
        new: &NewGrant,
        refunded: u64,
        now: u32,
    ) -> Result<(), CreditChangeError> {
        let Some(balance) = self.balance(new.key) else { return Ok(()) };
        let is_open = new.used + refunded < new.amount
            && new.expires_at.is_none_or(|expires_at| now < expires_at);
        let open_grants = balance.paying_grants(now).count();

        if is_open && open_grants >= OPEN_GRANTS_MAX {
            Err(CreditChangeError::TooManyOpen)
        } else if self.ledger.rules_version() < rules::EXHAUSTED_GRANTS {
            legacy::check_capacity(&balance, new.amount, now)
        } else if balance.running(now).balance > (UNITS_MAX - new.amount).cast_signed() {
            Err(CreditChangeError::TooManyUnits)
        } else {
            Ok(())
        }
    }

    /// Validates and applies a change. The caller must already have checked that there is memory
    /// for it.
    ///
    /// # Errors
    ///
    /// See [`CreditChangeError`].
    pub fn apply(
        &mut self,
        change: &CreditChange,
        now: u32,
    ) -> Result<CreditChangeOutcome, CreditChangeError> {
        let outcome = self.peek(change, now)?;
        self.replay(change, now);
        Ok(outcome)
    }

    /// Applies a change that was accepted at `now`, against this state or a later one.
    ///
    /// No maximums are enforced, because grants that were exhausted in that state may be open in
    /// this one.
    pub fn replay(&mut self, change: &CreditChange, now: u32) {
        match change {
            CreditChange::Grant(new) => self.grant(new.clone(), now),
            CreditChange::Revoke(series, id) => {
                self.revoke(*series, id, RevocationExtent::Whole, now)
            }
            CreditChange::RevokePart { series, id, refunded } => {
                self.revoke(*series, id, RevocationExtent::Part(*refunded), now);
            }
            CreditChange::DeleteBalances(series) => {
                let keys = self.balances().keys_of(*series);
                self.delete_balances(*series, &keys, now);
            }
            CreditChange::DeleteSomeBalances(series, keys) => {
                self.delete_balances(*series, keys, now)
            }
        }
    }

    fn grant(&mut self, new: NewGrant, now: u32) {
        let NewGrant { series, key, name, id, amount, used, debt, expires_at, reason } = new;
        let mut grant =
            Grant { id, reason, amount, used, expires_at, granted_at: now, ..Grant::default() };

        if let Some((tombstone_key, known)) = self.find(series, &grant.id) {
            if !known.is_placeholder() {
                return;
            }
            grant.refunded = known.refunded;
            self.delete_balances(series, &[tombstone_key], now);
        }
        self.add(key, Balance::new(series, name), grant, debt, now);
    }

    /// Adds `grant` and imported `debt` to the balance at `key`. Starts from `empty` if there is no
    /// balance.
    fn add(&mut self, key: Key, empty: Balance, grant: Grant, debt: u64, now: u32) {
        debug_assert!(self.find(empty.series, &grant.id).is_none(), "an id is granted only once");

        self.owners.insert(self.hash_id(empty.series, &grant.id), key);
        self.update_balance(empty.series, key, now, |credits, known| {
            let mut balance = match known {
                // An erased customer has returned.
                Some(known)
                    if known.name.is_empty()
                        && credits.ledger.rules_version() >= rules::ERASED_BALANCE_NAMES =>
                {
                    Balance { name: empty.name, ..known }
                }
                Some(known) => known,
                None => empty,
            };
            balance.debt += debt;
            balance.add(grant, now);
            balance.is_low &= credits.ledger.low_balance.is_low(&balance, now);
            Some(balance)
        });
    }

    fn revoke(&mut self, series: SeriesId, id: &str, extent: RevocationExtent, now: u32) {
        let Some((key, _)) = self.find(series, id) else {
            // The revocation may have overtaken its grant. Remember it in a tombstone.
            let mut revocation = Grant { id: id.into(), granted_at: now, ..Grant::default() };
            revocation.revoke(extent, now);
            let tombstone = Balance::new(series, Box::default());
            self.add(self.hash_id(series, id), tombstone, revocation, 0, now);
            return;
        };

        self.update_balance(series, key, now, |_, balance| {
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

    fn delete_balances(&mut self, series: SeriesId, keys: &[Key], now: u32) {
        for &key in keys {
            if self.series_of(key) != Some(series) {
                continue;
            }
            self.update_balance(series, key, now, |credits, balance| {
                credits.remove_ids(series, &balance?.grants);
                None
            });
        }
    }

    /// Erases the customer's name and the reasons of the grants.
    ///
    /// The units remain because they are the customer's money. The ids remain so that a repeated
    /// grant is still idempotent.
    pub(crate) fn erase(&mut self, key: Key, now: u32) {
        let Some(series) = self.series_of(key) else { return };
        self.update_balance(series, key, now, |_, balance| {
            let mut balance = Balance { name: Box::default(), ..balance? };
            for grant in &mut balance.grants {
                grant.reason = Box::default();
            }
            Some(balance)
        });
    }

    /// Handles expiries and removes grants that are past their retention period, for a bounded
    /// number of balances. Returns `true` if more may be due.
    pub(crate) fn prune(&mut self, now: u32) -> bool {
        let pruned_max = if self.ledger.rules_version() >= rules::BALANCE_PRUNING {
            PRUNED_MAX
        } else {
            legacy::PRUNED_MAX
        };
        for _ in 0..pruned_max {
            let Some(&(_, key)) = self.by_time.first().filter(|(due_at, _)| *due_at <= now) else {
                return false;
            };

            let series = self.series_of(key).expect("only a balance that exists is due");
            self.update_balance(series, key, now, |credits, balance| {
                let mut balance = balance?;
                // Only a customer who has had a grant can go into debt, so an empty balance is kept
                // as the record of that grant.
                let stays = !balance.is_tombstone()
                    && credits.ledger.rules_version() >= rules::BALANCE_PRUNING;
                credits.remove_ids(series, &balance.prune(now));
                (stays || !balance.grants.is_empty() || balance.debt > 0).then_some(balance)
            });
        }
        true
    }

    /// Takes over the balances of `other`, and returns the old indexes. The shared ledger is
    /// updated in place, and keeps its thresholds and holds.
    pub(crate) fn replace(&mut self, other: Self) -> Self {
        self.ledger.restore(other.balances());
        core::mem::replace(self, Self { ledger: self.ledger(), ..other })
    }

    fn series_of(&self, key: Key) -> Option<SeriesId> {
        self.ledger.with_balance(key, |balance| balance.series)
    }

    fn hash_id(&self, series: SeriesId, id: &str) -> Key {
        self.ids.key([&series.0.to_le_bytes()[..], id.as_bytes()])
    }

    fn remove_ids(&mut self, series: SeriesId, grants: &[Grant]) {
        for grant in grants {
            self.owners.remove(&self.hash_id(series, &grant.id));
        }
    }

    /// Replaces the balance at `key` with the result of `change`, and updates the indexes. `None`
    /// means no balance. Locks the customer, so that no payment is in progress.
    fn update_balance(
        &mut self,
        series: SeriesId,
        key: Key,
        now: u32,
        change: impl FnOnce(&mut Self, Option<Balance>) -> Option<Balance>,
    ) {
        let ledger = self.ledger();
        ledger.low_balance.set_capacity(self.low_balance_capacity());
        let _customer = ledger.holds.lock_one(CustomerId::new(series, key));
        ledger.replace(key, |old| {
            if let Some(old) = &old {
                self.remove_from_indexes(key, old);
            }

            let mut new = change(self, old)?;
            if ledger.rules_version() >= rules::EXHAUSTED_GRANTS {
                new.mark_exhausted_grants(now);
            }
            ledger.low_balance.check(key, &mut new, now);
            self.add_to_indexes(key, &new);
            Some(new)
        });
    }

    fn add_to_indexes(&mut self, key: Key, balance: &Balance) {
        self.bytes += balance.bytes();
        if let Some(due_at) = balance.due_at() {
            self.by_time.insert((due_at, key));
        }
        if !balance.is_tombstone() {
            *self.customers.entry(balance.series).or_default() += 1;
        }
    }

    fn remove_from_indexes(&mut self, key: Key, balance: &Balance) {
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
