//! The bytes of an [`OperatorChange`](tollkeeper_policy::OperatorChange).
//! `docs/internals/formats/disk.md` describes them by offset. Pure.
//!
//! The file of operator changes uses them, and so do the log entries of a cluster.
//!
//! A change is its kind (2 bytes) and a *payload* with its fields. Numbers are little-endian, and a
//! text follows its length (4 bytes). So removing the principal `ci` is `7 0`, `2 0 0 0`, `c i`.

mod encode;

mod decode;

pub use decode::{DecodeChangeError, decode_change};
pub use encode::{encode_change, encode_records, put_framed_change};

pub(crate) use decode::read_change;
pub(crate) use encode::put_change;

/// The most bytes of one change. The frontends refuse a change well below this size.
pub(super) const CHANGE_BYTES_MAX: usize = 256 << 10;
const LENGTH_BYTES: usize = size_of::<u32>();
const KIND_BYTES: usize = size_of::<u16>();

/// The number of each kind of change.
mod kind {
    pub(super) const SET_OVERRIDE: u16 = 1;
    pub(super) const REMOVE_OVERRIDE: u16 = 2;
    pub(super) const PUT_IDENTITY: u16 = 3;
    pub(super) const REMOVE_IDENTITY: u16 = 4;
    pub(super) const SET_COUNTERS: u16 = 5;
    pub(super) const PUT_PRINCIPAL: u16 = 6;
    pub(super) const REMOVE_PRINCIPAL: u16 = 7;
    pub(super) const BATCH: u16 = 8;
    // 9 is taken by `Format::trailer`, which follows the changes in a snapshot and names its format.
    pub(super) const CREDITS: u16 = 10;
}
