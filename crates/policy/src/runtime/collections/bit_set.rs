//! Bit sets of small ids, such as route sets and tiers.

use std::sync::Arc;

/// An immutable set of ids. Clones share their memory.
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

    pub(crate) fn from_words(words: impl IntoIterator<Item = u64>) -> Self {
        let mut words: Vec<u64> = words.into_iter().collect();
        // Drop trailing zero words, which every request would otherwise scan.
        while words.pop_if(|last| *last == 0).is_some() {}
        Self(words.into())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(crate) fn contains(&self, id: u16) -> bool {
        has_bit(id, &self.0)
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = u16> {
        ids_of(self.0.iter().copied())
    }

    pub(crate) fn words(&self) -> &[u64] {
        &self.0
    }

    pub(crate) fn intersects(&self, matched: &[u64]) -> bool {
        self.0.iter().zip(matched).any(|(self_word, matched)| self_word & matched != 0)
    }
}

/// Returns the ids of the set bits, in ascending order.
pub(crate) fn ids_of(words: impl Iterator<Item = u64>) -> impl Iterator<Item = u16> {
    let words = words.enumerate().filter(|(_, word)| *word != 0);
    words.flat_map(|(at, mut remaining)| {
        core::iter::from_fn(move || {
            let bit = (remaining != 0).then(|| remaining.trailing_zeros() as usize)?;
            remaining &= remaining - 1;
            Some((at * 64 + bit) as u16)
        })
    })
}

#[inline]
pub(crate) fn has_bit(id: u16, words: &[u64]) -> bool {
    words.get(usize::from(id / 64)).is_some_and(|word| word >> (id % 64) & 1 == 1)
}

/// Sets the bit for `id`. Panics if `words` is too short.
#[inline]
pub(crate) fn set_bit(id: u16, words: &mut [u64]) {
    words[usize::from(id / 64)] |= 1 << (id % 64);
}

pub(crate) fn set_bit_if_in_range(id: u16, words: &mut [u64]) {
    if let Some(word) = words.get_mut(usize::from(id / 64)) {
        *word |= 1 << (id % 64);
    }
}
