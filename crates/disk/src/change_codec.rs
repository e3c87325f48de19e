//! The binary encoding of operator changes, shared by the change file, the Raft log and snapshots.
//! No I/O.
//!
//! A change is a `u16` kind followed by a *payload* that holds its fields. Integers are
//! little-endian, and a string is a `u32` length followed by its bytes. For example, removing the
//! principal `ci` is encoded as `7 0`, `2 0 0 0`, `c i`. A *framed* change is preceded by its
//! length as a `u32`. `docs/internals/formats/disk.md` gives the offsets.

mod encode;

mod decode;

pub use decode::{DecodeChangeError, decode_change};
pub use encode::{encode_change, encode_records, put_framed_change};

pub(crate) use decode::read_change;
pub(crate) use encode::put_change;

/// The maximum size of one change's payload. The frontends enforce much lower limits.
pub(super) const CHANGE_BYTES_MAX: usize = 256 << 10;
const KIND_BYTES: usize = size_of::<u16>();

/// The kind numbers, which are part of the on-disk format. 9 is reserved for the [format
/// trailer](crate::Format::trailer).
mod kind {
    pub(super) const SET_OVERRIDE: u16 = 1;
    pub(super) const REMOVE_OVERRIDE: u16 = 2;
    pub(super) const PUT_IDENTITY: u16 = 3;
    pub(super) const REMOVE_IDENTITY: u16 = 4;
    pub(super) const SET_COUNTERS: u16 = 5;
    pub(super) const PUT_PRINCIPAL: u16 = 6;
    pub(super) const REMOVE_PRINCIPAL: u16 = 7;
    pub(super) const BATCH: u16 = 8;
    pub(super) const CREDITS: u16 = 10;
}
