//! All balances at one instant. A clone shares each page and each balance until that changes.
//!
//! A *grant* is one lot of prepaid credits, and a *balance* has the grants of one customer
//! (`credits/balance.rs`).

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::key::Key;
use crate::sip::Sip;
use crate::totals::page_of;

use super::balance::Balance;

type Page = BTreeMap<Key, Arc<Balance>>;

/// The balances of all prepaid limits.
#[derive(Clone, Debug, Default)]
pub struct SavedCredits {
    /// The pages by their numbers. No page is empty.
    pages: BTreeMap<usize, Arc<Page>>,
}

impl SavedCredits {
    /// Whether no key has a balance.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// The balance of a key, if that has had a grant.
    pub fn get(&self, key: Key) -> Option<&Balance> {
        self.pages.get(&page_of(key))?.get(&key).map(Arc::as_ref)
    }

    /// All balances, in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = (Key, &Balance)> {
        self.starting_at(0)
    }

    /// The balances from the [page](page_of) with this number on, in the order of their keys.
    pub fn starting_at(&self, number: usize) -> impl Iterator<Item = (Key, &Balance)> {
        let pages = self.pages.range(number..);
        pages.flat_map(|(_, page)| page.iter()).map(|(key, balance)| (*key, &**balance))
    }

    /// Sets the balance of a key. This copies the page if a clone shares it.
    pub fn insert(&mut self, key: Key, balance: Balance) {
        Arc::make_mut(self.pages.entry(page_of(key)).or_default()).insert(key, Arc::new(balance));
    }

    pub(super) fn get_mut(&mut self, key: Key) -> Option<&mut Balance> {
        Arc::make_mut(self.pages.get_mut(&page_of(key))?).get_mut(&key).map(Arc::make_mut)
    }

    pub(super) fn remove(&mut self, key: Key) -> Option<Balance> {
        let page = Arc::make_mut(self.pages.get_mut(&page_of(key))?);
        let balance = page.remove(&key)?;
        if page.is_empty() {
            self.pages.remove(&page_of(key));
        }
        Some(Arc::unwrap_or_clone(balance))
    }

    /// A hash by which replicas compare their balances. Zero if there are none.
    pub fn hash(&self) -> u64 {
        let sip = Sip::new([0; 16]);
        let mut bytes = Vec::new();
        let mut sum = 0_u64;
        for (key, balance) in self.iter() {
            bytes.clear();
            balance.encode(key, &mut bytes);
            sum = sum.wrapping_add(sip.hash(&bytes).0);
        }
        sum
    }
}
