//! One page of a large map, which a snapshot can share without copying.
//!
//! Cloning a [`Page`] shares its entries. While they are shared, writes go to an overlay, so a
//! write copies one value instead of the whole page. The first write after the last clone is
//! dropped merges the overlay into the entries.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt::Debug;
use core::hash::{BuildHasher, Hash};

use hashbrown::{Equivalent, HashMap};

/// The map underneath a [`Page`]. A hash map is faster, and a B-tree wastes less memory.
pub trait Map: Clone + Default {
    type Key: Copy + Ord + Debug;
    type Value: Clone + Debug;

    fn get(&self, key: &Self::Key) -> Option<&Self::Value>;
    fn get_mut(&mut self, key: &Self::Key) -> Option<&mut Self::Value>;
    fn iter(&self) -> impl Iterator<Item = (&Self::Key, &Self::Value)>;
    /// Inserts `value`, or removes the key if `value` is `None`. Returns the old value.
    fn set(&mut self, key: Self::Key, value: Option<Self::Value>) -> Option<Self::Value>;
}

/// A key and its new value. `None` is a tombstone.
type Change<M> = (<M as Map>::Key, Option<<M as Map>::Value>);

/// A map whose clones share their entries.
#[derive(Clone, Debug, Default)]
pub struct Page<M: Map> {
    entries: Arc<M>,
    /// The overlay: writes made while `entries` was shared, sorted by key.
    changes: Option<Arc<Vec<Change<M>>>>,
}

impl<M: Map> Page<M> {
    #[inline]
    pub fn get(&self, key: &M::Key) -> Option<&M::Value> {
        match self.get_change(key) {
            Some(changed) => changed.as_ref(),
            None => self.entries.get(key),
        }
    }

    /// Iterates in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (&M::Key, &M::Value)> {
        let unchanged = self.entries.iter().filter(|(key, _)| self.get_change(key).is_none());
        let changes = self.changes.iter().flat_map(|changes| changes.iter());
        unchanged.chain(changes.filter_map(|(key, value)| Some((key, value.as_ref()?))))
    }

    pub fn values(&self) -> impl Iterator<Item = &M::Value> {
        self.iter().map(|(_, value)| value)
    }

    pub(crate) fn sorted(&self) -> Vec<(&M::Key, &M::Value)> {
        let mut entries: Vec<_> = self.iter().collect();
        entries.sort_unstable_by_key(|(key, _)| **key);
        entries
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, key: &M::Key) -> Option<&mut M::Value> {
        if self.is_shared() {
            self.get(key)?;
            return self.copy_on_write(*key).as_mut();
        }
        self.entries_mut().get_mut(key)
    }

    pub(crate) fn insert(&mut self, key: M::Key, value: M::Value) {
        self.set(key, Some(value));
    }

    pub(crate) fn remove(&mut self, key: &M::Key) -> Option<M::Value> {
        self.set(*key, None)
    }

    /// Returns the underlying map for a bulk update, with the overlay merged in. Copies the whole
    /// map if it is shared.
    #[inline]
    pub(crate) fn entries_mut(&mut self) -> &mut M {
        let entries = Arc::make_mut(&mut self.entries);
        if let Some(changes) = self.changes.take() {
            apply(changes, entries);
        }
        entries
    }

    fn set(&mut self, key: M::Key, value: Option<M::Value>) -> Option<M::Value> {
        if self.is_shared() {
            return core::mem::replace(self.copy_on_write(key), value);
        }
        self.entries_mut().set(key, value)
    }

    #[inline]
    fn is_shared(&self) -> bool {
        Arc::strong_count(&self.entries) > 1
    }

    #[inline]
    fn get_change(&self, key: &M::Key) -> Option<&Option<M::Value>> {
        let changes = self.changes.as_ref()?;
        let position = changes.binary_search_by_key(key, |(known, _)| *known).ok()?;
        Some(&changes[position].1)
    }

    /// Returns the overlay's value for `key`, first copying it from `entries` if necessary.
    #[cold]
    fn copy_on_write(&mut self, key: M::Key) -> &mut Option<M::Value> {
        let changes = Arc::make_mut(self.changes.get_or_insert_default());
        let position = changes.partition_point(|(known, _)| *known < key);
        if changes.get(position).is_none_or(|(known, _)| *known != key) {
            changes.insert(position, (key, self.entries.get(&key).cloned()));
        }
        &mut changes[position].1
    }
}

impl<K, V, S> Page<HashMap<K, V, S>>
where
    K: Copy + Ord + Debug + Hash,
    V: Clone + Debug,
    S: BuildHasher + Clone + Default,
{
    /// Returns the entry that is probably that of `key`, for prefetching. Reads only the map's
    /// index, so it avoids a cache miss on the entry.
    #[inline]
    pub(crate) fn probable_entry(&self, key: &K) -> Option<(&K, &V)> {
        self.entries.get_key_value(&FirstCandidate(key))
    }
}

/// A lookup key that hashes like `K`, and matches the first entry that the map proposes.
#[derive(Hash)]
struct FirstCandidate<'k, K>(&'k K);

impl<K> Equivalent<K> for FirstCandidate<'_, K> {
    #[inline]
    fn equivalent(&self, _: &K) -> bool {
        true
    }
}

#[cold]
fn apply<M: Map>(changes: Arc<Vec<Change<M>>>, entries: &mut M) {
    for (key, value) in Arc::unwrap_or_clone(changes) {
        entries.set(key, value);
    }
}

impl<M: Map<Value: PartialEq>> PartialEq for Page<M> {
    fn eq(&self, other: &Self) -> bool {
        self.sorted() == other.sorted()
    }
}

impl<M: Map<Value: Eq>> Eq for Page<M> {}

/// Implements the items of [`Map`] for a standard map from `K` to `V`.
macro_rules! standard_map {
    () => {
        type Key = K;
        type Value = V;

        #[inline]
        fn get(&self, key: &K) -> Option<&V> {
            Self::get(self, key)
        }

        #[inline]
        fn get_mut(&mut self, key: &K) -> Option<&mut V> {
            Self::get_mut(self, key)
        }

        fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
            Self::iter(self)
        }

        fn set(&mut self, key: K, value: Option<V>) -> Option<V> {
            match value {
                Some(value) => self.insert(key, value),
                None => self.remove(&key),
            }
        }
    };
}

impl<K: Copy + Ord + Debug, V: Clone + Debug> Map for BTreeMap<K, V> {
    standard_map!();
}

impl<K, V, S> Map for HashMap<K, V, S>
where
    K: Copy + Ord + Debug + Hash,
    V: Clone + Debug,
    S: BuildHasher + Clone + Default,
{
    standard_map!();
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{Arc, BTreeMap, Page, Vec};

    proptest! {
        #[test]
        fn a_page_and_its_clones_equal_plain_maps(
            steps in prop::collection::vec((0..6_u8, 0..8_u8, any::<u8>()), 0..80),
        ) {
            let mut page = Page::<BTreeMap<u8, u8>>::default();
            let mut plain = BTreeMap::new();
            let mut clones = Vec::new();
            for (action, key, value) in steps {
                let swap = |old: &mut u8| core::mem::replace(old, value);
                match action {
                    0 => clones.push((page.clone(), plain.clone())),
                    1 => drop(clones.pop()),
                    2 => assert_eq!(page.remove(&key), plain.remove(&key)),
                    3 => assert_eq!(page.get_mut(&key).map(swap), plain.get_mut(&key).map(swap)),
                    _ => {
                        page.insert(key, value);
                        plain.insert(key, value);
                    }
                }
                for (page, plain) in clones.iter().chain([&(page.clone(), plain.clone())]) {
                    assert_eq!(page.sorted(), Vec::from_iter(plain));
                    assert_eq!(page.get(&key), plain.get(&key));
                }
            }
        }
    }

    #[test]
    fn a_change_of_a_shared_page_copies_one_value() {
        let value = Arc::new(());
        let mut page = Page::<BTreeMap<u8, Arc<()>>>::default();
        (0..100).for_each(|key| page.insert(key, Arc::clone(&value)));

        let snapshot = page.clone();
        page.get_mut(&7);
        assert_eq!(Arc::strong_count(&value), 102);
        drop(snapshot);
        page.get_mut(&8);
        assert_eq!(Arc::strong_count(&value), 101);
    }
}
