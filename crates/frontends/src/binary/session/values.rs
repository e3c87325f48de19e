//! Puts the values and costs of a frame into the order of its handle's slots and meters.
//!
//! A [`Handle`] has a slot for each attribute that it reads, and a meter for each kind of cost. A
//! frame carries only the values that are present, and a mask of their slots. With three slots, the
//! mask `0b101` and the values `a` and `b` become `[Some(a), None, Some(b)]`.

use tollkeeper_policy::Handle;
use tollkeeper_protocol::codec::{List, Sparse};
use tollkeeper_protocol::limits::{METERS_MAX, SLOTS_MAX};

use super::error::RequestError;

/// The costs of a check or report, one for each meter of the handle. Empty if it names none.
pub(super) fn collect_costs<'c>(
    named: List<'_, u64>,
    handle: &Handle,
    costs: &'c mut [u64; METERS_MAX],
) -> Result<&'c [u64], RequestError> {
    let found = named.len();
    let max = handle.meters().len();
    if found == 0 {
        // The policy then charges one request.
        return Ok(&[]);
    }
    if found > max {
        return Err(RequestError::TooManyCosts { found, max });
    }
    for (cost, to) in named.iter().zip(costs.iter_mut()) {
        *to = cost;
    }
    // If the check names some costs, the others are zero.
    Ok(&costs[..max])
}

pub(super) fn collect_minimums(
    named: List<'_, u64>,
    handle: &Handle,
) -> Result<Vec<u64>, RequestError> {
    let found = named.len();
    let max = handle.meters().len();
    if found > max {
        return Err(RequestError::TooManyMinimums { found, max });
    }
    Ok(named.iter().collect())
}

/// Most handles have no more slots than this.
const INLINE_SLOTS: usize = 4;

/// Passes the values to `take`, one for each slot of the handle.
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

    // A small array is cheaper to clear than one for the most slots.
    let (mut few, mut all);
    let values: &mut [_] = if slots <= INLINE_SLOTS {
        few = [None; INLINE_SLOTS];
        &mut few[..slots]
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
