//! All [balances] at one instant. A clone shares each balance until that changes.
//!
//! [balances]: crate::billing::credits::Balance

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::billing::totals::{SeriesId, page_of};
use crate::fields::read_key;
use crate::key::Key;
use crate::sip::Sip;

use super::balance::Balance;

pub(super) type BalancePage = crate::page::Page<BTreeMap<Key, Arc<Balance>>>;

/// The balances of all prepaid limits.
#[derive(Clone, Debug, Default)]
pub struct SavedCredits {
    /// The pages by their numbers. No page is empty.
    pub(super) pages: BTreeMap<usize, BalancePage>,
}

impl SavedCredits {
    /// Whether no key has a balance.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// The balance of a key, if that has had a [grant](crate::billing::credits::Grant).
    pub fn get(&self, key: Key) -> Option<&Balance> {
        self.pages.get(&page_of(key))?.get(&key).map(Arc::as_ref)
    }

    /// All balances, in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = (Key, &Balance)> {
        self.iter_from_page(0)
    }

    /// The balances from the [page](page_of) with this number on, in the order of their keys.
    pub fn iter_from_page(&self, number: usize) -> impl Iterator<Item = (Key, &Balance)> {
        let pages = self.pages.range(number..);
        pages.flat_map(|(_, page)| page.sorted()).map(|(key, balance)| (*key, &**balance))
    }

    /// The keys of one limit's balances. It reads those of all limits.
    pub fn keys_of(&self, series: SeriesId) -> Vec<Key> {
        self.iter().filter(|(_, balance)| balance.series == series).map(|(key, _)| key).collect()
    }

    /// Sets the balance of a key.
    pub fn insert(&mut self, key: Key, balance: Balance) {
        self.pages.entry(page_of(key)).or_default().insert(key, Arc::new(balance));
    }

    /// Reads the [ages](Balance::encode_ages) of a balance that was inserted before.
    pub fn decode_ages(&mut self, bytes: &mut &[u8]) -> Option<()> {
        self.get_mut(read_key(bytes)?)?.decode_ages(bytes)
    }

    /// Reads the [revoked parts](Balance::encode_revoked_parts) of such a balance.
    pub fn decode_revoked_parts(&mut self, bytes: &mut &[u8]) -> Option<()> {
        self.get_mut(read_key(bytes)?)?.decode_revoked_parts(bytes)
    }

    fn get_mut(&mut self, key: Key) -> Option<&mut Balance> {
        let page = self.pages.get_mut(&page_of(key))?;
        page.get_mut(&key).map(Arc::make_mut)
    }

    /// A hash by which replicas compare their balances. Zero if there are none.
    pub fn hash(&self) -> u64 {
        let sip = Sip::new([0; 16]);
        let mut bytes = Vec::new();
        let mut sum = 0_u64;
        for (key, balance) in self.iter() {
            bytes.clear();
            balance.encode(key, &mut bytes);
            if balance.has_ages() {
                balance.encode_ages(key, &mut bytes);
            }
            if balance.has_revoked_parts() {
                balance.encode_revoked_parts(key, &mut bytes);
            }
            sum = sum.wrapping_add(sip.hash(&bytes).0);
        }
        sum
    }
}
