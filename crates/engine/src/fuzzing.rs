//! Support code for the fuzz targets of all crates. Not shipped.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use crate::billing::credits::CreditChange;

/// Defines a crate's fuzz targets, and for each a test that replays its corpus.
///
/// A target accepts arbitrary bytes, and panics if an invariant is violated. The invariants are in
/// `fuzz.rs` files beside the code under test. See `fuzz/README.md` for how to run the targets.
#[macro_export]
macro_rules! fuzz_targets {
    ($($(#[doc = $what:literal])* $name:ident => $law:path;)*) => {
        $($(#[doc = $what])*
        pub fn $name(input: &[u8]) {
            $law(input);
        })*

        #[cfg(test)]
        mod corpus {
            $(#[test]
            fn $name() {
                $crate::fuzzing::replay(stringify!($name), super::$name);
            })*
        }
    };
}

/// A fuzzer's input, read as a sequence of values. An exhausted input yields zeros.
pub struct Choices<'a>(pub &'a [u8]);

impl Choices<'_> {
    pub fn u8(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or_default()
    }

    pub fn u16(&mut self) -> u16 {
        u16::from_le_bytes([self.u8(), self.u8()])
    }

    /// Returns a number in `0..=max`, biased towards small values and boundaries.
    pub fn number(&mut self, max: u64) -> u64 {
        let kind = self.u8();
        let number = match kind >> 4 {
            0..=7 => u64::from(kind) % 20,
            8 | 9 => u64::from(self.u16()),
            10 => max,
            11 => max - 1,
            12 => max / 2 + u64::from(kind & 15),
            13 => 1 << (self.u8() & 63),
            14 => (1 << (self.u8() & 63)) - 1,
            _ => u64::from_le_bytes(core::array::from_fn(|_| self.u8())),
        };
        if number > max { number % (max + 1) } else { number }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Returns the path and content of each file in a target's corpus. The working directory must be
/// the crate's, as it is in tests.
///
/// # Panics
///
/// Panics if the corpus is unreadable or empty.
pub fn corpus(name: &str) -> Vec<(String, Vec<u8>)> {
    let directory = format!("../../fuzz/corpus/{name}");
    let files =
        std::fs::read_dir(&directory).unwrap_or_else(|error| panic!("{directory}: {error}"));
    let inputs: Vec<_> = files
        .map(|file| file.unwrap().path())
        .map(|path| (format!("{}", path.display()), std::fs::read(&path).unwrap()))
        .collect();
    assert!(!inputs.is_empty(), "{directory} is empty");
    inputs
}

/// Runs `target` on each input in its corpus.
///
/// # Panics
///
/// Panics if the target does, or if the corpus is empty.
pub fn replay(name: &str, target: fn(&[u8])) {
    for (path, input) in corpus(name) {
        let result = std::panic::catch_unwind(|| target(&input));
        assert!(result.is_ok(), "{name} panicked on {path}");
    }
}

/// Returns the tags that [`CreditChange::decode`] accepts but that none of `credit_changes` has.
/// The decoder is probed with every tag, so new tags are included automatically.
pub fn missing_credit_change_tags<'a>(
    credit_changes: impl IntoIterator<Item = &'a CreditChange>,
) -> BTreeSet<u8> {
    const TAG_OFFSET: usize = 8;
    const FIELD_BYTES: usize = 64;

    let is_known = |tag: &u8| {
        let mut bytes = [0; TAG_OFFSET + 1 + FIELD_BYTES];
        bytes[TAG_OFFSET] = *tag;
        let mut rest = &bytes[..];
        // The decoder reads no field after an unknown tag.
        CreditChange::decode(&mut rest).is_some() || rest.len() < FIELD_BYTES
    };
    let mut missing: BTreeSet<u8> = (0..=u8::MAX).filter(is_known).collect();
    assert!(!missing.is_empty(), "the probe finds no tag");
    for change in credit_changes {
        let mut bytes = Vec::new();
        change.encode(&mut bytes);
        missing.remove(&bytes[TAG_OFFSET]);
    }
    missing
}
