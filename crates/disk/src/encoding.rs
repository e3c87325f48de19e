//! Helpers for headers, whose fields have fixed offsets. The caller checks the header's length.

use tollkeeper_engine::codec::ByteReader;

pub(super) const HEADER_IS_COMPLETE: &str = "the header's length has been checked";

pub(super) fn u16_at(header: &[u8], offset: usize) -> u16 {
    (&header[offset..]).read_u16().expect(HEADER_IS_COMPLETE)
}

pub(super) fn u32_at(header: &[u8], offset: usize) -> u32 {
    (&header[offset..]).read_u32().expect(HEADER_IS_COMPLETE)
}

pub(super) fn u64_at(header: &[u8], offset: usize) -> u64 {
    (&header[offset..]).read_u64().expect(HEADER_IS_COMPLETE)
}

pub(super) fn checksum_mismatch(expected: u32, found: u32) -> String {
    format!("checksum is {found:#010x}, expected {expected:#010x}")
}
