//! A *page* is a part of a large map that a snapshot can share.
//!
//! While a page is shared, its changes go to a list beside it. So a change copies one value,
//! however many the page has. The first change after the sharing has ended moves that list into the
//! page.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt::Debug;
use core::hash::{BuildHasher, Hash};
use std::collections::HashMap;

/// The entries of a [`Page`]. A hash map is quicker, and a tree has less unused memory.
pub trait Map: Clone + Default {
    type Key: Copy + Ord + Debug;
    type Value: Clone + Debug;

    fn get(&self, key: &Self::Key) -> Option<&Self::Value>;
    fn get_mut(&mut self, key: &Self::Key) -> Option<&mut Self::Value>;
    fn iter(&self) -> impl Iterator<Item = (&Self::Key, &Self::Value)>;
    /// Inserts or removes an entry, and returns the old value.
    fn set(&mut self, key: Self::Key, value: Option<Self::Value>) -> Option<Self::Value>;
}

/// A key with its new value. `None`: it was removed.
type Change<M> = (<M as Map>::Key, Option<<M as Map>::Value>);

/// A map whose clones copy nothing.
#[derive(Clone, Debug, Default)]
pub struct Page<M: Map> {
    entries: Arc<M>,
    /// What has changed while `entries` were shared, in the order of the keys.
    changes: Option<Arc<Vec<Change<M>>>>,
}

impl<M: Map> Page<M> {
    /// The value of a key.
    #[inline]
    pub fn get(&self, key: &M::Key) -> Option<&M::Value> {
        match self.get_change(key) {
            Some(changed) => changed.as_ref(),
            None => self.entries.get(key),
        }
    }

    /// All entries, in no order.
    pub fn iter(&self) -> impl Iterator<Item = (&M::Key, &M::Value)> {
        let unchanged = self.entries.iter().filter(|(key, _)| self.get_change(key).is_none());
        let changes = self.changes.iter().flat_map(|changes| changes.iter());
        unchanged.chain(changes.filter_map(|(key, value)| Some((key, value.as_ref()?))))
    }

    /// All values, in no order.
    pub fn values(&self) -> impl Iterator<Item = &M::Value> {
        self.iter().map(|(_, value)| value)
    }

    /// All entries, in the order of their keys.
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

    /// All entries, for a change of many. This copies them if they are shared.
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

    /// The value of a key among the changes. It begins as a copy of the shared one.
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

/// The methods of [`Map`] for a standard map with the keys `K` and the values `V`.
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
