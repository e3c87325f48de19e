//! Effects: the encoded writes of Redis commands and scripts.
//!
//! The log carries effects, so that only the leader runs a client's code. The byte layout is in
//! `docs/internals/formats/cluster.md`.
//!
//! Effects are valid only for the state against which they were evaluated. Each [`EffectsRecord`]
//! therefore has a serial number and names its predecessor, and the store refuses records in any
//! other order.
//!
//! A *splice* replaces a range of a value's [`Items`]. For example, appending to a list of 1,000
//! items replaces the empty range at 1,000 with the new item, so the log carries only that item.

use alloc::vec::Vec;
use core::ops::Range;

use crate::codec::{ByteReader, ByteWriter};

use super::DATABASES;
use super::entry::{StoreEntry, Value, decode_header};
use super::items::{ITEMS_MAX, Items, RepeatedItem, count_packed, pack, unpack};

const PUT: u8 = 1;
const SPLICE: u8 = 2;
const DELETE: u8 = 3;
const CLEAR: u8 = 4;

/// A splice whose range ends here contains a bitmap of items to remove, instead of new items.
const BITMAP: usize = usize::MAX;

/// The size of a splice's start, count and content length.
const SPLICE_HEADER_BYTES: usize = 20;

/// The size of a record's two serial numbers, `valid_until` and effects length.
const RECORD_HEADER_BYTES: usize = 28;

/// In a clear, selects all client databases.
pub const ALL_DATABASES: u8 = u8::MAX;

/// The highest serial number of a valid record.
pub const SERIAL_MAX: u64 = u64::MAX / 2;

/// One write to the store. The `value` fields have no items.
pub(super) enum StoreEffect<'a> {
    /// Sets a key to `value` with the `packed` items.
    Put {
        database: u8,
        name: &'a [u8],
        value: Value,
        packed: &'a [u8],
    },
    /// Applies `splices` to a key's items, and takes everything else from `value`.
    Splice {
        database: u8,
        name: &'a [u8],
        value: Value,
        splices: &'a [u8],
    },
    Delete {
        database: u8,
        name: &'a [u8],
    },
    /// Deletes the keys in a database that start with `prefix`.
    Clear {
        database: u8,
        prefix: &'a [u8],
    },
}

/// The effects of one request's commands, and their position in the chain of records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EffectsRecord<'a> {
    /// The serial number of the preceding record, or 0 for the first.
    pub previous_serial: u64,
    /// Greater than `previous_serial`. The format documentation and snapshot messages call this
    /// number a link.
    pub serial: u64,
    /// The last millisecond at which all spliced keys are live. After that, a node may have freed
    /// one of them.
    pub valid_until: i64,
    pub effects: &'a [u8],
    /// The reply, for the node that the client is connected to. The store does not read it.
    pub reply: &'a [u8],
}

impl<'a> EffectsRecord<'a> {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(RECORD_HEADER_BYTES + self.effects.len() + self.reply.len());
        out.write_u64s(&[self.previous_serial, self.serial, self.valid_until as u64]);
        out.write_bytes(self.effects);
        out.extend_from_slice(self.reply);
    }

    /// Decodes a record without parsing its effects. Returns `None` if `bytes` is truncated.
    pub fn decode(mut bytes: &'a [u8]) -> Option<Self> {
        let [previous_serial, serial] = bytes.read_u64s()?;
        let valid_until = bytes.read_i64()?;
        let effects = bytes.read_bytes()?;
        Some(Self { previous_serial, serial, valid_until, effects, reply: bytes })
    }

    /// Returns whether the record and all its effects are well-formed.
    pub fn is_valid(&self) -> bool {
        let mut bytes = self.effects;
        while !bytes.is_empty() {
            let is_well_formed = match StoreEffect::decode(&mut bytes) {
                Some(StoreEffect::Put { packed, .. }) => is_packed(packed),
                Some(StoreEffect::Splice { splices, .. }) => are_splices(splices),
                effect => effect.is_some(),
            };
            if !is_well_formed {
                return false;
            }
        }
        self.serial > self.previous_serial && self.serial <= SERIAL_MAX
    }
}

fn are_splices(mut bytes: &[u8]) -> bool {
    while !bytes.is_empty() {
        let Some((range, content)) = read_splice(&mut bytes) else { return false };
        if range.end != BITMAP && !is_packed(content) {
            return false;
        }
    }
    true
}

fn is_packed(bytes: &[u8]) -> bool {
    count_packed(bytes).is_some()
}

impl<'a> StoreEffect<'a> {
    pub(super) fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        let [code] = bytes.read_array()?;
        match code {
            PUT => {
                let (database, name, value) = decode_header(bytes)?;
                Some(Self::Put { database, name, value, packed: bytes.read_bytes()? })
            }
            SPLICE => {
                let (database, name, value) = decode_header(bytes)?;
                Some(Self::Splice { database, name, value, splices: bytes.read_bytes()? })
            }
            DELETE => {
                let [database] = bytes.read_array()?;
                let name = bytes.read_short_bytes()?;
                (database <= DATABASES).then_some(Self::Delete { database, name })
            }
            CLEAR => {
                let [database] = bytes.read_array()?;
                let prefix = bytes.read_short_bytes()?;
                let is_valid = database <= DATABASES || database == ALL_DATABASES;
                is_valid.then_some(Self::Clear { database, prefix })
            }
            _ => None,
        }
    }
}

/// Appends an effect that sets a key to `entry`. If `splices` is given, it is encoded instead of
/// the items, and must turn the key's old items into those of `entry`.
pub fn encode_put(out: &mut Vec<u8>, entry: &StoreEntry, splices: Option<&[u8]>) {
    if let Some(splices) = splices {
        out.push(SPLICE);
        entry.encode_header(out);
        out.write_bytes(splices);
    } else {
        out.push(PUT);
        entry.encode(out);
    }
}

pub fn encode_delete(out: &mut Vec<u8>, database: u8, name: &[u8]) {
    out.extend([DELETE, database]);
    out.write_short_bytes(name);
}

pub fn encode_clear(out: &mut Vec<u8>, database: u8, prefix: &[u8]) {
    out.extend([CLEAR, database]);
    out.write_short_bytes(prefix);
}

/// Appends one [`Items::splice_repeated`] operation to a list of splices.
pub fn encode_splice<'a>(
    out: &mut Vec<u8>,
    range: Range<usize>,
    items: impl Iterator<Item = RepeatedItem<'a>>,
) {
    out.write_u64(range.start as u64);
    out.write_u64(range.len() as u64);
    out.write_bytes_with(|out| {
        for (item, times) in items {
            pack(out, item, times);
        }
    });
}

/// Replaces the splices from byte offset `from` onwards with one bitmap splice, if that is shorter.
/// Those splices must remove exactly the items at `indexes`, which must be ascending.
///
/// For example, the indexes 10, 12 and 15 become the start 10 and the byte `0b10_0101`.
pub fn shorten_removals(splices: &mut Vec<u8>, from: usize, indexes: &[usize]) {
    let [first, .., last] = *indexes else { return };
    let length = (last - first) / 8 + 1;
    if from + SPLICE_HEADER_BYTES + length >= splices.len() {
        return;
    }

    let mut bitmap = alloc::vec![0; length];
    for index in indexes {
        let bit = index - first;
        bitmap[bit / 8] |= 1 << (bit % 8);
    }

    splices.truncate(from);
    splices.write_u64s(&[first as u64, u64::MAX]);
    splices.write_bytes(&bitmap);
}

/// Groups ascending indexes into contiguous ranges, last first. For example, 1, 2, 3 and 7 give
/// `7..8` and then `1..4`.
pub fn ranges_backwards(indexes: &[usize]) -> impl Iterator<Item = Range<usize>> {
    indexes.chunk_by(|one, next| one + 1 == *next).rev().map(|run| run[0]..run[0] + run.len())
}

/// Consumes one splice, and returns the range to replace and the packed replacement.
fn read_splice<'a>(bytes: &mut &'a [u8]) -> Option<(Range<usize>, &'a [u8])> {
    let mut next = || bytes.read_u64().map(|number| number as usize);
    let start = next()?;
    let count = next()?;
    Some((start..start.saturating_add(count), bytes.read_bytes()?))
}

/// Applies encoded splices to `items`, in order.
pub(super) fn splice_all(items: &mut Items, mut splices: &[u8]) {
    while let Some((range, mut packed)) = read_splice(&mut splices)
        && items.len() <= ITEMS_MAX
    {
        if range.end == BITMAP {
            remove_by_bitmap(items, range.start, packed);
        } else {
            items.splice_repeated(range, core::iter::from_fn(|| unpack(&mut packed)));
        }
    }
}

/// Removes the items whose bits are set. The lowest bit corresponds to the index `first`.
fn remove_by_bitmap(items: &mut Items, first: usize, bitmap: &[u8]) {
    let bits = bitmap.iter().flat_map(|byte| (0..8).map(move |bit| byte >> bit & 1 == 1));
    let mut indexes = Vec::new();
    for (index, is_removed) in (first..items.len()).zip(bits) {
        if is_removed {
            indexes.push(index);
        }
    }

    // Remove from the back, so that earlier indexes stay valid.
    for range in ranges_backwards(&indexes) {
        items.splice(range, []);
    }
}
