//! What the fuzz targets of all crates share.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;

use crate::billing::credits::CreditChange;

/// Declares the fuzz targets of a crate, and a test for each that runs it on its corpus. A target
/// takes any bytes, and panics if the code breaks one of its rules. The rules are in files called
/// `fuzz.rs`, beside the code that they check. `fuzz/README.md` says how to run the targets.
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

/// Reads a fuzzer's input as a series of choices. After its end every choice is 0.
pub struct Choices<'a>(pub &'a [u8]);

impl Choices<'_> {
    /// The next byte.
    pub fn u8(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or_default()
    }

    /// The next two bytes.
    pub fn u16(&mut self) -> u16 {
        u16::from_le_bytes([self.u8(), self.u8()])
    }

    /// Usually a small number, sometimes one at an edge, sometimes any up to `max`.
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

    /// Whether the input has ended.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Returns the path and the bytes of each input in a target's corpus. Tests run in the directory of
/// their crate.
///
/// # Panics
/// If the corpus is unreadable or empty.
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

/// Runs a target on each input in its corpus.
///
/// # Panics
/// If the target panics, or has no inputs.
pub fn replay(name: &str, target: fn(&[u8])) {
    for (path, input) in corpus(name) {
        let result = std::panic::catch_unwind(|| target(&input));
        assert!(result.is_ok(), "{name} panicked on {path}");
    }
}

/// Returns the tags that [`CreditChange::decode`] accepts but that none of `orders` has.
///
/// The decoder is probed with every tag, so the result includes new tags automatically.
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
    for credit_change in credit_changes {
        let mut bytes = Vec::new();
        credit_change.encode(&mut bytes);
        missing.remove(&bytes[TAG_OFFSET]);
    }
    missing
}
