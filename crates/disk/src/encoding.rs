//! Helpers for reading and writing little-endian integers.

use tollkeeper_engine::key::Key;

pub(super) fn put_u64s(out: &mut Vec<u8>, numbers: &[u64]) {
    for number in numbers {
        out.extend_from_slice(&number.to_le_bytes());
    }
}

/// A cursor over bytes. Reads past the end return zeros, so callers must check lengths first.
pub(super) struct ByteReader<'a>(pub(super) &'a [u8]);

impl<'a> ByteReader<'a> {
    #[inline]
    pub(super) fn array<const N: usize>(&mut self) -> [u8; N] {
        let Some((array, rest)) = self.0.split_first_chunk::<N>() else {
            self.0 = &[];
            return [0; N];
        };
        self.0 = rest;
        *array
    }

    pub(super) fn u8(&mut self) -> u8 {
        let [byte] = self.array();
        byte
    }

    pub(super) fn u16(&mut self) -> u16 {
        u16::from_le_bytes(self.array())
    }

    pub(super) fn u32(&mut self) -> u32 {
        u32::from_le_bytes(self.array())
    }

    #[inline]
    pub(super) fn u64(&mut self) -> u64 {
        u64::from_le_bytes(self.array())
    }

    pub(super) fn try_u64(&mut self) -> Option<u64> {
        if self.0.len() < size_of::<u64>() { None } else { Some(self.u64()) }
    }

    pub(super) fn key(&mut self) -> Key {
        Key::from_words([self.u64(), self.u64()])
    }
}

pub(super) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    ByteReader(&bytes[offset..]).u32()
}

pub(super) fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    ByteReader(&bytes[offset..]).u64()
}

pub(super) fn checksum_mismatch(expected: u32, found: u32) -> String {
    format!("checksum is {found:#010x}, expected {expected:#010x}")
}
