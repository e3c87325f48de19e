//! A sequence of byte strings. Every value of the store is one, whatever its kind.
//!
//! A short sequence is one run of packed bytes. A long one is a tree of such runs, whose clones share
//! all that has not changed. So a change costs about the same, however long the sequence is.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;

/// A run with more bytes is split, unless it has only one item.
pub(super) const RUN_BYTES_MAX: usize = if cfg!(test) { 96 } else { 512 };

/// A branch with more children is split.
const CHILDREN_MAX: usize = if cfg!(test) { 4 } else { 32 };

/// An item of this length or more has its length in the next four bytes.
const LONG: u8 = u8::MAX;

/// A sequence of byte strings.
#[derive(Clone, Debug, Default)]
pub struct Items {
    count: usize,
    /// The length of all items when they are packed.
    size: usize,
    node: Node,
}

#[derive(Clone, Debug)]
enum Node {
    Run(Vec<u8>),
    /// Each child with its count, so that a search reads no child but the right one.
    Branch(Vec<(usize, Arc<Items>)>),
}

impl Default for Node {
    fn default() -> Self {
        Self::Run(Vec::new())
    }
}

/// Appends an item with its length.
pub(super) fn pack(out: &mut Vec<u8>, item: &[u8]) {
    match u8::try_from(item.len()) {
        Ok(length) if length < LONG => out.push(length),
        _ => {
            out.push(LONG);
            out.extend((item.len() as u32).to_le_bytes());
        }
    }
    out.extend_from_slice(item);
}

/// Takes an item from the front of packed bytes.
pub(super) fn unpack<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = match *bytes.split_off_first()? {
        LONG => u32::from_le_bytes(bytes.split_off(..4)?.try_into().ok()?) as usize,
        length => length.into(),
    };
    bytes.split_off(..length)
}

/// What comes after the first `count` items.
fn skip(mut bytes: &[u8], count: usize) -> &[u8] {
    (0..count).for_each(|_| _ = unpack(&mut bytes));
    bytes
}

impl Items {
    /// The sequence of packed items. `None`: the bytes end within an item.
    pub(super) fn of_packed(mut bytes: &[u8]) -> Option<Self> {
        let (all, mut items) = (bytes, Self::default());
        while !bytes.is_empty() {
            let item = unpack(&mut bytes)?;
            if all.len() > RUN_BYTES_MAX {
                items.insert(items.count, item);
            } else {
                items.count += 1;
            }
        }
        if all.len() <= RUN_BYTES_MAX {
            (items.size, items.node) = (all.len(), Node::Run(all.to_vec()));
        }
        Some(items)
    }

    /// The number of items.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The bytes of all items, with their lengths.
    pub fn size(&self) -> usize {
        self.size
    }

    /// The item at an index.
    pub fn get(&self, index: usize) -> Option<&[u8]> {
        unpack(&mut self.run_from(index))
    }

    /// The items in a range, as far as they exist.
    pub fn range(&self, range: Range<usize>) -> impl ExactSizeIterator<Item = &[u8]> {
        let mut run = &[][..];
        (range.start..range.end.min(self.count)).map(move |index| {
            if run.is_empty() {
                run = self.run_from(index);
            }
            unpack(&mut run).unwrap_or_default()
        })
    }

    /// The first index in a range whose item is not `is_before`. The range must have those first.
    pub fn partition_point(
        &self,
        Range { mut start, mut end }: Range<usize>,
        mut is_before: impl FnMut(&[u8]) -> bool,
    ) -> usize {
        // Within a run, reading on is quicker than beginning again.
        while end.saturating_sub(start) > 16 {
            let middle = start + (end - start) / 2;
            match self.get(middle).is_some_and(&mut is_before) {
                true => start = middle + 1,
                false => end = middle,
            }
        }
        start + self.range(start..end).take_while(|item| is_before(item)).count()
    }

    /// Replaces the items in a range, as far as they exist, by others.
    pub fn splice<'a>(&mut self, range: Range<usize>, items: impl IntoIterator<Item = &'a [u8]>) {
        let start = range.start.min(self.count);
        self.remove(start..range.end.clamp(start, self.count));
        while let Node::Branch(children) = &mut self.node
            && children.len() <= 1
        {
            *self = children.pop().map(|(_, only)| Arc::unwrap_or_clone(only)).unwrap_or_default();
        }
        (start..).zip(items).for_each(|(index, item)| self.insert(index, item));
    }

    /// Appends all items, packed.
    pub(super) fn pack_all(&self, out: &mut Vec<u8>) {
        match &self.node {
            Node::Run(bytes) => out.extend_from_slice(bytes),
            Node::Branch(children) => children.iter().for_each(|(_, child)| child.pack_all(out)),
        }
    }

    /// The rest of the run that has an index, from that item on.
    fn run_from(&self, mut index: usize) -> &[u8] {
        match &self.node {
            Node::Run(bytes) => skip(bytes, index.min(self.count)),
            Node::Branch(children) => {
                for (count, child) in children {
                    match index.checked_sub(*count) {
                        Some(rest) => index = rest,
                        None => return child.run_from(index),
                    }
                }
                &[]
            }
        }
    }

    fn insert(&mut self, index: usize, item: &[u8]) {
        if let Some(right) = self.insert_below(index, item) {
            *self = Self::of_children(vec![core::mem::take(self).counted(), right.counted()]);
        }
    }

    /// Returns the right part, if this node had to be split.
    fn insert_below(&mut self, mut index: usize, item: &[u8]) -> Option<Self> {
        let size = item.len() + if item.len() < LONG.into() { 1 } else { 5 };
        (self.count, self.size) = (self.count + 1, self.size + size);
        let right = match &mut self.node {
            Node::Run(bytes) => {
                let at = bytes.len() - skip(bytes, index).len();
                if bytes.capacity() < self.size {
                    bytes.reserve_exact(size + 32);
                }
                pack(bytes, item);
                bytes[at..].rotate_right(size);
                if self.size <= RUN_BYTES_MAX || self.count == 1 {
                    return None;
                }
                // A sequence that grows at its end leaves full runs behind.
                let left = if index + 1 == self.count { index } else { self.count / 2 };
                let right = bytes.split_off(bytes.len() - skip(bytes, left).len());
                bytes.shrink_to_fit();
                Self { count: self.count - left, size: right.len(), node: Node::Run(right) }
            }
            Node::Branch(children) => {
                let mut at = 0;
                while index > children[at].0 {
                    (index, at) = (index - children[at].0, at + 1);
                }
                let (count, child) = &mut children[at];
                let right = Arc::make_mut(child).insert_below(index, item);
                *count = child.count;
                children.insert(at + 1, right?.counted());
                if children.len() <= CHILDREN_MAX {
                    return None;
                }
                Self::of_children(children.split_off(children.len() / 2))
            }
        };
        (self.count, self.size) = (self.count - right.count, self.size - right.size);
        Some(right)
    }

    fn remove(&mut self, range: Range<usize>) {
        if range.is_empty() {
            return;
        }
        self.count -= range.len();
        match &mut self.node {
            Node::Run(bytes) => {
                let [from, to] = [range.start, range.end].map(|at| skip(bytes, at).len());
                bytes.drain(self.size - from..self.size - to);
                self.size = bytes.len();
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

    /// Appends a node to its neighbour if both are small, so that removals leave no sparse tree.
    fn merge(left: &mut Arc<Self>, right: &Self) -> bool {
        let fits = match (&left.node, &right.node) {
            (Node::Branch(one), Node::Branch(other)) => one.len() + other.len() <= CHILDREN_MAX / 2,
            _ => left.size + right.size <= RUN_BYTES_MAX * 3 / 4,
        };
        if fits {
            let left = Arc::make_mut(left);
            match (&mut left.node, &right.node) {
                (Node::Run(one), Node::Run(other)) => *one = [&one[..], other].concat(),
                (Node::Branch(one), Node::Branch(other)) => one.extend_from_slice(other),
                _ => return false,
            }
            (left.count, left.size) = (left.count + right.count, left.size + right.size);
        }
        fits
    }

    fn counted(self) -> (usize, Arc<Self>) {
        (self.count, Arc::new(self))
    }

    fn of_children(children: Vec<(usize, Arc<Self>)>) -> Self {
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
            steps in vec((0..300_usize, prop_oneof![4 => 0..3_usize, 1 => 0..200_usize],
                vec((any::<u8>(), prop_oneof![9 => 0..20_usize, 1 => 253..258_usize]), 0..30)), 1..40),
        ) {
            let (mut items, mut model) = (Items::default(), Vec::<Vec<u8>>::new());
            for (at, removed, new) in steps {
                let new: Vec<_> = new.into_iter().map(|(byte, length)| vec![byte; length]).collect();
                let before = (items.clone(), model.clone());
                items.splice(at..at + removed, new.iter().map(|item| &item[..]));
                model.splice(at.min(model.len())..(at + removed).min(model.len()), new);
                let mut packed = Vec::new();
                items.pack_all(&mut packed);
                prop_assert_eq!((items.len(), items.size()), (model.len(), packed.len()));
                prop_assert_eq!(items.get(at), model.get(at).map(|item| &item[..]));
                prop_assert!(items.range(at..at + 9).eq(model.iter().skip(at).take(9)));
                prop_assert!(Items::of_packed(&packed).unwrap().range(0..usize::MAX).eq(&model));
                prop_assert!(before.0.range(0..usize::MAX).eq(&before.1));
            }
        }
    }

    #[test]
    fn a_thinned_sequence_has_few_runs_and_can_be_searched() {
        let mut items = Items::default();
        (0..5000_u32).for_each(|at| items.splice(9999..9999, [&at.to_be_bytes()[..]]));
        (0..250).for_each(|at| (0..19).for_each(|_| items.splice(at + 1..at + 2, [])));
        assert!(runs(&items) < 250 / 4, "{}", runs(&items));
        for number in 0..5000_u32 {
            let found = items.partition_point(0..250, |item| item < &number.to_be_bytes()[..]);
            assert_eq!(found, number.div_ceil(20) as usize);
        }
    }
}
