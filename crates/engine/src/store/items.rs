//! The sequence of byte strings that represents every value in the store.
//!
//! A short sequence is one *run*: a buffer of packed items, which need not be equal. A long
//! sequence is a copy-on-write B-tree whose leaves are runs, so a change costs about the same at
//! any length, and clones share unchanged nodes.
//!
//! Some limiters add one item per unit of cost, so equal items that are inserted together are
//! packed once, with a count. The packed bytes depend only on the splices applied, and not on the
//! shape of the tree, so they are identical on all replicas.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;

use crate::codec::{ByteReader, ByteWriter};

/// A larger run is split, unless it has only one item.
pub(super) const RUN_BYTES_MAX: usize = 512;

/// A branch with more children is split.
const CHILDREN_MAX: usize = 32;

/// Marks an item whose length is in the next four bytes.
const LONG_ITEM_TAG: u8 = u8::MAX;

/// Marks a repeated item. A six-byte count follows, and then the item with its length.
const REPEAT_TAG: u8 = LONG_ITEM_TAG - 1;

/// Longer items are never packed with a count, so that the work per item is either small or
/// proportional to its packed size.
pub const REPEATED_BYTES_MAX: usize = 32;

/// The maximum length of a sequence: 2⁴⁷ - 1 on a 64-bit target, so any repeat count fits in the
/// six bytes after `REPEAT_TAG`.
pub const ITEMS_MAX: usize = usize::MAX >> 17;

/// An item and its count. The count may exceed 1 only if the item has at most
/// [`REPEATED_BYTES_MAX`] bytes.
pub type RepeatedItem<'a> = (&'a [u8], usize);

/// A sequence of byte strings.
#[derive(Clone, Debug, Default)]
pub struct Items {
    count: usize,
    /// The packed size of all items, in bytes.
    size: usize,
    node: Node,
}

#[derive(Clone, Debug)]
enum Node {
    Run(Vec<u8>),
    /// Each child with its item count, so that a search dereferences only one child.
    Branch(Vec<(usize, Arc<Items>)>),
}

impl Default for Node {
    fn default() -> Self {
        Self::Run(Vec::new())
    }
}

/// Appends an item with its count and length.
pub(super) fn pack(out: &mut Vec<u8>, item: &[u8], times: usize) {
    if times > 1 {
        out.push(REPEAT_TAG);
        out.extend_from_slice(&(times as u64).to_le_bytes()[..6]);
    }

    match u8::try_from(item.len()) {
        Ok(length) if length < REPEAT_TAG => out.push(length),
        _ => {
            out.push(LONG_ITEM_TAG);
            out.write_u32(item.len() as u32);
        }
    }
    out.extend_from_slice(item);
}

/// Consumes one packed item from the front of `bytes`.
pub(super) fn unpack<'a>(bytes: &mut &'a [u8]) -> Option<RepeatedItem<'a>> {
    let (length, times) = match *bytes.split_off_first()? {
        LONG_ITEM_TAG => (bytes.read_u32()? as usize, 1),
        REPEAT_TAG => {
            let [a, b, c, d, e, f, length] = bytes.read_array()?;
            let times = u64::from_le_bytes([a, b, c, d, e, f, 0, 0]) as usize;
            if times <= 1 || usize::from(length) > REPEATED_BYTES_MAX {
                return None;
            }
            (length.into(), times)
        }
        length => (length.into(), 1),
    };
    Some((bytes.split_off(..length)?, times))
}

/// Returns the number of packed items, or `None` if they are malformed or exceed [`ITEMS_MAX`].
pub(super) fn count_packed(mut bytes: &[u8]) -> Option<usize> {
    let mut count = 0;
    while !bytes.is_empty() {
        let (_, times) = unpack(&mut bytes)?;
        count += times;
        if count > ITEMS_MAX {
            return None;
        }
    }
    Some(count)
}

/// Returns the packed bytes from the item at `index` onwards, and how many repetitions of that item
/// precede `index`.
fn seek(mut bytes: &[u8], mut index: usize) -> (&[u8], usize) {
    while index > 0 {
        let from = bytes;
        match unpack(&mut bytes) {
            Some((_, times)) if times <= index => index -= times,
            Some(_) => return (from, index),
            None => break,
        }
    }
    (bytes, 0)
}

/// Returns the byte offset of the item at `index`. If `index` falls within a repeated item, the
/// repetition is first split in two.
fn split_at_index(bytes: &mut Vec<u8>, index: usize) -> usize {
    let (mut rest, before) = seek(bytes, index);
    let from = bytes.len() - rest.len();
    let Some((item, times)) = unpack(&mut rest).filter(|_| before > 0) else { return from };
    let to = bytes.len() - rest.len();

    let mut parts = Vec::new();
    pack(&mut parts, item, before);
    let offset = from + parts.len();
    pack(&mut parts, item, times - before);
    bytes.splice(from..to, parts);
    offset
}

impl Items {
    /// Builds a sequence from packed items. Returns `None` if they are malformed.
    pub(super) fn from_packed(mut bytes: &[u8]) -> Option<Self> {
        let count = count_packed(bytes)?;
        if bytes.len() <= RUN_BYTES_MAX {
            return Some(Self { count, size: bytes.len(), node: Node::Run(bytes.to_vec()) });
        }

        // Split the bytes into runs, and build the tree bottom-up.
        let mut level = Vec::new();
        while !bytes.is_empty() {
            let run = bytes;
            let mut count = 0;
            let mut size = 0;
            while let Some((_, times)) = unpack(&mut bytes)
                && (size == 0 || run.len() - bytes.len() <= RUN_BYTES_MAX)
            {
                count += times;
                size = run.len() - bytes.len();
            }
            bytes = &run[size..];
            level.push(Self { count, size, node: Node::Run(run[..size].to_vec()) }.into_child());
        }

        while level.len() > CHILDREN_MAX {
            level = level
                .chunks(CHILDREN_MAX)
                .map(|children| Self::from_children(children.to_vec()).into_child())
                .collect();
        }
        Some(Self::from_children(level))
    }

    /// Converts the sequence to a form whose clones copy no item bytes.
    pub(super) fn into_shared(self) -> Self {
        match self.node {
            Node::Run(_) => Self::from_children(vec![self.into_child()]),
            Node::Branch(_) => self,
        }
    }

    /// Returns the number of items, counting every repetition.
    pub fn len(&self) -> usize {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the packed size of all items, in bytes.
    pub fn size(&self) -> usize {
        self.size
    }

    pub fn get(&self, index: usize) -> Option<&[u8]> {
        let (mut run, _) = self.run_from(index);
        unpack(&mut run).map(|(item, _)| item)
    }

    /// Returns the items in `range`, which is clamped to the sequence.
    pub fn range(&self, range: Range<usize>) -> impl ExactSizeIterator<Item = &[u8]> {
        let mut run = &[][..];
        let mut item = &[][..];
        let mut repeats_left = 0;
        (range.start..range.end.min(self.count)).map(move |index| {
            if repeats_left == 0 {
                let mut before = 0;
                if run.is_empty() {
                    (run, before) = self.run_from(index);
                }
                (item, repeats_left) = unpack(&mut run).unwrap_or((&[], 1));
                repeats_left -= before;
            }
            repeats_left -= 1;
            item
        })
    }

    /// Returns the first index in the range whose item fails `is_before`. All items that satisfy
    /// the predicate must come first in the range.
    pub fn partition_point(
        &self,
        Range { mut start, mut end }: Range<usize>,
        mut is_before: impl FnMut(&[u8]) -> bool,
    ) -> usize {
        // Within a run, a linear scan is faster than repeated lookups.
        while end.saturating_sub(start) > 16 {
            let middle = start + (end - start) / 2;
            if self.get(middle).is_some_and(&mut is_before) {
                start = middle + 1;
            } else {
                end = middle;
            }
        }

        start + self.range(start..end).take_while(|item| is_before(item)).count()
    }

    /// Replaces the items in `range`, which is clamped to the sequence.
    pub fn splice<'a>(&mut self, range: Range<usize>, items: impl IntoIterator<Item = &'a [u8]>) {
        self.splice_repeated(range, items.into_iter().map(|item| (item, 1)));
    }

    /// Like [`Items::splice`], for items with counts.
    pub fn splice_repeated<'a>(
        &mut self,
        range: Range<usize>,
        items: impl IntoIterator<Item = RepeatedItem<'a>>,
    ) {
        let start = range.start.min(self.count);
        self.remove(start..range.end.clamp(start, self.count));

        // The removal may have left the root with a single child.
        while let Node::Branch(children) = &mut self.node
            && children.len() <= 1
        {
            *self = children.pop().map(|(_, only)| Arc::unwrap_or_clone(only)).unwrap_or_default();
        }

        let mut index = start;
        for (item, times) in items {
            self.insert(index, item, times);
            index += times;
        }
    }

    /// Appends all items to `out` in packed form.
    pub(super) fn pack_all(&self, out: &mut Vec<u8>) {
        match &self.node {
            Node::Run(bytes) => out.extend_from_slice(bytes),
            Node::Branch(children) => {
                for (_, child) in children {
                    child.pack_all(out);
                }
            }
        }
    }

    /// Finds the run that contains `index`, and returns the result of [`seek`] on it.
    fn run_from(&self, mut index: usize) -> (&[u8], usize) {
        match &self.node {
            Node::Run(bytes) => seek(bytes, index),
            Node::Branch(children) => {
                for (count, child) in children {
                    match index.checked_sub(*count) {
                        Some(rest) => index = rest,
                        None => return child.run_from(index),
                    }
                }
                (&[], 0)
            }
        }
    }

    fn insert(&mut self, index: usize, item: &[u8], times: usize) {
        if let Some(right) = self.insert_below(index, item, times) {
            *self =
                Self::from_children(vec![core::mem::take(self).into_child(), right.into_child()]);
        }
    }

    /// Inserts into this subtree. Returns the new right sibling if this node was split.
    fn insert_below(&mut self, mut index: usize, item: &[u8], times: usize) -> Option<Self> {
        debug_assert!(index <= self.count, "the index must lie within this subtree");
        self.count += times;

        let right = match &mut self.node {
            Node::Run(bytes) => {
                // Append the item, and then rotate it into place.
                let offset = split_at_index(bytes, index);
                let end = bytes.len();
                if bytes.capacity() <= end + item.len() {
                    // Grow by the item, its header and a little slack, instead of doubling.
                    bytes.reserve_exact(item.len() + 33);
                }
                pack(bytes, item, times);
                self.size = bytes.len();
                bytes[offset..].rotate_right(self.size - end);
                if self.size <= RUN_BYTES_MAX {
                    return None;
                }

                // An append splits off only the new item, so a growing sequence has full runs.
                let target_size = if offset == end { self.size - end } else { self.size / 2 };
                let mut rest = &bytes[..];
                let mut size = self.size;
                let mut count = self.count;
                while size > target_size
                    && let Some((_, times)) = unpack(&mut rest)
                    && !rest.is_empty()
                {
                    size = rest.len();
                    count -= times;
                }
                if size == self.size {
                    return None;
                }

                let right = bytes.split_off(self.size - size);
                bytes.shrink_to_fit();
                Self { count, size, node: Node::Run(right) }
            }
            Node::Branch(children) => {
                let mut position = 0;
                while index > children[position].0 {
                    index -= children[position].0;
                    position += 1;
                }

                let (count, child) = &mut children[position];
                self.size -= child.size;
                let right = Arc::make_mut(child).insert_below(index, item, times);
                self.size += child.size + right.as_ref().map_or(0, Self::size);
                *count = child.count;

                children.insert(position + 1, right?.into_child());
                if children.len() <= CHILDREN_MAX {
                    return None;
                }
                Self::from_children(children.split_off(children.len() / 2))
            }
        };

        self.count -= right.count;
        self.size -= right.size;
        Some(right)
    }

    fn remove(&mut self, range: Range<usize>) {
        debug_assert!(range.end <= self.count, "the range must lie within this subtree");
        if range.is_empty() {
            return;
        }

        self.count -= range.len();
        match &mut self.node {
            Node::Run(bytes) => {
                let from = split_at_index(bytes, range.start);
                let to = split_at_index(bytes, range.end);
                bytes.drain(from..to);
                self.size = bytes.len();
                // Shrink only a mostly empty buffer, so that small removals do not reallocate.
                if bytes.capacity() > 2 * self.size + 128 {
                    bytes.shrink_to_fit();
                }
            }
            Node::Branch(children) => {
                let mut first = 0;
                children.retain_mut(|(count, child)| {
                    let within = |index: usize| index.saturating_sub(first).min(*count);
                    let part = within(range.start)..within(range.end);
                    first += *count;
                    *count -= part.len();
                    if !part.is_empty() {
                        self.size -= child.size;
                        if *count > 0 {
                            Arc::make_mut(child).remove(part);
                            self.size += child.size;
                        }
                    }
                    *count > 0
                });

                children.dedup_by(|(_, right), (count, left)| {
                    let is_merged = Self::merge(left, right);
                    *count = left.count;
                    is_merged
                });
            }
        }
    }

    /// Appends `right` to `left` if both are small, so that removals do not leave a sparse tree.
    /// Returns whether the nodes were merged.
    fn merge(left: &mut Arc<Self>, right: &Self) -> bool {
        let fits = match (&left.node, &right.node) {
            (Node::Branch(one), Node::Branch(other)) => one.len() + other.len() <= CHILDREN_MAX / 2,
            _ => left.size + right.size <= RUN_BYTES_MAX * 3 / 4,
        };
        if !fits {
            return false;
        }

        let left = Arc::make_mut(left);
        match (&mut left.node, &right.node) {
            (Node::Run(one), Node::Run(other)) => *one = [&one[..], other].concat(),
            (Node::Branch(one), Node::Branch(other)) => one.extend_from_slice(other),
            _ => return false,
        }
        left.count += right.count;
        left.size += right.size;
        true
    }

    fn into_child(self) -> (usize, Arc<Self>) {
        (self.count, Arc::new(self))
    }

    fn from_children(children: Vec<(usize, Arc<Self>)>) -> Self {
        let count = children.iter().map(|(count, _)| count).sum();
        let size = children.iter().map(|(_, child)| child.size).sum();
        Self { count, size, node: Node::Branch(children) }
    }
}

#[cfg(all(test, not(table_model)))]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn runs(items: &Items) -> usize {
        match &items.node {
            Node::Run(_) => 1,
            Node::Branch(children) => children.iter().map(|(_, child)| runs(child)).sum(),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn items_change_as_a_vector_does_and_clones_stay(
            // At the maximum size, the tree has three levels of branches.
            first in prop_oneof![4 => Just(0), 4 => 0..200_usize, 1 => 2000..2200_usize],
            steps in vec((0..300_usize, prop_oneof![4 => 0..3_usize, 1 => 0..200_usize],
                vec((any::<u8>(), prop_oneof![9 => 0..20_usize, 1 => 252..258_usize],
                    prop_oneof![4 => Just(1), 1 => 2..9_usize]), 0..30)), 1..40),
        ) {
            let (mut items, mut model, mut packed) = (Items::default(), Vec::<Vec<u8>>::new(), Vec::new());
            model.extend((0..first).map(|number| vec![number as u8; 250]));
            items.splice(0..0, model.iter().map(Vec::as_slice));
            items.pack_all(&mut packed);
            let stretch = 1 + first / 300;
            for (at, removed, new) in steps {
                let at = at * stretch;
                let removed = removed * stretch;
                let new: Vec<_> = (new.into_iter())
                    .map(|(byte, length, times)| (vec![byte; length], if length < 20 { times } else { 1 }))
                    .collect();
                let before = (items.clone(), model.clone());
                // A replica that has restarted has a tree of another shape.
                let (mut replica, mut others) = (Items::from_packed(&packed).unwrap(), Vec::new());
                for items in [&mut items, &mut replica] {
                    items.splice_repeated(at..at + removed, new.iter().map(|(item, times)| (&item[..], *times)));
                }
                let new = new.into_iter().flat_map(|(item, times)| vec![item; times]);
                model.splice(at.min(model.len())..(at + removed).min(model.len()), new);
                packed.clear();
                items.pack_all(&mut packed);
                replica.pack_all(&mut others);
                prop_assert_eq!(&others, &packed);
                prop_assert_eq!((items.len(), items.size()), (model.len(), packed.len()));
                prop_assert_eq!(items.get(at), model.get(at).map(|item| &item[..]));
                prop_assert!(items.range(at..at + 9).eq(model.iter().skip(at).take(9)));
                prop_assert!(Items::from_packed(&packed).unwrap().range(0..usize::MAX).eq(&model));
                prop_assert!(before.0.range(0..usize::MAX).eq(&before.1));
            }
        }
    }

    #[test]
    fn counts_that_no_sequence_has_are_refused() {
        let packed = |items: &[RepeatedItem<'_>]| {
            let mut bytes = Vec::new();
            items.iter().for_each(|(item, times)| pack(&mut bytes, item, *times));
            count_packed(&bytes)
        };
        assert_eq!(packed(&[(b"a", ITEMS_MAX - 1), (b"b", 1)]), Some(ITEMS_MAX));
        assert_eq!(packed(&[(b"a", ITEMS_MAX), (b"b", 1)]), None);
        assert_eq!(packed(&[(&[0; REPEATED_BYTES_MAX + 1], 2)]), None);
        assert_eq!(count_packed(&[REPEAT_TAG, 0, 0, 0, 0, 0, 0, 0]), None);
    }

    #[test]
    fn a_thinned_sequence_has_few_runs_and_can_be_searched() {
        let mut items = Items::default();
        (0..5000_u32).for_each(|at| items.splice(9999..9999, [&at.to_be_bytes().repeat(6)[..]]));
        (0..250).for_each(|at| (0..19).for_each(|_| items.splice(at + 1..at + 2, [])));
        assert!(runs(&items) < 250 / 4, "{}", runs(&items));
        for number in 0..5000_u32 {
            let found = items.partition_point(0..250, |item| item < &number.to_be_bytes()[..]);
            assert_eq!(found, number.div_ceil(20) as usize);
        }
    }
}
