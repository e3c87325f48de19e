//! Sets of small numbers, as words of bits.

use std::sync::Arc;

/// A set of small numbers, one bit each: route sets, or tiers. Copies share the bits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BitSet(Arc<[u64]>);

impl BitSet {
    pub(crate) fn new(ids: impl IntoIterator<Item = u16>) -> Self {
        let mut words = Vec::new();
        for id in ids {
            let word = usize::from(id / 64);
            if words.len() <= word {
                words.resize(word + 1, 0);
            }
            set_bit(id, &mut words);
        }
        Self(words.into())
    }

    /// The set with these bits, from number 0.
    pub(crate) fn from_words(words: impl IntoIterator<Item = u64>) -> Self {
        let mut words: Vec<u64> = words.into_iter().collect();
        // Each request looks at every word, so empty words at the end are dropped.
        while words.pop_if(|last| *last == 0).is_some() {}
        Self(words.into())
    }

    /// Whether the set is empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    /// Whether a number is in the set.
    pub(crate) fn contains(&self, id: u16) -> bool {
        has_bit(id, &self.0)
    }

    /// The numbers, in ascending order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = u16> {
        ids_of(self.0.iter().copied())
    }

    /// The bits, from number 0.
    pub(crate) fn words(&self) -> &[u64] {
        &self.0
    }

    /// Whether the sets have a number in common.
    pub(crate) fn intersects(&self, matched: &[u64]) -> bool {
        self.0.iter().zip(matched).any(|(self_word, matched)| self_word & matched != 0)
    }
}

/// The numbers in a set with these bits, in ascending order.
pub(crate) fn ids_of(words: impl Iterator<Item = u64>) -> impl Iterator<Item = u16> {
    let words = words.enumerate().filter(|(_, word)| *word != 0);
    words.flat_map(|(at, mut left)| {
        core::iter::from_fn(move || {
            let bit = (left != 0).then(|| left.trailing_zeros() as usize)?;
            left &= left - 1;
            Some((at * 64 + bit) as u16)
        })
    })
}

/// Whether a number is in the set with these bits.
#[inline]
pub(crate) fn has_bit(id: u16, words: &[u64]) -> bool {
    words.get(usize::from(id / 64)).is_some_and(|word| word >> (id % 64) & 1 == 1)
}

/// Adds a number to a set that has a word for it.
#[inline]
pub(crate) fn set_bit(id: u16, words: &mut [u64]) {
    words[usize::from(id / 64)] |= 1 << (id % 64);
}

/// Adds a number to a set, or does nothing if the set has no word for it.
pub(crate) fn set_bit_if_in_range(id: u16, words: &mut [u64]) {
    if let Some(word) = words.get_mut(usize::from(id / 64)) {
        *word |= 1 << (id % 64);
    }
}
