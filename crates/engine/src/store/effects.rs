//! Effects: what commands and scripts have changed, as bytes. The log carries them, so that no node
//! but the leader runs a client's code. `docs/internals/formats/cluster.md` describes the layout.
//!
//! Effects are true only of the state on which they were evaluated. So each record has a number,
//! its *link*, and names the link of the record before it. The store refuses any other order.

use alloc::vec::Vec;
use core::ops::Range;

use super::DATABASES;
use super::entry::{StoreEntry, Value, decode_front};
use super::framing::{put_bytes, put_name, put_written, take, take_bytes, take_name};
use super::items::{ITEMS_MAX, Items, Repeated, count_packed, pack, unpack};

const PUT: u8 = 1;
const SPLICE: u8 = 2;
const DELETE: u8 = 3;
const CLEAR: u8 = 4;

/// A splice whose range ends here has no items, but a bitmap of those that it removes.
const BITMAP: usize = usize::MAX;

/// In a clear, this stands for all databases of clients.
pub const ALL_DATABASES: u8 = u8::MAX;

/// The highest link.
pub const LINK_MAX: u64 = u64::MAX / 2;

/// One change.
pub(super) enum Effect<'a> {
    /// A key has this value, whatever it had before.
    Put(u8, &'a [u8], Value, &'a [u8]),
    /// A key keeps its items but for these splices, and has the rest of this value.
    Splice(u8, &'a [u8], Value, &'a [u8]),
    Delete(u8, &'a [u8]),
    /// The keys of a database that begin with these bytes are deleted.
    Clear(u8, &'a [u8]),
}

/// The effects of the commands of one request, and their place in the chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// The link of the record before it, or 0 for the first.
    pub after: u64,
    /// Its own link, which is higher.
    pub link: u64,
    /// The last millisecond at which all keys that it splices exist. Later a node may have freed one.
    pub valid_until: i64,
    /// The encoded effects.
    pub effects: &'a [u8],
    /// For the node that was asked. The store does not read it.
    pub answer: &'a [u8],
}

impl<'a> Record<'a> {
    /// Appends the record's bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(28 + self.effects.len() + self.answer.len());
        let numbers = [self.after, self.link, self.valid_until as u64];
        for number in numbers.iter() {
            out.extend(number.to_le_bytes());
        }
        put_bytes(out, self.effects);
        out.extend_from_slice(self.answer);
    }

    /// Reads a record, but not the effects in it. `None`: the bytes are too few.
    pub fn decode(mut bytes: &'a [u8]) -> Option<Self> {
        let mut next = || take(&mut bytes).map(u64::from_le_bytes);
        let after = next()?;
        let link = next()?;
        let valid_until = next()? as i64;
        let effects = take_bytes(&mut bytes)?;
        Some(Self { after, link, valid_until, effects, answer: bytes })
    }

    /// Whether the record and all its effects are well-formed.
    pub fn is_valid(&self) -> bool {
        let mut bytes = self.effects;
        while !bytes.is_empty() {
            let is_whole = match Effect::decode(&mut bytes) {
                Some(Effect::Put(.., packed)) => is_packed(packed),
                Some(Effect::Splice(.., mut splices)) => {
                    let is_valid = |of: &(Range<usize>, _)| of.0.end == BITMAP || is_packed(of.1);
                    consumes(&mut splices, |rest| take_splice(rest).filter(is_valid))
                }
                effect => effect.is_some(),
            };
            if !is_whole {
                return false;
            }
        }
        self.link > self.after && self.link <= LINK_MAX
    }
}

fn consumes<'a, T>(bytes: &mut &'a [u8], next: impl Fn(&mut &'a [u8]) -> Option<T>) -> bool {
    while !bytes.is_empty() {
        if next(bytes).is_none() {
            return false;
        }
    }
    true
}

fn is_packed(bytes: &[u8]) -> bool {
    count_packed(bytes).is_some()
}

impl<'a> Effect<'a> {
    pub(super) fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        let [code] = take(bytes)?;
        if let PUT | SPLICE = code {
            let (database, name, value) = decode_front(bytes)?;
            let more = take_bytes(bytes)?;
            return Some(if code == PUT { Self::Put } else { Self::Splice }(
                database, name, value, more,
            ));
        }
        match (code, take(bytes)?, take_name(bytes)?) {
            (DELETE, [database @ ..=DATABASES], name) => Some(Self::Delete(database, name)),
            (CLEAR, [database @ (..=DATABASES | ALL_DATABASES)], prefix) => {
                Some(Self::Clear(database, prefix))
            }
            _ => None,
        }
    }
}

/// Appends the effect that a key becomes `entry`. With `splices`, these turn its items into the new ones.
pub fn encode_put(out: &mut Vec<u8>, entry: &StoreEntry, splices: Option<&[u8]>) {
    out.push(if splices.is_some() { SPLICE } else { PUT });
    let Some(splices) = splices else { return entry.encode(out) };
    entry.encode_front(out);
    put_bytes(out, splices);
}

/// Appends the effect that a key is deleted.
pub fn encode_delete(out: &mut Vec<u8>, database: u8, name: &[u8]) {
    out.extend([DELETE, database]);
    put_name(out, name);
}

/// Appends the effect that all keys with a prefix are deleted.
pub fn encode_clear(out: &mut Vec<u8>, database: u8, prefix: &[u8]) {
    out.extend([CLEAR, database]);
    put_name(out, prefix);
}

/// Appends an [`Items::splice_repeated`] to a list of splices.
pub fn encode_splice<'a>(
    out: &mut Vec<u8>,
    range: Range<usize>,
    items: impl Iterator<Item = Repeated<'a>>,
) {
    for of in [range.start, range.len()].iter() {
        out.extend((*of as u64).to_le_bytes());
    }
    put_written(out, |out| items.for_each(|item| pack(out, item)));
}

/// Replaces the splices from a byte on by one with a bitmap, if that is shorter. They must have
/// removed the items at these ascending indexes.
pub fn shorten_removals(splices: &mut Vec<u8>, from: usize, indexes: &[usize]) {
    let [first, .., last] = *indexes else { return };
    let length = (last - first) / 8 + 1;
    if from + 20 + length < splices.len() {
        splices.truncate(from);
        splices.extend([first as u64, u64::MAX].map(u64::to_le_bytes).as_flattened());
        let mut bitmap = alloc::vec![0; length];
        for at in indexes.iter() {
            bitmap[(at - first) / 8] |= 1 << ((at - first) % 8);
        }
        put_bytes(splices, &bitmap);
    }
}

/// The ranges that ascending indexes make, from the last to the first.
pub fn ranges_backwards(indexes: &[usize]) -> impl Iterator<Item = Range<usize>> {
    indexes.chunk_by(|one, next| one + 1 == *next).rev().map(|run| run[0]..run[0] + run.len())
}

fn take_splice<'a>(bytes: &mut &'a [u8]) -> Option<(Range<usize>, &'a [u8])> {
    let mut next = || take(bytes).map(|number| u64::from_le_bytes(number) as usize);
    let start = next()?;
    let count = next()?;
    Some((start..start.saturating_add(count), take_bytes(bytes)?))
}

/// Makes the splices of a list.
pub(super) fn splice_all(items: &mut Items, mut splices: &[u8]) {
    while let Some((range, mut packed)) = take_splice(&mut splices)
        && items.len() <= ITEMS_MAX
    {
        if range.end == BITMAP {
            let bits = packed.iter().flat_map(|byte| (0..8).map(move |bit| byte >> bit & 1 == 1));
            let indexes = (range.start..items.len()).zip(bits).filter(|of| of.1).map(|of| of.0);
            ranges_backwards(&indexes.collect::<Vec<_>>()).for_each(|of| items.splice(of, []));
        } else {
            items.splice_repeated(range, core::iter::from_fn(|| unpack(&mut packed)));
        }
    }
}
