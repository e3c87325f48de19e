//! Counter keys: 128-bit keyed hashes (SipHash-1-3) of everything that identifies a counter.
//!
//! Clients choose attribute values, so the hash has a secret seed to resist chosen collisions. Keys
//! appear in log entries and snapshots, so the hash must never change.

use alloc::vec::Vec;
use core::hash::Hasher;

use super::sip::Sip;

/// The secret from which all keys derive, generated randomly once per instance or cluster.
#[derive(Clone, Copy)]
pub struct Seed(Sip);

impl core::fmt::Debug for Seed {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str("Seed(secret)")
    }
}

impl Seed {
    pub const fn new(bytes: [u8; 16]) -> Self {
        Self(Sip::new(bytes))
    }
}

/// The 128-bit hash that identifies a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// Selects the shard and the home slot, and is compared first.
    pub(super) high: u64,
    pub(super) low: u64,
}

impl Key {
    /// A placeholder for charges that need no counter.
    pub const NONE: Self = Self { high: 0, low: 0 };

    /// Returns the key as snapshots store it, with the high half first.
    pub const fn to_words(self) -> [u64; 2] {
        [self.high, self.low]
    }

    /// Returns the low half, which is independent of the counter's slot. Use it only where a
    /// collision cannot corrupt a count.
    #[inline]
    pub const fn short(self) -> u64 {
        self.low
    }

    pub const fn from_words([high, low]: [u64; 2]) -> Self {
        Self { high, low }
    }
}

/// A hasher that returns the last word of a [`Key`], which is already a keyed hash.
#[derive(Default)]
pub struct LastWordHasher(u64);

impl Hasher for LastWordHasher {
    fn write(&mut self, _: &[u8]) {}

    #[inline]
    fn write_u64(&mut self, word: u64) {
        self.0 = word;
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}

/// A namespace of counters that differ only in their attribute values.
///
/// The namespace, API, limit, window, kind and attribute names are hashed once into a derived seed,
/// so that a check hashes only the values. Two key spaces never share a counter.
#[derive(Clone, Copy)]
pub struct KeySpace(Seed);

impl KeySpace {
    pub fn derive<'a>(seed: &Seed, parts: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let key = hash(seed, parts);
        let bytes = (u128::from(key.low) << 64) | u128::from(key.high);
        Self(Seed::new(bytes.to_le_bytes()))
    }

    /// Hashes a single value. No length prefix is needed, because all keys of a space have the same
    /// number of attributes.
    #[inline]
    pub fn key_of_one(&self, value: &[u8]) -> Key {
        finish(&self.0, value)
    }

    /// Hashes attribute values, which must be in the limit's order.
    #[inline]
    pub fn key<'a>(&self, values: impl IntoIterator<Item = &'a [u8]>) -> Key {
        hash(&self.0, values)
    }
}

/// A hash of attribute values, shared by all limits that count by the same attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValuesHash {
    high: u64,
    low: u64,
}

impl ValuesHash {
    /// Returns the high half, which must stay secret, and the low half, which may be shown.
    pub const fn to_words(self) -> [u64; 2] {
        [self.high, self.low]
    }

    pub const fn from_words([high, low]: [u64; 2]) -> Self {
        Self { high, low }
    }
}

/// The key namespace of one limit of a policy.
///
/// Unlike in a [`KeySpace`], a key is the [`ValuesHash`] XOR a per-limit mask, so limits that count
/// by the same attributes share one hash computation. Never reveal these keys to callers: two keys
/// for the same values expose the difference between the masks.
#[derive(Clone, Copy)]
pub struct LimitSpace {
    subjects: Seed,
    mask: KeyMask,
}

/// The per-limit value that turns a [`ValuesHash`] into a [`Key`]. It is as secret as the seed, and
/// makes collisions no easier to find.
#[derive(Clone, Copy)]
pub struct KeyMask(Key);

impl KeyMask {
    #[inline]
    pub fn key(self, subject: ValuesHash) -> Key {
        Key { high: subject.high ^ self.0.high, low: subject.low ^ self.0.low }
    }
}

impl LimitSpace {
    pub fn derive<'a>(seed: &Seed, parts: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let KeySpace(subjects) = KeySpace::derive(seed, [&b"subject"[..]]);
        Self { subjects, mask: KeyMask(hash(seed, parts)) }
    }

    /// Hashes a single value. See [`KeySpace::key_of_one`] for why there is no length prefix.
    #[inline]
    pub fn hash_one(&self, value: &[u8]) -> ValuesHash {
        let (high, low) = self.subjects.0.hash(value);
        ValuesHash { high, low }
    }

    /// Hashes attribute values, which must be in the limit's order.
    #[inline]
    pub fn hash_values<'a>(&self, values: impl IntoIterator<Item = &'a [u8]>) -> ValuesHash {
        let Key { high, low } = hash(&self.subjects, values);
        ValuesHash { high, low }
    }

    #[inline]
    pub fn key(&self, subject: ValuesHash) -> Key {
        self.mask.key(subject)
    }

    /// Inverts [`Self::key`].
    pub fn values_hash(&self, key: Key) -> ValuesHash {
        ValuesHash::from_words(self.key(ValuesHash::from_words(key.to_words())).to_words())
    }

    pub fn mask(&self) -> KeyMask {
        self.mask
    }
}

/// Inputs up to this size, including length prefixes, are hashed without allocating.
const SHORT_BYTES: usize = 128;

/// Hashes `parts`. Each is prefixed with its length, so that the encoding is unambiguous.
#[inline]
fn hash<'a>(seed: &Seed, parts: impl IntoIterator<Item = &'a [u8]>) -> Key {
    let mut short = [0; SHORT_BYTES];
    let mut len = 0;
    let mut parts = parts.into_iter();
    while let Some(part) = parts.next() {
        let Some(target) = short.get_mut(len..len + 4 + part.len()) else {
            return hash_long(seed, &short[..len], part, parts);
        };

        let (length, content) = target.split_at_mut(4);
        // The cast cannot truncate, because values are at most a kilobyte long.
        length.copy_from_slice(&(part.len() as u32).to_le_bytes());
        copy_short(content, part);
        len += 4 + part.len();
    }
    finish(seed, &short[..len])
}

/// Copies between slices of equal length, avoiding a call to `memcpy` for up to 8 bytes.
#[inline]
fn copy_short(to: &mut [u8], from: &[u8]) {
    if let Some(to) = to.first_chunk_mut::<8>()
        && let Some(from) = from.first_chunk::<8>()
    {
        *to = *from;
    }

    // 8 if a whole word was copied above, and otherwise 0.
    let copied = from.len().min(8) & 8;
    if copied == from.len() {
        return;
    }
    if copied == 0 {
        for (to, from) in to.iter_mut().zip(from) {
            *to = *from;
        }
    } else {
        to[copied..].copy_from_slice(&from[copied..]);
    }
}

/// Continues `hash` on the heap. `front` is the encoding of the parts before `part`.
#[cold]
fn hash_long<'a>(
    seed: &Seed,
    front: &[u8],
    part: &'a [u8],
    parts: impl Iterator<Item = &'a [u8]>,
) -> Key {
    let mut bytes = Vec::from(front);
    for part in core::iter::once(part).chain(parts) {
        bytes.extend_from_slice(&(part.len() as u32).to_le_bytes());
        bytes.extend_from_slice(part);
    }
    finish(seed, &bytes)
}

#[inline]
fn finish(seed: &Seed, bytes: &[u8]) -> Key {
    let (high, low) = seed.0.hash(bytes);
    Key { high, low }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_split_into_parts_changes_the_key() {
        let space = KeySpace::derive(&Seed::new([7; 16]), [&b"media"[..], b"images_post"]);
        assert_ne!(space.key([&b"ab"[..], b"c"]), space.key([&b"a"[..], b"bc"]));
        assert_ne!(space.key([&b"ab"[..]]), space.key([&b"ab"[..], b""]));
        assert_eq!(space.key([&b"t1"[..]]), space.key([&b"t1"[..]]));
    }

    #[test]
    fn long_parts_are_hashed_like_short_ones() {
        let space = KeySpace::derive(&Seed::new([7; 16]), [&b"media"[..]]);
        let long = [b'x'; 300];
        assert_ne!(space.key([&long[..]]), space.key([&long[..299]]));
        assert_ne!(space.key([&long[..150], &long[150..]]), space.key([&long[..]]));
        assert_ne!(space.key([&b"a"[..], &long[..]]), space.key([&b"b"[..], &long[..]]));
        assert_eq!(space.key([&b"a"[..], &long[..]]), space.key([&b"a"[..], &long[..]]));
    }

    #[test]
    fn limits_share_the_hash_of_values_but_no_keys() {
        let seed = Seed::new([7; 16]);
        let day = LimitSpace::derive(&seed, [&b"day"[..]]);
        let month = LimitSpace::derive(&seed, [&b"month"[..]]);
        let other = LimitSpace::derive(&Seed::new([8; 16]), [&b"day"[..]]);
        let (one, two) = (day.hash_one(b"t1"), day.hash_values([&b"t"[..], b"1"]));
        assert_eq!(one, month.hash_one(b"t1"));
        assert_ne!(one, other.hash_one(b"t1"));
        assert_ne!(one, two);
        assert_ne!(day.key(one), month.key(one));
        assert_ne!(day.key(one), day.key(two));
        assert_ne!(day.key(one).to_words(), [one.high, one.low], "a key is not its subject");
    }

    #[test]
    fn different_spaces_and_seeds_share_no_keys() {
        let seed = Seed::new([7; 16]);
        let images = KeySpace::derive(&seed, [&b"images"[..]]);
        let videos = KeySpace::derive(&seed, [&b"videos"[..]]);
        let other = KeySpace::derive(&Seed::new([8; 16]), [&b"images"[..]]);
        assert_ne!(images.key([&b"t1"[..]]), videos.key([&b"t1"[..]]));
        assert_ne!(images.key([&b"t1"[..]]), other.key([&b"t1"[..]]));
    }
}
