//! Length-prefixed byte strings, as used to encode entries, effects and requests to the store.
//! Lengths are little-endian.

use alloc::vec::Vec;

const LENGTH_BYTES: usize = size_of::<u32>();

/// Consumes `N` bytes from the front of `bytes`.
pub fn read_array<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

/// Appends `bytes` with a four-byte length prefix.
#[inline]
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend((bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Like [`put_bytes`], for the bytes that `write` appends.
pub fn put_bytes_with(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.extend([0; LENGTH_BYTES]);
    let start = out.len();
    write(out);
    let length = (out.len() - start) as u32;
    out[start - LENGTH_BYTES..start].copy_from_slice(&length.to_le_bytes());
}

/// Consumes a byte string that [`put_bytes`] wrote.
#[inline]
pub fn read_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u32::from_le_bytes(read_array(bytes)?);
    bytes.split_off(..length as usize)
}

/// Appends `name` with a two-byte length prefix. The name must not exceed `NAME_BYTES_MAX`; the
/// `redis` crate refuses longer names and prefixes.
pub(super) fn put_name(out: &mut Vec<u8>, name: &[u8]) {
    out.extend((name.len() as u16).to_le_bytes());
    out.extend_from_slice(name);
}

pub(super) fn read_name<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::from(u16::from_le_bytes(read_array(bytes)?));
    bytes.split_off(..length)
}
