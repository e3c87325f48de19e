//! Resolves items again when the policy or a calendar window changes while they wait for the log.
//!
//! The log charges nothing for a command batch that was resolved under another policy. Its items
//! are then resolved again from their stored values. Values are stored by position, so this works
//! only if the item's [`Handle`] has kept its [layout](Handle::layout). Otherwise the client gets
//! [`CheckError::StaleHandle`].

use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{Handle, Scratch};

use crate::{CheckError, LoadedPolicy};

use super::{Item, ItemStage, Operation, Requests, ServiceView};

/// Returns whether the item keeps its result across a policy change, so that it is not charged
/// twice. If nothing has been charged, no item does.
fn is_final(requests: &Requests, index: usize) -> bool {
    requests.may_have_charged()
        && matches!(
            requests.items[index].stage,
            ItemStage::Applied(_) | ItemStage::Counted(_) | ItemStage::Rejected(_)
        )
}

/// Returns whether the items can continue under `after`.
///
/// A final result refers to its limits by position, so its handle must keep its layout until the
/// response has been sent.
pub(crate) fn can_switch_policy(
    requests: &Requests,
    before: &LoadedPolicy,
    after: &LoadedPolicy,
) -> bool {
    // A counted item has already had its response.
    let is_unanswered =
        |index: &usize| !matches!(requests.items[*index].stage, ItemStage::Counted(_));
    (0..requests.items.len()).filter(is_unanswered).filter(|index| is_final(requests, *index)).all(
        |index| {
            let layout_before = requests.item(index).handle(before).map(Handle::layout);
            let layout_after = requests.item(index).handle(after).map(Handle::layout);
            layout_before == layout_after
        },
    )
}

/// Fails the submitted items that have a handle, when they cannot switch policy because other items
/// were decided from quota shares. Unlike a stale command batch, they do not fail open.
pub(crate) fn reject_submitted(requests: &mut Requests, loaded: &LoadedPolicy) {
    for index in 0..requests.items.len() {
        if let ItemStage::Submitted(_) = requests.items[index].stage
            && let Some(handle) = requests.item(index).handle(loaded)
        {
            requests.items[index].stage =
                ItemStage::Rejected(CheckError::StaleHandle(handle.number()));
        }
    }
}

/// Resolves every item that is not final under the policy in `view`.
pub(crate) fn resolve_again(
    requests: &mut Requests,
    before: &LoadedPolicy,
    view: ServiceView<'_>,
    now: Now,
) {
    requests.calendar_time = None;
    requests.cancel_probe();
    if !requests.may_have_charged() {
        requests.outcomes.clear();
        requests.fallback_charges.clear();
        requests.changes.before.clear();
    }

    let layout = |loaded: &LoadedPolicy, number| loaded.policy.handle(number).map(Handle::layout);
    let mut scratch = Scratch::default();
    for index in 0..requests.items.len() {
        if is_final(requests, index) {
            continue;
        }
        let handle = requests.item(index).handle(before).map(Handle::number);
        match handle.filter(|number| layout(before, *number) != layout(view.loaded, *number)) {
            Some(number) => {
                requests.items[index].stage = ItemStage::Rejected(CheckError::StaleHandle(number));
            }
            // An update of a reservation does not depend on the policy, so its rejection stands.
            None if matches!(
                requests.items[index],
                Item { operation: Operation::UpdateReservation, stage: ItemStage::Rejected(_), .. }
            ) => {}
            None if resolve_one_again(requests, index, before, view.loaded) => {}
            None => {
                requests.items[index].stage = ItemStage::New;
                // An error is stored in the item.
                let _ = requests.resolve(index, view, &mut scratch, || now);
            }
        }
    }
}

/// Recomputes the charge of a `CheckOne` item. Returns `false` for any other operation.
fn resolve_one_again(
    requests: &mut Requests,
    index: usize,
    before: &LoadedPolicy,
    loaded: &LoadedPolicy,
) -> bool {
    let item = &mut requests.items[index];
    let Operation::CheckOne { handle: number, limit, value } = &mut item.operation else {
        return false;
    };

    let single_limit_of = |loaded: &LoadedPolicy| {
        loaded.policy.handle(*number).and_then(Handle::single_limit).copied()
    };
    let new = single_limit_of(loaded).filter(|_| !loaded.is_overridden(*number));
    item.stage = match (single_limit_of(before), new) {
        (Some(old), Some(new)) if old.slot == new.slot => {
            let key = new.key(value.slice(&requests.inputs.text));
            *limit = new.limit_index;
            requests.charges[item.charges.start] = Charge::new(key, new.quota, new.cost, new.limit);
            ItemStage::New
        }
        // The check now needs values that were not stored.
        _ => ItemStage::Rejected(CheckError::StaleHandle(*number)),
    };
    true
}
