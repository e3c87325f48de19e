//! Converts a request's costs and attribute values to the slices that the policy expects.
//!
//! A [`Handle`] has one slot per attribute and one meter per kind of cost. A frame carries only the
//! values that are present, with a bitmap of their slots. With three slots, the bitmap `0b101` and
//! the values `a` and `b` become `[Some(a), None, Some(b)]`.

use tollkeeper_policy::Handle;
use tollkeeper_protocol::codec::{List, Sparse};
use tollkeeper_protocol::limits::{LONG_VALUE_BYTES_MAX, METERS_MAX, SLOTS_MAX};
use tollkeeper_service::PackedValues;

use super::error::{RequestError, refuse};

/// Returns one cost per meter, with 0 for omitted meters. `buffer` holds the costs. Without any costs,
/// returns an empty slice, which the policy charges as one request.
#[inline(always)]
pub(super) fn collect_costs<'c>(
    sent: List<'_, u64>,
    handle: &Handle,
    buffer: &'c mut Option<[u64; METERS_MAX]>,
) -> Result<&'c [u64], RequestError> {
    let found = sent.len();
    let max = handle.meters().len();
    if found == 0 {
        return Ok(&[]);
    }
    if found > max {
        return Err(RequestError::TooManyCosts { found, max });
    }
    let costs = buffer.insert([0; METERS_MAX]);
    for (cost, to) in sent.iter().zip(costs.iter_mut()) {
        *to = cost;
    }
    Ok(&costs[..max])
}

pub(super) fn collect_minimums(
    sent: List<'_, u64>,
    handle: &Handle,
) -> Result<Vec<u64>, RequestError> {
    let found = sent.len();
    let max = handle.meters().len();
    if found > max {
        return Err(RequestError::TooManyMinimums { found, max });
    }
    Ok(sent.iter().collect())
}

/// Returns the values of a decoded request, if `handle` has a slot for each.
#[inline(always)]
pub(super) fn packed_values<'a>(
    handle: &Handle,
    sparse: &Sparse<'a>,
) -> Result<PackedValues<'a>, RequestError> {
    const _: () = assert!(LONG_VALUE_BYTES_MAX < u16::MAX as usize);

    let slots = handle.slots().len();
    let presence = sparse.presence();
    if presence >> slots.min(SLOTS_MAX) != 0 {
        return refuse(RequestError::UnknownSlot { presence, slots });
    }
    Ok(PackedValues { presence: presence as u32, bytes: sparse.as_wire().unwrap_or_default() })
}

/// Calls `f` with one optional value per slot of `handle`.
pub(super) fn with_values<'a, R>(
    handle: &Handle,
    sparse: &Sparse<'a>,
    f: impl FnOnce(&[Option<&'a [u8]>]) -> R,
) -> Result<R, RequestError> {
    let mut all = [None; SLOTS_MAX];
    packed_values(handle, sparse)?.with_slots(|values| all[..values.len()].copy_from_slice(values));
    Ok(f(&all[..handle.slots().len().min(SLOTS_MAX)]))
}
