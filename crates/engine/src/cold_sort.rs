//! A stable sort for cold paths that keeps the binary small.
//!
//! The standard sort compiles to about 8 KB at each call site. This one sorts indexes through a
//! `dyn` comparator, so all callers share one copy. It allocates and is slower, so use `sort` in
//! checks and for long lists.

use core::cmp::Ordering;

/// Stable sorts with the same results as `sort`, `sort_by` and `sort_by_key`.
pub trait ColdSort<T> {
    fn cold_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    fn cold_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.cold_sort_by(|one, other| key(one).cmp(&key(other)));
    }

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

/// Returns, for each position in sorted order, the index of the element that belongs there.
fn sorted_indexes(length: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut sources: Vec<usize> = (0..length).collect();
    sources.sort_by(|one, other| compare(*one, *other));
    sources
}

/// Moves the element at `sources[i]` to position `i`, one cycle at a time.
fn apply_permutation(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut position = start;
        loop {
            // Mark the position as done by making it its own source.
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
