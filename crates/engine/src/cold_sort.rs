//! Sorting for code that no check runs.
//!
//! The standard library compiles some 8 KB of code for each place that sorts. Here all places share
//! one copy, which sorts positions. That allocates and is slower, so hot code and long lists use
//! `sort`.

use core::cmp::Ordering;

/// Stable sorts, with the same results as `sort`, `sort_by` and `sort_by_key`.
pub trait ColdSort<T> {
    /// Sorts by a comparison.
    fn cold_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Sorts by a key, which is computed for each comparison.
    fn cold_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.cold_sort_by(|one, other| key(one).cmp(&key(other)));
    }

    /// Sorts by the items' own order.
    fn cold_sort(&mut self)
    where
        T: Ord,
    {
        self.cold_sort_by(T::cmp);
    }
}

impl<T> ColdSort<T> for [T] {
    fn cold_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        if self.len() < 2 {
            return;
        }
        let sources =
            sorted_indexes(self.len(), &mut |one, other| compare(&self[one], &self[other]));
        apply_permutation(sources, &mut |one, other| self.swap(one, other));
    }
}

/// For each position of the sorted list, the position at which its item is now.
fn sorted_indexes(length: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut sources: Vec<usize> = (0..length).collect();
    sources.sort_by(|one, other| compare(*one, *other));
    sources
}

/// Brings each item from its source to its position, one cycle of the permutation at a time.
fn apply_permutation(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut position = start;
        loop {
            // A position that is its own source is done.
            let source = core::mem::replace(&mut sources[position], position);
            if source == start {
                break;
            }
            swap(position, source);
            position = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_sorts_as_the_stable_sort_of_std(mut items in vec((0..9_u8, any::<u16>()), 0..99)) {
            let mut expected = items.clone();
            expected.sort_by_key(|item| item.0);
            items.cold_sort_by_key(|item| item.0);
            prop_assert_eq!(&items, &expected);

            expected.sort_unstable();
            items.cold_sort();
            prop_assert_eq!(items, expected);
        }
    }
}
