//! Copies of the requests' attribute values and costs, which outlive the read buffer.
//!
//! A [`Handle`] gives each attribute a position, called a *slot*. The values of a request are stored
//! as [`PackedValues`], in one buffer that all items share.

use core::hint::cold_path;
use core::ops::Range;

use tollkeeper_policy::maxima::SLOTS_MAX;
use tollkeeper_policy::{
    Handle, Request, RequestPart, RequestRate, ResolveError, Resolved, SkippedLimit,
};

/// Flat buffers that hold the inputs of all items.
#[derive(Default)]
pub(super) struct Inputs {
    pub(super) parts: Vec<StoredPart>,
    /// The packed attribute values of all parts.
    pub(super) text: Vec<u8>,
    /// Scratch space in which the policy decodes a parameter, cookie or token.
    pub(super) decoded: Vec<u8>,
    pub(super) costs: Vec<u64>,
    /// The indexes of limits that callers named.
    pub(super) picked: Vec<u16>,
    /// The limits that reports skipped, with the index of each report's part. Resolving a part
    /// again adds an entry, so the last entry is current.
    pub(super) skipped: Vec<(usize, Vec<SkippedLimit>)>,
}

/// One request, as ranges of the buffers in [`Inputs`]. A check may have several parts,
/// which are charged all or nothing.
pub(super) struct StoredPart {
    /// See [`PackedValues::presence`].
    pub(super) presence: u32,
    /// Where the values start in `Inputs::text`.
    pub(super) values_start: usize,
    pub(super) costs: Range<usize>,
    /// `None` if the caller named no limits.
    pub(super) picked: Option<Range<usize>>,
    pub(super) rate: Option<RequestRate>,
    /// `None` until the part is resolved.
    pub(super) resolved: Option<Result<Resolved, ResolveError>>,
}

impl StoredPart {
    #[inline]
    pub(super) fn values<'t>(&self, text: &'t [u8]) -> PackedValues<'t> {
        PackedValues { presence: self.presence, bytes: &text[self.values_start..] }
    }

    /// Returns whether the part resolved to the charge at this index of `Requests::charges`.
    #[inline]
    pub(super) fn has_charge(&self, charge_index: usize) -> bool {
        matches!(&self.resolved, Some(Ok(resolved)) if resolved.charges().contains(&charge_index))
    }
}

/// The attribute values of a request, in the form in which the binary protocol sends them, so that
/// storing them takes one copy.
#[derive(Clone, Copy)]
pub struct PackedValues<'a> {
    /// Has bit `i` set if slot `i` has a value.
    pub presence: u32,
    /// Starts with the present values in the order of their slots, each after its length as a
    /// little-endian `u16`. The length `u16::MAX` means that the real one follows as a `u32`.
    pub bytes: &'a [u8],
}

const LONG_VALUE: u16 = u16::MAX;

const _: () = assert!(SLOTS_MAX == u32::BITS as usize);

/// Most handles have at most this many slots, and can use a small array.
const INLINE_SLOTS: usize = 4;

impl<'a> PackedValues<'a> {
    /// Calls `f` with the value of each slot, without allocating. Later slots have no value.
    #[inline(always)]
    pub fn with_slots<R>(self, f: impl FnOnce(&[Option<&'a [u8]>]) -> R) -> R {
        let (mut few, mut all);
        let values: &[_] = if self.presence >> INLINE_SLOTS == 0 {
            few = [None; INLINE_SLOTS];
            self.unpack(&mut few)
        } else {
            cold_path();
            all = [None; SLOTS_MAX];
            self.unpack(&mut all[..(u32::BITS - self.presence.leading_zeros()) as usize])
        };
        f(values)
    }

    #[inline]
    pub(super) fn get(self, slot: usize) -> Option<&'a [u8]> {
        let Self { presence, mut bytes } = self;
        let bit = 1_u32.checked_shl(slot as u32).filter(|bit| presence & bit != 0)?;
        for _ in 0..(presence & (bit - 1)).count_ones() {
            take_value(&mut bytes)?;
        }
        take_value(&mut bytes)
    }

    #[inline(always)]
    fn unpack<'v>(self, values: &'v mut [Option<&'a [u8]>]) -> &'v [Option<&'a [u8]>] {
        let Self { presence, mut bytes } = self;
        for (slot, value) in values.iter_mut().enumerate() {
            if presence >> slot & 1 == 1 {
                let Some(taken) = take_value(&mut bytes) else {
                    cold_path();
                    break;
                };
                *value = Some(taken);
            }
        }
        values
    }
}

#[inline(always)]
fn take_value<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (length, rest) = match u16::from_le_bytes(*length) {
        LONG_VALUE => {
            cold_path();
            rest.split_first_chunk().map(|(length, rest)| (u32::from_le_bytes(*length), rest))?
        }
        length => (length.into(), rest),
    };
    let (value, rest) = rest.split_at_checked(length as usize)?;
    *bytes = rest;
    Some(value)
}

/// Appends the value that `write` appends, unless `write` returns `false` for a missing value.
#[inline(always)]
fn push_value(text: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> bool) -> bool {
    let start = text.len();
    text.extend_from_slice(&LONG_VALUE.to_le_bytes());
    let value_start = text.len();
    if !write(text) {
        text.truncate(start);
        return false;
    }

    let length = text.len() - value_start;
    if length < LONG_VALUE.into() {
        text[start..value_start].copy_from_slice(&(length as u16).to_le_bytes());
    } else {
        text.splice(value_start..value_start, (length as u32).to_le_bytes());
    }
    true
}

impl Inputs {
    #[inline]
    pub(super) fn clear(&mut self) {
        self.parts.clear();
        self.text.clear();
        self.costs.clear();
        self.picked.clear();
        self.skipped.clear();
    }

    #[inline]
    pub(super) fn with_request<R>(
        &self,
        part: &StoredPart,
        f: impl FnOnce(&Request<'_>) -> R,
    ) -> R {
        self.with_request_or_empty(Some(part), f)
    }

    /// Like [`Self::with_request`]. Without a part, the request has no values.
    #[inline(always)]
    pub(super) fn with_request_or_empty<R>(
        &self,
        part: Option<&StoredPart>,
        f: impl FnOnce(&Request<'_>) -> R,
    ) -> R {
        let (values, costs) = match part {
            Some(part) => (part.values(&self.text), &self.costs[part.costs.clone()]),
            None => (PackedValues { presence: 0, bytes: &[] }, &[][..]),
        };
        values.with_slots(
            #[inline(always)]
            |values| f(&Request { values, costs }),
        )
    }

    /// Calls `visit` with the part's request and the limits that the caller named.
    pub(super) fn with_part(&self, part: &StoredPart, visit: &mut dyn FnMut(&RequestPart<'_>)) {
        let limits = part.picked.clone().map(|range| &self.picked[range]);
        self.with_request(part, |request| visit(&RequestPart { request: *request, limits }));
    }

    /// Copies `request`, and returns the index of the new part. If the policy derives some attributes
    /// from the request, the values are stored as limits see them.
    #[inline(never)]
    pub(super) fn store(
        &mut self,
        handle: &Handle,
        request: &Request<'_>,
        picked: Option<&[u16]>,
    ) -> usize {
        let Self { text, decoded, .. } = self;
        let values_start = text.len();
        let mut presence = 0;
        if handle.slots().declares_attributes() {
            for slot in 0..handle.slots().len() {
                let write = |out: &mut _| handle.slots().write_value(slot, request, decoded, out);
                presence |= u32::from(push_value(text, write)) << slot;
            }
        } else {
            for (slot, value) in (0..SLOTS_MAX).zip(request.values) {
                let Some(value) = value else { continue };
                presence |= 1 << slot;
                push_value(text, |out| {
                    out.extend_from_slice(value);
                    true
                });
            }
        }

        let index = self.push_part(presence, values_start, request.costs);
        if let Some(picked) = picked {
            self.pick(index, picked.iter().copied());
        }
        index
    }

    /// Restricts the part at `index` to `limits`.
    pub(super) fn pick(&mut self, index: usize, limits: impl Iterator<Item = u16>) {
        let from = self.picked.len();
        self.picked.extend(limits);
        self.parts[index].picked = Some(from..self.picked.len());
    }

    /// Like [`Self::store`], for values that are already packed.
    #[inline(always)]
    pub(super) fn store_packed(
        &mut self,
        handle: &Handle,
        values: PackedValues<'_>,
        costs: &[u64],
    ) -> usize {
        if handle.slots().declares_attributes() {
            return values
                .with_slots(|values| self.store(handle, &Request { values, costs }, None));
        }
        let values_start = self.text.len();
        self.text.extend_from_slice(values.bytes);
        self.push_part(values.presence, values_start, costs)
    }

    #[inline(always)]
    fn push_part(&mut self, presence: u32, values_start: usize, costs: &[u64]) -> usize {
        let costs_start = self.costs.len();
        if !costs.is_empty() {
            self.costs.extend_from_slice(costs);
        }
        let index = self.parts.len();
        self.parts.push(StoredPart {
            presence,
            values_start,
            costs: costs_start..costs_start + costs.len(),
            picked: None,
            rate: None,
            resolved: None,
        });
        index
    }
}
