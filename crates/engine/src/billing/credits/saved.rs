//! A point-in-time copy of all balances, for snapshots, listings and state hashes.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::billing::totals::{SeriesId, page_of};
use crate::codec::ByteReader;
use crate::key::Key;
use crate::sip::Sip;

use super::balance::Balance;

pub(super) type BalancePage = crate::page::Page<BTreeMap<Key, Arc<Balance>>>;

/// A snapshot of all balances. It shares copy-on-write pages with the live ledger.
#[derive(Clone, Debug, Default)]
pub struct SavedCredits {
    /// By page number. No page is empty.
    pub(super) pages: BTreeMap<usize, BalancePage>,
}

impl SavedCredits {
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    pub fn get(&self, key: Key) -> Option<&Balance> {
        self.pages.get(&page_of(key))?.get(&key).map(Arc::as_ref)
    }

    /// Iterates over all balances in key order.
    pub fn iter(&self) -> impl Iterator<Item = (Key, &Balance)> {
        self.iter_from_page(0)
    }

    /// Iterates in key order, starting at the given [page](page_of).
    pub fn iter_from_page(&self, number: usize) -> impl Iterator<Item = (Key, &Balance)> {
        let pages = self.pages.range(number..);
        pages.flat_map(|(_, page)| page.sorted()).map(|(key, balance)| (*key, &**balance))
    }

    /// Returns the keys of the balances in `series`, which identifies one limit across policy edits
    /// that keep its keys. Scans the balances of all limits.
    pub fn keys_of(&self, series: SeriesId) -> Vec<Key> {
        self.iter().filter(|(_, balance)| balance.series == series).map(|(key, _)| key).collect()
    }

    pub fn insert(&mut self, key: Key, balance: Balance) {
        self.pages.entry(page_of(key)).or_default().insert(key, Arc::new(balance));
    }

    /// Decodes a record written by [`Balance::encode_ages`]: when the balance's next review is due,
    /// and when each grant was exhausted. The balance must already have been inserted.
    pub fn decode_ages(&mut self, bytes: &mut &[u8]) -> Option<()> {
        self.get_mut(bytes.read_key()?)?.decode_ages(bytes)
    }

    /// Decodes a record written by [`Balance::encode_revoked_parts`]: the amount that partial
    /// revocations have named for each grant. The balance must already have been inserted.
    pub fn decode_revoked_parts(&mut self, bytes: &mut &[u8]) -> Option<()> {
        self.get_mut(bytes.read_key()?)?.decode_revoked_parts(bytes)
    }

    fn get_mut(&mut self, key: Key) -> Option<&mut Balance> {
        let page = self.pages.get_mut(&page_of(key))?;
        page.get_mut(&key).map(Arc::make_mut)
    }

    /// Returns a checksum for comparing replicas, or 0 if there are no balances.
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
