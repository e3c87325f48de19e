//! Keys. A key addresses one counter. It is a 128-bit keyed hash of everything that distinguishes
//! this counter from others.
//!
//! The hash is SipHash-1-3 with 128 bits of output. Its seed is secret and made once for each
//! instance or cluster, so that nobody outside can choose keys that collide.

use alloc::vec::Vec;

use super::sip::Sip;

/// The secret from which all keys of an instance derive.
#[derive(Clone, Copy)]
pub struct Seed(Sip);

impl core::fmt::Debug for Seed {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str("Seed(secret)")
    }
}

impl Seed {
    /// A seed from 16 random bytes.
    pub const fn new(bytes: [u8; 16]) -> Self {
        Self(Sip::new(bytes))
    }
}

/// The address of one counter in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The high half decides the order of keys first. It also picks the shard and the home slot.
    pub(super) high: u64,
    /// The low half, which is also the [short form](Key::short).
    pub(super) low: u64,
}

impl Key {
    /// For charges without a counter.
    pub const NONE: Self = Self { high: 0, low: 0 };

    /// The key as snapshots store it: the high half first.
    pub const fn to_words(self) -> [u64; 2] {
        [self.high, self.low]
    }

    /// The half that says nothing about the counter's slot in the table. It is enough to tell the
    /// keys of a limit apart where a collision costs no count.
    #[inline]
    pub const fn short(self) -> u64 {
        self.low
    }

    /// The key with these words, as [`Key::to_words`] returned them.
    pub const fn from_words([high, low]: [u64; 2]) -> Self {
        Self { high, low }
    }
}

/// All counters that differ only in the values of their attributes. Namespace, API, limit, window,
/// kind and the names of the attributes make the space. Two spaces never share a counter.
///
/// A space is a seed of its own, derived from the instance's seed. So these names are hashed once,
/// and each check only hashes the values.
#[derive(Clone, Copy)]
pub struct KeySpace(Seed);

impl KeySpace {
    /// The space of `parts`. Each part is hashed with its length.
    pub fn derive<'a>(seed: &Seed, parts: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let key = hash(seed, parts);
        let bytes = (u128::from(key.low) << 64) | u128::from(key.high);
        Self(Seed::new(bytes.to_le_bytes()))
    }

    /// The key of the counter with this one attribute value. All limits of a space have the same
    /// number of attributes, so the value needs no length before it.
    #[inline]
    pub fn key_of_one(&self, value: &[u8]) -> Key {
        finish(&self.0, value)
    }

    /// The key of the counter with these attribute values, in the limit's order.
    #[inline]
    pub fn key<'a>(&self, values: impl IntoIterator<Item = &'a [u8]>) -> Key {
        hash(&self.0, values)
    }
}

/// The hash of attribute values. All limits that count by the same attributes share it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValuesHash {
    high: u64,
    low: u64,
}

impl ValuesHash {
    /// The high half, which is secret, and the low half, which people may see.
    pub const fn to_words(self) -> [u64; 2] {
        [self.high, self.low]
    }

    /// The hash with these words.
    pub const fn from_words([high, low]: [u64; 2]) -> Self {
        Self { high, low }
    }
}

/// The counters of one limit of a policy. It does the same as a [`KeySpace`], but a request that
/// several limits count by the same values is hashed only once: all spaces from one seed hash the
/// values alike, and each combines the hash with a secret of its own.
///
/// Never show such keys to callers: two keys of the same values reveal how the spaces differ.
#[derive(Clone, Copy)]
pub struct LimitSpace {
    subjects: Seed,
    mask: KeyMask,
}

/// The secret that makes the keys of one space differ from those of others. It is as secret as the
/// seed, and collisions are as hard to find.
#[derive(Clone, Copy)]
pub struct KeyMask(Key);

impl KeyMask {
    /// The key of the counter with these values.
    #[inline]
    pub fn key(self, subject: ValuesHash) -> Key {
        Key { high: subject.high ^ self.0.high, low: subject.low ^ self.0.low }
    }
}

impl LimitSpace {
    /// The space of `parts`. Each part is hashed with its length.
    pub fn derive<'a>(seed: &Seed, parts: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let KeySpace(subjects) = KeySpace::derive(seed, [&b"subject"[..]]);
        Self { subjects, mask: KeyMask(hash(seed, parts)) }
    }

    /// The hash of a single value. All limits of a space have the same number of attributes, so the
    /// value needs no length before it.
    #[inline(always)]
    pub fn hash_one(&self, value: &[u8]) -> ValuesHash {
        let (high, low) = self.subjects.0.hash(value);
        ValuesHash { high, low }
    }

    /// The hash of these values, in the limit's order.
    #[inline]
    pub fn hash_values<'a>(&self, values: impl IntoIterator<Item = &'a [u8]>) -> ValuesHash {
        let Key { high, low } = hash(&self.subjects, values);
        ValuesHash { high, low }
    }

    /// The key of the counter with these values.
    #[inline]
    pub fn key(&self, subject: ValuesHash) -> Key {
        self.mask.key(subject)
    }

    /// The reverse of [`LimitSpace::key`].
    pub fn values_hash(&self, key: Key) -> ValuesHash {
        ValuesHash::from_words(self.key(ValuesHash::from_words(key.to_words())).to_words())
    }

    /// The secret of this space.
    pub fn mask(&self) -> KeyMask {
        self.mask
    }
}

/// Parts and their lengths up to this many bytes are hashed without an allocation. Longer keys are
/// rare.
const SHORT_BYTES: usize = 128;

/// Puts each part's length before it, so that no two lists of parts hash the same bytes.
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
        // A part is much shorter than 4 GiB: values have at most a kilobyte.
        length.copy_from_slice(&(part.len() as u32).to_le_bytes());
        copy_short(content, part);
        len += 4 + part.len();
    }
    finish(seed, &short[..len])
}

/// Copies a few bytes without a function call. Both slices have the same length.
#[inline]
fn copy_short(to: &mut [u8], from: &[u8]) {
    if let Some(to) = to.first_chunk_mut::<8>()
        && let Some(from) = from.first_chunk::<8>()
    {
        *to = *from;
    }

    // This is 8 if a whole word was copied above, and otherwise 0.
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

/// Continues [`hash`] on the heap. `front` is what was written before `part` did not fit.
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
