//! The reader and the writer of the fields in stored formats. Integers are little-endian.

use alloc::vec::Vec;

use crate::key::Key;

/// The encoding of an absent `u32`.
pub(crate) const NONE: u32 = u32::MAX;

/// A byte slice that is read from the front.
///
/// Each method consumes one field. It returns `None` if the input is truncated or invalid, and
/// never panics.
pub trait ByteReader<'a> {
    fn read_slice(&mut self, length: usize) -> Option<&'a [u8]>;

    #[inline]
    fn read_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.read_slice(N)?.try_into().ok()
    }

    #[inline]
    fn read_u8(&mut self) -> Option<u8> {
        self.read_array().map(u8::from_le_bytes)
    }

    #[inline]
    fn read_u16(&mut self) -> Option<u16> {
        self.read_array().map(u16::from_le_bytes)
    }

    #[inline]
    fn read_u32(&mut self) -> Option<u32> {
        self.read_array().map(u32::from_le_bytes)
    }

    #[inline]
    fn read_u64(&mut self) -> Option<u64> {
        self.read_array().map(u64::from_le_bytes)
    }

    #[inline]
    fn read_i64(&mut self) -> Option<i64> {
        self.read_array().map(i64::from_le_bytes)
    }

    #[inline]
    fn read_u64s<const N: usize>(&mut self) -> Option<[u64; N]> {
        let (words, _) = self.read_slice(N * size_of::<u64>())?.as_chunks();
        Some(core::array::from_fn(|index| u64::from_le_bytes(words[index])))
    }

    fn read_bool(&mut self) -> Option<bool> {
        self.read_u8().filter(|byte| *byte <= 1).map(|byte| byte == 1)
    }

    /// Reads a `u32` whose maximum value stands for `None`.
    fn read_optional_u32(&mut self) -> Option<Option<u32>> {
        self.read_u32().map(|number| (number != NONE).then_some(number))
    }

    #[inline]
    fn read_key(&mut self) -> Option<Key> {
        self.read_u64s().map(Key::from_words)
    }

    /// Reads a `u32` length, and then that many bytes.
    #[inline]
    fn read_bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.read_u32()?;
        self.read_slice(length as usize)
    }

    /// Reads a `u16` length, and then that many bytes.
    #[inline]
    fn read_short_bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.read_u16()?;
        self.read_slice(length.into())
    }

    /// Reads a `u32` count, and then that many items.
    fn read_list<T>(&mut self, read_item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.read_u32()?).map(|_| read_item(self)).collect()
    }

    /// Reads a `u64` count of at most `max`, and then that many items.
    fn read_word_list<T, C: FromIterator<T>>(
        &mut self,
        max: usize,
        read: fn(&mut Self) -> Option<T>,
    ) -> Option<C> {
        let count = self.read_u64().filter(|count| *count <= max as u64)?;
        (0..count).map(|_| read(self)).collect()
    }
}

impl<'a> ByteReader<'a> for &'a [u8] {
    #[inline]
    fn read_slice(&mut self, length: usize) -> Option<&'a [u8]> {
        self.split_off(..length)
    }
}

/// A buffer to which fields are appended, in the encodings that [`ByteReader`] reads.
pub trait ByteWriter {
    fn buffer(&mut self) -> &mut Vec<u8>;

    #[inline]
    fn write_u16(&mut self, number: u16) {
        self.buffer().extend_from_slice(&number.to_le_bytes());
    }

    #[inline]
    fn write_u32(&mut self, number: u32) {
        self.buffer().extend_from_slice(&number.to_le_bytes());
    }

    #[inline]
    fn write_u64(&mut self, number: u64) {
        self.buffer().extend_from_slice(&number.to_le_bytes());
    }

    #[inline]
    fn write_i64(&mut self, number: i64) {
        self.buffer().extend_from_slice(&number.to_le_bytes());
    }

    #[inline]
    fn write_u32s(&mut self, numbers: &[u32]) {
        for number in numbers {
            self.write_u32(*number);
        }
    }

    #[inline]
    fn write_u64s(&mut self, numbers: &[u64]) {
        for number in numbers {
            self.write_u64(*number);
        }
    }

    #[inline]
    fn write_key(&mut self, key: Key) {
        self.write_u64s(&key.to_words());
    }

    /// Appends a `u32` length, and then `bytes`.
    #[inline]
    fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_u32(bytes.len() as u32);
        self.buffer().extend_from_slice(bytes);
    }

    /// Like [`Self::write_bytes`], for the bytes that `write` appends.
    fn write_bytes_with(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.write_u32(0);
        let out = self.buffer();
        let start = out.len();
        write(out);
        let length = (out.len() - start) as u32;
        out[start - size_of::<u32>()..start].copy_from_slice(&length.to_le_bytes());
    }

    /// Appends a `u16` length, and then `bytes`. The caller must ensure that the length fits.
    #[inline]
    fn write_short_bytes(&mut self, bytes: &[u8]) {
        self.write_u16(bytes.len() as u16);
        self.buffer().extend_from_slice(bytes);
    }
}

impl ByteWriter for Vec<u8> {
    #[inline]
    fn buffer(&mut self) -> &mut Vec<u8> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_little_endian_and_no_truncated_input_is_read() {
        let mut out = Vec::new();
        out.write_u16(0x0102);
        out.write_i64(-2);
        out.write_short_bytes(b"a");
        out.write_bytes_with(|out| out.write_u32s(&[NONE]));
        out.write_u64s(&[3]);
        let expected: [&[u8]; 5] = [
            &[2, 1],
            &[254, 255, 255, 255, 255, 255, 255, 255],
            &[1, 0, b'a'],
            &[4, 0, 0, 0, 255, 255, 255, 255],
            &[3, 0, 0, 0, 0, 0, 0, 0],
        ];
        assert_eq!(out, expected.concat());

        let read = |mut bytes: &[u8]| {
            let numbers = (bytes.read_u16()?, bytes.read_i64()?);
            let name = bytes.read_short_bytes()?.to_vec();
            Some((numbers, name, bytes.read_bytes()?.read_optional_u32()?, bytes.read_u64s()?))
        };
        assert_eq!(read(&out), Some(((0x0102, -2), b"a".to_vec(), None, [3])));
        for length in 0..out.len() {
            assert_eq!(read(&out[..length]), None, "{length} bytes");
        }
    }
}
