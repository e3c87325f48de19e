//! Converts a request's costs and attribute values to the slices that the policy expects.
//!
//! A [`Handle`] has one slot per attribute and one meter per kind of cost. A frame carries only the
//! values that are present, with a bitmap of their slots. With three slots, the bitmap `0b101` and
//! the values `a` and `b` become `[Some(a), None, Some(b)]`.

use tollkeeper_policy::Handle;
use tollkeeper_protocol::codec::{List, Sparse};
use tollkeeper_protocol::limits::{METERS_MAX, SLOTS_MAX};

use super::error::RequestError;

/// Returns one cost per meter, with 0 for omitted meters, so `costs` must be zeroed. Without any
/// costs, returns an empty slice, which the policy charges as one request.
pub(super) fn collect_costs<'c>(
    sent: List<'_, u64>,
    handle: &Handle,
    costs: &'c mut [u64; METERS_MAX],
) -> Result<&'c [u64], RequestError> {
    let found = sent.len();
    let max = handle.meters().len();
    if found == 0 {
        return Ok(&[]);
    }
    if found > max {
        return Err(RequestError::TooManyCosts { found, max });
    }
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

/// Most handles have at most this many slots. They use a smaller array, which is cheaper to
/// initialize.
const INLINE_SLOTS: usize = 4;

/// Calls `f` with one optional value per slot of `handle`.
#[inline(always)]
pub(super) fn with_values<'a, R>(
    handle: &Handle,
    sparse: &Sparse<'a>,
    f: impl FnOnce(&[Option<&'a [u8]>]) -> R,
) -> Result<R, RequestError> {
    let slots = handle.slots().len();
    let presence = sparse.presence();
    if presence.checked_shr(slots as u32).is_some_and(|beyond| beyond != 0) {
        return Err(RequestError::UnknownSlot { presence, slots });
    }

    let (mut small, mut all);
    let values: &mut [_] = if slots <= INLINE_SLOTS {
        small = [None; INLINE_SLOTS];
        &mut small[..slots]
    } else {
        all = [None; SLOTS_MAX];
        &mut all[..slots.min(SLOTS_MAX)]
    };

    for (slot, value) in sparse.iter() {
        if let Some(to) = values.get_mut(slot) {
            *to = Some(value);
        }
    }
    Ok(f(values))
}
