//! The balances and holds that payments read and change concurrently.
//!
//! No lock is common to all customers. A command locks its customers in [`Holds`] for its whole
//! duration. A page of balances is locked after that, and only for a single access.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::billing::holds::Holds;
use crate::billing::totals::{PAGES, Window, page_of};
use crate::key::Key;
use crate::rules::{self, RulesVersion, SharedRulesVersion};
use crate::sync::{Mutex, MutexGuard, PoisonError};

use super::balance::{Balance, Draw, push_draw};
use super::grant::Grant;
use super::legacy;
use super::low_balance::LowBalanceDetector;
use super::saved::{BalancePage, SavedCredits};

/// All balances and holds, in copy-on-write pages that are locked separately.
pub(crate) struct CreditLedger {
    pub(crate) holds: Holds,
    pages: Box<[Mutex<Option<BalancePage>>; PAGES]>,
    pub(super) low_balance: LowBalanceDetector,
    rules_version: SharedRulesVersion,
}

/// Units to spend from a balance, or to refund to it.
pub(crate) struct Transfer<'d> {
    pub(crate) key: Key,
    pub(crate) units: u64,
    /// The window in which the units count as paid.
    pub(crate) window: Option<Window>,
    pub(crate) now: u32,
    /// For a [`legacy`] reservation, the draws that paid its estimate.
    pub(crate) draws: Option<&'d mut Vec<Draw>>,
}

/// What a balance has paid in the windows after that of a refund.
#[derive(Clone, Copy)]
pub(crate) struct PaidLater {
    pub(crate) units: u64,
    /// Whether the debt counts as the newest of these units. Before format 8, any refund reduces the
    /// debt first.
    pub(crate) includes_debt: bool,
}

impl CreditLedger {
    pub(super) fn new(rules_version: SharedRulesVersion) -> Self {
        let pages = Box::new([const { Mutex::new(None) }; PAGES]);
        Self {
            holds: Holds::new(),
            pages,
            low_balance: LowBalanceDetector::default(),
            rules_version,
        }
    }

    #[inline]
    pub(crate) fn rules_version(&self) -> RulesVersion {
        self.rules_version.get()
    }

    /// Calls `visit` while the balance's page is locked. Returns `None` if there is no balance.
    #[inline]
    pub(crate) fn with_balance<T>(
        &self,
        key: Key,
        visit: impl FnOnce(&Arc<Balance>) -> T,
    ) -> Option<T> {
        self.lock_page(page_of(key)).as_ref()?.get(&key).map(visit)
    }

    /// Spends from the grants that were valid at `requested_at`, and books the rest as debt. Does
    /// nothing if there is no balance.
    ///
    /// `paid_later` is what the balance has paid in the windows after that of `transfer`. Those
    /// draws stay the newest, so that a refund can skip them.
    pub(crate) fn spend(&self, transfer: Transfer<'_>, requested_at: u32, paid_later: u64) {
        let Transfer { key, units, window, now, mut draws } = transfer;
        self.update(key, |balance| {
            let later_draws = balance.split_off_draws(paid_later.saturating_sub(balance.debt));
            balance.spend(units, requested_at, |grant, draw| {
                self.record_exhaustion(grant, now);
                if let Some(draws) = &mut draws {
                    push_draw(draws, draw);
                }
            });
            for draw in later_draws {
                push_draw(&mut balance.draws, draw);
            }
            if let Some(window) = window {
                balance.record_paid(window, units.cast_signed());
            }
            self.low_balance.check(key, balance, now);
        });
    }

    /// Refunds at most what the balance has paid, and returns the number of units refunded. See
    /// [`Balance::refund`] for `paid_later`.
    pub(crate) fn refund(&self, transfer: Transfer<'_>, paid_later: PaidLater) -> u64 {
        let Transfer { key, units, window, now, draws } = transfer;
        let returned = self.update(key, |balance| {
            let mut returned =
                draws.map_or(0, |draws| legacy::refund_estimate(balance, units, draws, now));

            // The debt of later windows is set aside. Otherwise units that should lapse with their
            // grant would pay that debt.
            let mut later_debt =
                if paid_later.includes_debt { balance.reduce_debt(paid_later.units) } else { 0 };
            returned += balance.refund(units - returned, paid_later.units - later_debt, now);
            let forgiven = later_debt.min(units - returned);
            later_debt -= forgiven;
            returned += forgiven;
            balance.spend(later_debt, now, |grant, _| self.record_exhaustion(grant, now));

            if let Some(window) = window {
                balance.record_paid(window, -returned.cast_signed());
            }
            returned
        });
        returned.unwrap_or(0)
    }

    #[inline]
    fn record_exhaustion(&self, grant: &mut Grant, now: u32) {
        if grant.unused() == 0 && self.rules_version() >= rules::EXHAUSTED_GRANTS {
            grant.exhausted_at = Some(now);
        }
    }

    #[inline]
    fn update<T>(&self, key: Key, change: impl FnOnce(&mut Balance) -> T) -> Option<T> {
        let mut page = self.lock_page(page_of(key));
        let balance = Arc::make_mut(page.as_mut()?.get_mut(&key)?);
        let result = change(balance);
        debug_assert!(balance.is_consistent());
        Some(result)
    }

    /// Creates, replaces or removes the balance at `key`. `None` means no balance.
    pub(super) fn replace(
        &self,
        key: Key,
        replace: impl FnOnce(Option<Balance>) -> Option<Balance>,
    ) {
        let mut page = self.lock_page(page_of(key));
        let balances = page.get_or_insert_default();
        if let Some(new) = replace(balances.remove(&key).map(Arc::unwrap_or_clone)) {
            debug_assert!(new.is_consistent());
            balances.insert(key, Arc::new(new));
        } else if balances.is_empty() {
            *page = None;
        }
    }

    pub(super) fn snapshot(&self) -> SavedCredits {
        let pages = (0..PAGES).filter_map(|number| Some((number, self.lock_page(number).clone()?)));
        SavedCredits { pages: pages.collect() }
    }

    pub(super) fn restore(&self, mut saved: SavedCredits) {
        for number in 0..PAGES {
            // Bound to a name, so that the old page is freed after the lock is released.
            let _old =
                core::mem::replace(&mut *self.lock_page(number), saved.pages.remove(&number));
        }
    }

    #[inline]
    fn lock_page(&self, number: usize) -> MutexGuard<'_, Option<BalancePage>> {
        self.pages[number].lock().unwrap_or_else(PoisonError::into_inner)
    }
}
