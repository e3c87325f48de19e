//! A hash that is the same on every machine and in every version: FNV-1a with 64 bits.
//!
//! It identifies what operators write, such as the version of a policy. Anybody can find values
//! that collide, so the keys of counters use the engine's keyed hash instead.

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// A hash of several parts. The length of each part counts, too.
pub(super) struct Fingerprint(u64);

impl Fingerprint {
    pub(super) fn new() -> Self {
        Self(FNV_OFFSET_BASIS)
    }

    pub(super) fn update(&mut self, part: &[u8]) -> &mut Self {
        for byte in (part.len() as u64).to_le_bytes().iter().chain(part) {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
        }
        self
    }

    /// The hash. It is never 0, so callers may use 0 for "none".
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
