//! A 64-bit FNV-1a hash that is the same on every platform and in every release.
//!
//! Collisions are easy to construct, so the hash only identifies what operators write, such as a
//! policy's version. Counter keys use the engine's keyed hash instead.

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

pub(super) struct Fingerprint(u64);

impl Fingerprint {
    pub(super) fn new() -> Self {
        Self(FNV_OFFSET_BASIS)
    }

    /// Hashes `part` with a length prefix, so that the boundaries between parts matter.
    pub(super) fn update(&mut self, part: &[u8]) -> &mut Self {
        for byte in (part.len() as u64).to_le_bytes().iter().chain(part) {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
        }
        self
    }

    /// Returns the hash. It is never 0, so callers can use 0 to mean "none".
    pub(super) fn finish(&self) -> u64 {
        self.0.max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_depends_on_the_length_of_parts_and_never_changes() {
        let hash_of = |parts: &[&[u8]]| {
            let mut hash = Fingerprint::new();
            for part in parts {
                hash.update(part);
            }
            hash.finish()
        };
        assert_ne!(hash_of(&[b"ab", b"c"]), hash_of(&[b"a", b"bc"]));
        assert_eq!(hash_of(&[]), 0xcbf2_9ce4_8422_2325);
        assert_eq!(hash_of(&[b"media", b"images_post"]), hash_of(&[b"media", b"images_post"]));
    }
}
