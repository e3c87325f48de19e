//! The frames of the peer protocol. No I/O.
//!
//! A frame has a header of [`HEADER_BYTES`] and a body. All numbers are little-endian.
//!
//! | offset | bytes | content |
//! | --- | --- | --- |
//! | 0 | 4 | the length of the body, which has a maximum for each kind |
//! | 4 | 1 | [`VERSION`] |
//! | 5 | 1 | the kind |
//! | 6 | 2 | zero |
//! | 8 | 4 | the CRC-32C of the first 8 bytes and the body |
//!
//! Most values use bincode's version 1 layout, which other crates can also produce: fixed-size
//! integers and 8-byte lengths. Log entries, snapshot chunks and link frames are decoded without
//! copying, as slices of the input.
//!
//! A `put_*` function that is named after a kind of frame appends a whole frame, and the matching
//! `read_*` function takes that frame's body. Helpers such as `put_text` write only part of a body.

mod error;

mod values;

mod membership;

mod handshake;

mod append_entries;

mod control;

mod snapshots;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use append_entries::{APPEND_HEADER_BYTES_MAX, ENTRY_HEADER_BYTES};

pub use append_entries::{Envelope, Sequence, put_append};
pub(crate) use append_entries::{
    last_log_id, put_append_response, read_append, read_append_response,
};
pub(crate) use control::{
    put_empty, put_failure, put_transfer_response, put_vote_response, read_numbered, read_transfer,
    read_transfer_response, read_vote, read_vote_response,
};
pub use control::{put_link, put_numbered, put_transfer, put_vote};
pub use error::WireError;
pub use handshake::{HandshakeRefusal, RefusalReason};
pub use handshake::{Hello, Introduction, Purpose, UsedBy, put_hello, put_introduction};
pub(crate) use handshake::{
    Welcome, put_dial_back, put_refusal, put_welcome, read_dial_back, read_hello,
    read_introduction, read_refusal, read_welcome,
};
pub use membership::{
    Members, decode_membership, decode_snapshot_meta, decode_stored_membership, encode_membership,
    encode_snapshot_meta, encode_stored_membership,
};
pub use snapshots::{SnapshotBegin, put_snapshot_begin, put_snapshot_end};
pub(crate) use snapshots::{
    put_snapshot_done, put_snapshot_failed, read_snapshot_begin, read_snapshot_done,
    read_snapshot_end,
};
pub(crate) use values::read_text;
pub use values::{decode_host_message, encode_host_message};

/// The version of the frame layout and of the values in frames.
pub const VERSION: u8 = 1;
pub const HEADER_BYTES: usize = 12;
/// The highest valid log index, chosen so that sums of indexes cannot overflow. At a million
/// entries per second, a cluster reaches it after 146,000 years.
pub const INDEX_MAX: u64 = 1 << 62;
/// The maximum body of an AppendEntries frame. Further entries go in the next frame.
pub const APPEND_BYTES_MAX: usize = 4 << 20;
/// The largest log entry that fits in a frame.
pub const ENTRY_BYTES_MAX: usize = APPEND_BYTES_MAX - APPEND_HEADER_BYTES_MAX - ENTRY_HEADER_BYTES;
/// The maximum body of a vote request and of most responses.
pub const RESPONSE_BYTES_MAX: usize = 256;
/// The maximum body of a hello and of its response.
pub const HELLO_BYTES_MAX: usize = 768;
/// The maximum length of a cluster's name.
pub const NAME_BYTES_MAX: usize = 64;
/// The maximum length of the text in a refusal or a failure.
pub const TEXT_BYTES_MAX: usize = 512;
/// The maximum size of a [peer request](crate::peer::Peers::request).
pub const REQUEST_BYTES_MAX: usize = 16 << 10;

/// The maximum size of the response to a peer request.
pub const LARGE_RESPONSE_BYTES_MAX: usize = 256 << 10;
pub const LINK_BYTES_MAX: usize = 1 << 20;
/// The maximum amount of snapshot data in one frame.
pub const CHUNK_BYTES_MAX: usize = 256 << 10;
pub const MEMBERSHIP_BYTES_MAX: usize = 64 << 10;
pub const SNAPSHOT_META_BYTES_MAX: usize = MEMBERSHIP_BYTES_MAX + 128;

const LENGTH_OFFSET: usize = 0;
const VERSION_OFFSET: usize = 4;
const KIND_OFFSET: usize = 5;
const PADDING_OFFSET: usize = 6;
const CHECKSUM_OFFSET: usize = 8;

/// Defines [`FrameKind`] from a table of each kind's name, code and maximum body size.
macro_rules! kinds {
    ($($name:ident = $code:literal, $max:expr;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum FrameKind {
            $(#[doc = concat!("Its code is ", $code, ".")] $name = $code),*
        }

        impl FrameKind {
            fn from_code(code: u8) -> Option<Self> {
                match code { $($code => Some(Self::$name),)* _ => None }
            }

            pub(crate) const fn body_bytes_max(self) -> usize {
                match self { $(Self::$name => $max),* }
            }

            #[cfg(any(test, fuzzing))]
            pub(crate) const ALL: &'static [Self] = &[$(Self::$name),*];
        }
    };
}

kinds! {
    Hello = 1, HELLO_BYTES_MAX;
    Welcome = 2, HELLO_BYTES_MAX;
    Refusal = 3, HELLO_BYTES_MAX;
    Ping = 4, 0;
    Pong = 5, 0;
    Introduction = 6, 32;
    Append = 16, APPEND_BYTES_MAX;
    AppendAnswer = 17, RESPONSE_BYTES_MAX;
    Vote = 32, RESPONSE_BYTES_MAX;
    PreVote = 33, RESPONSE_BYTES_MAX;
    VoteAnswer = 34, RESPONSE_BYTES_MAX;
    Transfer = 35, RESPONSE_BYTES_MAX;
    TransferAnswer = 36, RESPONSE_BYTES_MAX;
    Ask = 37, 8 + REQUEST_BYTES_MAX;
    AskAnswer = 38, 8 + LARGE_RESPONSE_BYTES_MAX;
    Failure = 39, 8 + TEXT_BYTES_MAX;
    SnapshotBegin = 48, 64 + SNAPSHOT_META_BYTES_MAX;
    SnapshotReady = 49, 0;
    SnapshotChunk = 50, 8 + CHUNK_BYTES_MAX;
    SnapshotEnd = 51, 8;
    SnapshotWorking = 52, 0;
    SnapshotDone = 53, RESPONSE_BYTES_MAX;
    SnapshotFailed = 54, TEXT_BYTES_MAX;
    Link = 64, LINK_BYTES_MAX;
    Callback = 65, 1;
}

/// A complete frame whose checksum has been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) kind: FrameKind,
    pub(crate) body: Bytes,
}

/// Appends a frame whose body `fill` writes. Leaves `out` unchanged if `fill` fails or writes too
/// much.
pub(crate) fn put_frame(
    out: &mut BytesMut,
    kind: FrameKind,
    fill: impl FnOnce(&mut BytesMut) -> Result<(), WireError>,
) -> Result<(), WireError> {
    let start = out.len();
    out.put_bytes(0, HEADER_BYTES);
    if let Err(error) = fill(out) {
        out.truncate(start);
        return Err(error);
    }
    debug_assert!(out.len() >= start + HEADER_BYTES, "`fill` only appends");

    let length = out.len() - start - HEADER_BYTES;
    let max = kind.body_bytes_max();
    if length > max {
        out.truncate(start);
        return Err(WireError::Length { what: name(kind), found: length, max });
    }

    let frame = &mut out[start..];
    // The cast is lossless, because every maximum is far below 4 GiB.
    frame[LENGTH_OFFSET..VERSION_OFFSET].copy_from_slice(&(length as u32).to_le_bytes());
    frame[VERSION_OFFSET] = VERSION;
    frame[KIND_OFFSET] = kind as u8;
    let crc =
        crc32c::crc32c_append(crc32c::crc32c(&frame[..CHECKSUM_OFFSET]), &frame[HEADER_BYTES..]);
    frame[CHECKSUM_OFFSET..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    Ok(())
}

/// Removes the next frame from `buffer`. If the frame is incomplete, reserves capacity for the rest
/// and returns `None`.
///
/// A kind that is not in `expected` is an error, so a peer cannot make this node reserve more
/// memory than the connection needs.
pub(crate) fn read_frame(
    buffer: &mut BytesMut,
    expected: &[FrameKind],
) -> Result<Option<Frame>, WireError> {
    let Some(header) = buffer.first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let u32_at = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|byte| header[at + byte]));
    if header[VERSION_OFFSET] != VERSION {
        return Err(WireError::Version(header[VERSION_OFFSET]));
    }
    let is_padding_zero = header[PADDING_OFFSET] == 0 && header[PADDING_OFFSET + 1] == 0;
    let kind = match FrameKind::from_code(header[KIND_OFFSET]) {
        Some(kind) if expected.contains(&kind) && is_padding_zero => kind,
        _ => return Err(WireError::Kind(header[KIND_OFFSET])),
    };

    let length = u32_at(LENGTH_OFFSET) as usize;
    let max = kind.body_bytes_max();
    if length > max {
        return Err(WireError::Length { what: name(kind), found: length, max });
    }

    let frame_bytes = HEADER_BYTES + length;
    if buffer.len() < frame_bytes {
        buffer.reserve(frame_bytes - buffer.len());
        return Ok(None);
    }

    let checksum = u32_at(CHECKSUM_OFFSET);
    let header_crc = crc32c::crc32c(&header[..CHECKSUM_OFFSET]);
    let mut body = buffer.split_to(frame_bytes).freeze();
    body.advance(HEADER_BYTES);
    if crc32c::crc32c_append(header_crc, &body) != checksum {
        return Err(WireError::Checksum);
    }
    Ok(Some(Frame { kind, body }))
}

/// Returns how error messages refer to a frame of this kind.
fn name(kind: FrameKind) -> &'static str {
    match kind {
        FrameKind::Append => "an AppendEntries request",
        FrameKind::Ask => "a peer request",
        FrameKind::AskAnswer => "a reply",
        FrameKind::Link => "a link frame",
        FrameKind::SnapshotChunk => "a snapshot chunk",
        FrameKind::Hello | FrameKind::Welcome | FrameKind::Refusal => "a handshake message",
        _ => "a frame",
    }
}

#[cfg(test)]
mod tests;
