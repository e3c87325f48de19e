//! A persistent ordered map from 128-bit keys to short slices.
//!
//! Checks and snapshots read their own version of a map, without locking. Copying millions of
//! entries for each change would be too slow, so versions share structure: cloning takes constant
//! time, and a change copies one leaf and the shared branches above it.
//!
//! Each branch consumes the next four bits of the key, most significant first. A subtree is a
//! branch if and only if it has more than [`LEAF_MAX`] entries, so removals free memory. Leaves are
//! searched by interpolation, which is fast because most keys are hashes.

use std::sync::Arc;

/// The maximum number of entries in a leaf.
const LEAF_MAX: usize = 64;

/// The number of key bits that each branch consumes.
const BITS: u32 = 4;

/// An entry's share of the leaf and branch overhead, at the lowest occupancy that uniform keys
/// allow.
const OVERHEAD_BYTES: usize = 32;

/// The number of key bits used to estimate a position in a leaf.
const INTERPOLATION_BITS: u32 = 16;

#[derive(Clone, Debug)]
pub(crate) struct Trie<T> {
    root: Node<T>,
    bytes: u64,
}

#[derive(Clone, Debug)]
enum Node<T> {
    Empty,
    Leaf(Arc<Leaf<T>>),
    Branch(Arc<Branch<T>>),
}

#[derive(Clone, Debug)]
struct Branch<T> {
    /// The number of entries in this subtree.
    count: usize,
    children: [Node<T>; 1 << BITS],
}

#[derive(Debug)]
struct Leaf<T> {
    /// Sorted by key.
    slots: Box<[Slot]>,
    /// The values, concatenated in the order of `slots`, so that copying a leaf follows no
    /// pointers.
    items: Box<[T]>,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    /// Stored as bytes, because the alignment of `u128` would add 12 bytes of padding.
    key: [u8; 16],
    /// Where the value ends in [`Leaf::items`].
    end: u32,
}

impl<T> Default for Trie<T> {
    fn default() -> Self {
        Self { root: Node::Empty, bytes: 0 }
    }
}

impl<T: Copy> Trie<T> {
    pub(crate) fn len(&self) -> usize {
        self.root.len()
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self.root, Node::Empty)
    }

    /// Returns the sum of [`Self::bytes_of`] over all entries.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns an upper bound on the memory of an entry with this many items, allowing 25% for the
    /// allocator.
    pub(crate) const fn bytes_of(items: usize) -> u64 {
        ((size_of::<Slot>() + items * size_of::<T>()) * 5 / 4 + OVERHEAD_BYTES) as u64
    }

    #[inline]
    pub(crate) fn get(&self, key: u128) -> Option<&[T]> {
        let mut node = &self.root;
        let mut rest = key;
        loop {
            match node {
                Node::Empty => return None,
                Node::Branch(branch) => {
                    node = &branch.children[child_index(rest)];
                    rest <<= BITS;
                }
                Node::Leaf(leaf) => {
                    let (found, value) = leaf.entry(leaf.position(key, rest))?;
                    return (found == key).then_some(value);
                }
            }
        }
    }

    pub(crate) fn insert(&mut self, key: u128, value: &[T]) {
        let before = self.root.set(0, key, Some(value));
        self.bytes = self.bytes + Self::bytes_of(value.len()) - before.map_or(0, Self::bytes_of);
    }

    pub(crate) fn remove(&mut self, key: u128) {
        self.bytes -= self.root.set(0, key, None).map_or(0, Self::bytes_of);
    }

    /// Returns the entries at or after `key`, in ascending order.
    pub(crate) fn iter_from(&self, key: u128) -> impl Iterator<Item = (u128, &[T])> {
        let mut next = self.root.first_from(key, key);
        core::iter::from_fn(move || {
            let (leaf, position) = next?;
            let (key, value) = leaf.entry(position)?;
            next = if position + 1 < leaf.slots.len() {
                Some((leaf, position + 1))
            } else {
                key.checked_add(1).and_then(|key| self.root.first_from(key, key))
            };
            Some((key, value))
        })
    }

    pub(crate) fn iter_rev(&self) -> impl Iterator<Item = (u128, &[T])> {
        let mut nodes = vec![&self.root];
        let leaves = core::iter::from_fn(move || {
            loop {
                match nodes.pop()? {
                    Node::Empty => {}
                    Node::Leaf(leaf) => return Some(leaf),
                    Node::Branch(branch) => nodes.extend(&branch.children),
                }
            }
        });
        leaves.flat_map(|leaf| leaf.entries().rev())
    }

    /// Calls `each` for every entry that `other` lacks or has with a different value. Shared
    /// subtrees are skipped, so the cost is proportional to the changes since the two were cloned.
    pub(crate) fn for_each_difference(&self, other: &Self, mut each: impl FnMut(u128, &[T]))
    where
        T: PartialEq,
    {
        self.root.for_each_unshared(&other.root, &mut |key, value| {
            if other.get(key) != Some(value) {
                each(key, value);
            }
        });
    }
}

/// Returns the child to descend into. `rest` is the key with the consumed bits shifted out.
#[inline]
fn child_index(rest: u128) -> usize {
    (rest >> (u128::BITS - BITS)) as usize
}

impl<T: Copy> Node<T> {
    /// Builds a subtree from sorted entries whose keys share their first `consumed_bits` bits.
    fn from_entries(entries: &[(u128, &[T])], consumed_bits: u32) -> Self {
        match entries.len() {
            0 => Self::Empty,
            1..=LEAF_MAX => Self::Leaf(Arc::new(Leaf::from_entries(entries))),
            count => {
                let mut rest = entries;
                let children = core::array::from_fn(|index| {
                    let child_len =
                        rest.partition_point(|(key, _)| child_index(key << consumed_bits) == index);
                    Self::from_entries(
                        rest.split_off(..child_len).unwrap_or_default(),
                        consumed_bits + BITS,
                    )
                });
                Self::Branch(Arc::new(Branch { count, children }))
            }
        }
    }

    fn len(&self) -> usize {
        match self {
            Self::Empty => 0,
            Self::Leaf(leaf) => leaf.slots.len(),
            Self::Branch(branch) => branch.count,
        }
    }

    /// Inserts or replaces an entry, or removes it if `value` is `None`. Returns the length of the
    /// previous value.
    fn set(&mut self, consumed_bits: u32, key: u128, value: Option<&[T]>) -> Option<usize> {
        let rest = key.unbounded_shl(consumed_bits);
        match self {
            Self::Empty => {
                *self =
                    Self::from_entries(value.map(|value| (key, value)).as_slice(), consumed_bits);
                None
            }
            Self::Leaf(leaf) => {
                let position = leaf.position(key, rest);
                let before = leaf.entry(position).filter(|(found, _)| *found == key);
                let before = before.map(|(_, value)| value.len());

                let replaced = position..position + usize::from(before.is_some());
                let changed = leaf.splice(replaced, value.map(|value| (key, value)));
                *self = match changed.slots.len() {
                    1..=LEAF_MAX => Self::Leaf(Arc::new(changed)),
                    _ => Self::from_entries(&changed.entries().collect::<Vec<_>>(), consumed_bits),
                };
                before
            }
            Self::Branch(branch) => {
                let branch = Arc::make_mut(branch);
                let child = &mut branch.children[child_index(rest)];
                let before = child.set(consumed_bits + BITS, key, value);
                branch.count += usize::from(value.is_some());
                branch.count -= usize::from(before.is_some());

                if branch.count <= LEAF_MAX {
                    let mut entries = Vec::new();
                    self.for_each_unshared(&Self::Empty, &mut |key, value| {
                        entries.push((key, value))
                    });
                    *self = Self::from_entries(&entries, consumed_bits);
                }
                before
            }
        }
    }

    /// Returns the leaf and position of the first entry at or after `key`.
    fn first_from(&self, key: u128, rest: u128) -> Option<(&Leaf<T>, usize)> {
        match self {
            Self::Empty => None,
            Self::Leaf(leaf) => {
                let position = leaf.position(key, rest);
                (position < leaf.slots.len()).then_some((&**leaf, position))
            }
            Self::Branch(branch) => {
                let (first_child, later) = branch.children[child_index(rest)..].split_first()?;
                let found = first_child.first_from(key, rest << BITS);
                found.or_else(|| later.iter().find_map(|node| node.first_from(0, 0)))
            }
        }
    }

    /// Calls `each` for the entries of every leaf that is not shared with `other`, in ascending
    /// order.
    fn for_each_unshared<'a>(&'a self, other: &Self, each: &mut impl FnMut(u128, &'a [T])) {
        match (self, other) {
            (Self::Empty, _) => {}
            (Self::Leaf(leaf), Self::Leaf(other)) if Arc::ptr_eq(leaf, other) => {}
            (Self::Leaf(leaf), _) => {
                for (key, value) in leaf.entries() {
                    each(key, value);
                }
            }
            (Self::Branch(leaf), Self::Branch(other)) if Arc::ptr_eq(leaf, other) => {}
            (Self::Branch(leaf), Self::Branch(other)) => {
                for (leaf, other) in leaf.children.iter().zip(&other.children) {
                    leaf.for_each_unshared(other, each);
                }
            }
            (Self::Branch(leaf), _) => {
                for leaf in &leaf.children {
                    leaf.for_each_unshared(&Self::Empty, each);
                }
            }
        }
    }
}

impl<T: Copy> Leaf<T> {
    fn from_entries(entries: &[(u128, &[T])]) -> Self {
        let mut items = Vec::with_capacity(entries.iter().map(|(_, value)| value.len()).sum());
        let mut slots = Vec::with_capacity(entries.len());
        for (key, value) in entries {
            items.extend_from_slice(value);
            slots.push(Slot { key: key.to_ne_bytes(), end: items.len() as u32 });
        }

        Self { slots: slots.into(), items: items.into() }
    }

    /// Returns a copy in which `entry` replaces the entries at the positions `replaced`.
    fn splice(&self, replaced: core::ops::Range<usize>, entry: Option<(u128, &[T])>) -> Self {
        let from = self.start(replaced.start);
        let to = self.start(replaced.end);
        let value = entry.map_or(&[][..], |(_, value)| value);
        let end = (from + value.len()) as u32;
        let new = entry.map(|(key, _)| Slot { key: key.to_ne_bytes(), end });

        let before = &self.slots[..replaced.start];
        let after = &self.slots[replaced.end..];
        let mut slots = [before, new.as_slice(), after].concat();
        for slot in slots.iter_mut().rev().take(after.len()) {
            slot.end = slot.end - to as u32 + end;
        }
        let items = [&self.items[..from], value, &self.items[to..]].concat();
        Self { slots: slots.into(), items: items.into() }
    }

    /// Returns the position of the first entry at or after `key`, by scanning from an interpolated
    /// estimate.
    #[inline]
    fn position(&self, key: u128, rest: u128) -> usize {
        let key_at =
            |position: usize| self.slots.get(position).map(|slot| u128::from_ne_bytes(slot.key));
        let fraction = (rest >> (u128::BITS - INTERPOLATION_BITS)) as usize;
        let mut position = (fraction * self.slots.len()) >> INTERPOLATION_BITS;

        while key_at(position.wrapping_sub(1)).is_some_and(|found| found >= key) {
            position -= 1;
        }
        while key_at(position).is_some_and(|found| found < key) {
            position += 1;
        }
        position
    }

    #[inline]
    fn start(&self, position: usize) -> usize {
        self.slots.get(position.wrapping_sub(1)).map_or(0, |slot| slot.end as usize)
    }

    #[inline]
    fn entry(&self, position: usize) -> Option<(u128, &[T])> {
        let slot = self.slots.get(position)?;
        Some((
            u128::from_ne_bytes(slot.key),
            self.items.get(self.start(position)..slot.end as usize)?,
        ))
    }

    fn entries(&self) -> impl DoubleEndedIterator<Item = (u128, &[T])> {
        (0..self.slots.len()).filter_map(|position| self.entry(position))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn spread(number: u128) -> u128 {
        (number + 1).pow(3).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)
    }

    fn filled(count: u128) -> Trie<u8> {
        let mut trie = Trie::default();
        (0..count).for_each(|number| trie.insert(spread(number), b"account 1234"));
        trie
    }

    /// The memory of a node, if the allocator adds a quarter to each block.
    fn heap(node: &Node<u8>) -> usize {
        let block = |bytes: usize| (bytes * 5 / 4).next_multiple_of(8);
        match node {
            Node::Empty => 0,
            Node::Leaf(leaf) => {
                16 + size_of::<Leaf<u8>>()
                    + block(size_of_val(&*leaf.slots))
                    + block(leaf.items.len())
            }
            Node::Branch(branch) => {
                block(16 + size_of::<Branch<u8>>())
                    + branch.children.iter().map(heap).sum::<usize>()
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn it_agrees_with_a_plain_map_and_clones_keep_their_version(
            steps in prop::collection::vec((0..300_u128, prop::option::of(0..5_usize)), 0..900),
            shape in 0..3,
        ) {
            let key = |number: u128| [spread(number), number, u128::MAX - number][shape as usize];
            let (mut trie, mut plain) = (Trie::default(), BTreeMap::new());
            let mut old = (trie.clone(), plain.clone());
            for (step, (number, length)) in steps.iter().enumerate() {
                match length.map(|length| vec![step as u8; length]) {
                    Some(value) => {
                        trie.insert(key(*number), &value);
                        plain.insert(key(*number), value);
                    }
                    None => {
                        trie.remove(key(*number));
                        plain.remove(&key(*number));
                    }
                }
                if step == steps.len() / 2 {
                    old = (trie.clone(), plain.clone());
                }
            }
            let mut changed = Vec::new();
            trie.for_each_difference(&old.0, |key, _| changed.push(key));
            let expected = plain.iter().filter(|(key, value)| old.1.get(key) != Some(value));
            prop_assert!(expected.map(|(key, _)| key).eq(&changed));
            for (trie, plain) in [(trie, plain), old] {
                let from = |key: u128| plain.range(key..).map(|(key, value)| (*key, &value[..]));
                prop_assert!(trie.iter_from(0).eq(from(0)));
                prop_assert!(trie.iter_from(key(150)).eq(from(key(150))));
                prop_assert!(trie.iter_rev().eq(from(0).rev()));
                for key in (0..300).map(key) {
                    prop_assert_eq!(trie.get(key), plain.get(&key).map(Vec::as_slice));
                }
                let bytes = plain.values().map(|value| Trie::<u8>::bytes_of(value.len())).sum();
                prop_assert_eq!((trie.len(), trie.bytes()), (plain.len(), bytes));
            }
        }
    }

    #[test]
    fn a_change_copies_one_leaf_however_many_entries_there_are() {
        let old = filled(50_000);
        let (mut new, mut copied) = (old.clone(), 0);
        new.insert(spread(50_000), b"one more");
        new.root.for_each_unshared(&old.root, &mut |_, _| copied += 1);
        assert!((1..=LEAF_MAX + 1).contains(&copied), "{copied}");
    }

    /// With 65 and 1,150 entries, most leaves were just split.
    #[test]
    fn the_count_of_bytes_covers_the_memory_also_after_removals() {
        for count in [65, 1150, 20_000] {
            let mut trie = filled(count);
            assert!(heap(&trie.root) as u64 <= trie.bytes(), "{count}");
            (60..count).for_each(|number| trie.remove(spread(number)));
            assert!(heap(&trie.root) as u64 <= trie.bytes(), "{count}");
        }
    }
}
