//! Copies of the requests' attribute values and costs, which outlive the read buffer.
//!
//! A [`Handle`] gives each attribute a position, called a *slot*. All items share the same buffers.
//! If the first item has `user=ada` and the second `user=bob`, then `text` is `adabob` and `values`
//! has the ranges `0..3` and `3..6`.

use core::ops::Range;

use tollkeeper_policy::maxima::SLOTS_MAX;
use tollkeeper_policy::{Handle, Request, RequestPart, ResolveError, Resolved, SkippedLimit};

use super::RequestRate;

/// Flat buffers that hold the inputs of all items.
#[derive(Default)]
pub(super) struct Inputs {
    pub(super) parts: Vec<StoredPart>,
    /// The bytes of all attribute values.
    pub(super) text: Vec<u8>,
    /// Scratch space in which the policy decodes a parameter, cookie or token.
    pub(super) decoded: Vec<u8>,
    /// One entry for each slot of each part. `None` for a missing attribute.
    pub(super) values: Vec<Option<ValueRange>>,
    pub(super) costs: Vec<u64>,
    /// The indexes of limits that callers named.
    pub(super) picked: Vec<u16>,
    /// The limits that reports skipped, with the index of each report's part. Resolving a part
    /// again adds an entry, so the last entry is current.
    pub(super) skipped: Vec<(usize, Vec<SkippedLimit>)>,
}

/// One request of a handle, as ranges of the buffers in [`Inputs`]. A check may have several parts,
/// which are charged all or nothing.
pub(super) struct StoredPart {
    pub(super) handle: u32,
    pub(super) values: Range<usize>,
    pub(super) costs: Range<usize>,
    /// `None` if the caller named no limits.
    pub(super) picked: Option<Range<usize>>,
    /// Whether the part reports a request that was already served.
    pub(super) is_report: bool,
    pub(super) rate: Option<RequestRate>,
    /// `None` until the part is resolved.
    pub(super) resolved: Option<Result<Resolved, ResolveError>>,
}

impl StoredPart {
    /// Returns whether the part resolved to the charge at this index of `Requests::charges`.
    #[inline]
    pub(super) fn has_charge(&self, charge_index: usize) -> bool {
        matches!(&self.resolved, Some(Ok(resolved)) if resolved.charges().contains(&charge_index))
    }
}

/// The location of a value in `Inputs::text`.
#[derive(Clone, Copy, Debug)]
pub(in crate::check) struct ValueRange {
    start: u32,
    bytes: u32,
}

impl ValueRange {
    #[inline]
    pub(super) fn slice(self, text: &[u8]) -> &[u8] {
        &text[self.start as usize..(self.start + self.bytes) as usize]
    }
}

impl Inputs {
    #[inline]
    pub(super) fn clear(&mut self) {
        self.parts.clear();
        self.text.clear();
        self.values.clear();
        self.costs.clear();
        self.picked.clear();
        self.skipped.clear();
    }

    #[inline(always)]
    pub(super) fn with_request<R>(
        &self,
        part: &StoredPart,
        f: impl FnOnce(&Request<'_>) -> R,
    ) -> R {
        with_values(&self.text, &self.values[part.values.clone()], |values| {
            f(&Request { values, costs: &self.costs[part.costs.clone()] })
        })
    }

    /// Calls `visit` with the part's request and the limits that the caller named.
    pub(super) fn with_part(&self, part: &StoredPart, visit: &mut dyn FnMut(&RequestPart<'_>)) {
        let limits = part.picked.clone().map(|range| &self.picked[range]);
        self.with_request(part, |request| visit(&RequestPart { request: *request, limits }));
    }

    /// Copies `request`, and returns the index of the new part.
    pub(super) fn store(
        &mut self,
        handle: &Handle,
        request: &Request<'_>,
        picked: Option<&[u16]>,
    ) -> usize {
        let values_start = self.values.len();
        let costs_start = self.costs.len();
        if handle.slots().declares_attributes() {
            self.store_declared(handle, request);
        } else {
            for value in request.values {
                let value = value.map(|value| self.store_value(value));
                self.values.push(value);
            }
        }

        self.costs.extend_from_slice(request.costs);
        let picked = picked.map(|picked| {
            let from = self.picked.len();
            self.picked.extend_from_slice(picked);
            from..self.picked.len()
        });

        self.parts.push(StoredPart {
            handle: handle.number(),
            values: values_start..self.values.len(),
            costs: costs_start..self.costs.len(),
            picked,
            is_report: false,
            rate: None,
            resolved: None,
        });
        self.parts.len() - 1
    }

    /// Stores the values as limits see them, for a policy that derives some attributes from the
    /// request.
    #[inline(never)]
    fn store_declared(&mut self, handle: &Handle, request: &Request<'_>) {
        for slot in 0..handle.slots().len() {
            let start = self.text.len() as u32;
            let is_present =
                handle.slots().write_value(slot, request, &mut self.decoded, &mut self.text);
            let bytes = self.text.len() as u32 - start;
            self.values.push(is_present.then_some(ValueRange { start, bytes }));
        }
    }

    #[inline]
    pub(super) fn store_value(&mut self, value: &[u8]) -> ValueRange {
        let start = self.text.len() as u32;
        self.text.extend_from_slice(value);
        ValueRange { start, bytes: value.len() as u32 }
    }
}

/// Most handles have at most this many slots, and can use a small array.
const INLINE_SLOTS: usize = 4;

/// Calls `f` with the slices of `text` that `ranges` refer to, without allocating.
#[inline]
pub(super) fn with_values<R>(
    text: &[u8],
    ranges: &[Option<ValueRange>],
    f: impl FnOnce(&[Option<&[u8]>]) -> R,
) -> R {
    let value_of = |range: &Option<ValueRange>| range.map(|range| range.slice(text));
    if ranges.len() <= INLINE_SLOTS {
        let mut values = [None; INLINE_SLOTS];
        for (value, range) in values.iter_mut().zip(ranges) {
            *value = value_of(range);
        }
        f(&values[..ranges.len()])
    } else {
        let mut values = [None; SLOTS_MAX];
        for (value, range) in values.iter_mut().zip(ranges) {
            *value = value_of(range);
        }
        f(&values[..ranges.len().min(SLOTS_MAX)])
    }
}
