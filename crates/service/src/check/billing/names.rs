//! Supplies customer names for the totals of limits with `keep`.
//!
//! The engine knows a customer only by a hashed key, but a bill needs the attribute values behind
//! that key. A request whose key has no name yet therefore supplies one:
//!
//! | request decided | the name |
//! | --- | --- |
//! | on a standalone node | is stored immediately |
//! | through the log | follows in the same command batch |
//! | from a quota share | already exists, because the key's first request uses the log |
//! | by local fallback | follows the deferred charge |

use tollkeeper_engine::billing::totals::{TotalsEvent, has_capacity_everywhere};
use tollkeeper_engine::billing::totals_store::Totals;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::growth_budget::GrowthBudget;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{Handle, Limit, Scratch};

use crate::LoadedPolicy;
use crate::check::request::{ItemView, WithRequest};

/// The context needed to derive customer names from one request.
pub(in crate::check) struct Namer<'a> {
    pub(in crate::check) handle: &'a Handle,
    pub(in crate::check) with_request: WithRequest<'a>,
    pub(in crate::check) loaded: &'a LoadedPolicy,
    pub(in crate::check) now: Now,
}

impl Namer<'_> {
    /// Emits the name of `key`, which belongs to the request's charge at `position`.
    #[cold]
    pub(in crate::check) fn emit_name(
        &self,
        position: usize,
        key: Key,
        limit: &Limit,
        emit: &mut dyn FnMut(TotalsEvent<'_>),
    ) {
        let mut name = Vec::new();
        let context = self.loaded.context(self.now);
        (self.with_request)(position, &mut |request| {
            self.handle.write_key_name(
                limit,
                request,
                &context,
                &mut Scratch::default(),
                &mut name,
            );
        });
        emit(TotalsEvent::Name { key, name_mask: limit.keys.shown_parts, name: &name });
    }
}

/// Returns the charges that may add to a total that has no name, with their positions and limits.
pub(in crate::check) fn unnamed_charges<'a>(
    item: ItemView<'a>,
    handle: &'a Handle,
    totals: &'a Totals,
) -> impl Iterator<Item = (usize, &'a Charge, &'a Limit)> {
    let costs_as_charged = item.is_check() && !item.has_step();
    let charges = item.charges().iter().enumerate();
    charges.filter_map(move |(position, charge)| {
        let limit = handle.limit(charge.limit).filter(|limit| limit.retention.keep.is_some())?;
        // A settlement, or the retroactive cost of a denied check, may be booked on a limit that is
        // on standby.
        let may_pay_later =
            charge.on.is_retroactive() || (charge.is_payment() && !costs_as_charged);
        let is_on_standby =
            !may_pay_later && item.readings().get(position).is_some_and(Reading::is_on_standby);
        let may_add = (charge.cost > 0 || !costs_as_charged) && !is_on_standby;
        (may_add && !totals.is_named(charge.key, limit.keys.shown_parts))
            .then_some((position, charge, limit))
    })
}

/// Returns whether the request may add to a total that has no name, and inherits none from its
/// chain.
#[inline]
pub(in crate::check) fn lacks_name(
    item: ItemView<'_>,
    loaded: &LoadedPolicy,
    totals: &Totals,
) -> bool {
    if !totals.is_in_use() || !item.is_charging() {
        return false;
    }
    let Some(handle) = item.handle(loaded).filter(|handle| handle.limits().has_totals()) else {
        return false;
    };

    let charges = item.charges();
    let is_plain_check = item.is_check() && !item.has_step();
    unnamed_charges(item, handle, totals).any(|(_, charge, limit)| {
        !(is_plain_check && totals.inherits_name(charge, charges, limit.keys.shown_parts))
    })
}

/// Returns whether the request belongs to an account that an operator has recorded.
#[cold]
pub(in crate::check) fn is_for_account(item: ItemView<'_>, loaded: &LoadedPolicy) -> bool {
    let Some(handle) = item.handle(loaded).filter(|handle| handle.limits().has_totals()) else {
        return false;
    };
    item.with_request(None, |request| {
        handle.has_recorded_account(request, &loaded.context(Now::default()))
    })
}

/// Returns whether the request is for a recorded account, and may need a new total that an unknown
/// customer would be refused for lack of memory.
#[inline]
pub(in crate::check) fn needs_account_priority(
    item: ItemView<'_>,
    loaded: &LoadedPolicy,
    totals: &Totals,
    growth_budget: &GrowthBudget,
) -> bool {
    !has_capacity_everywhere(totals.bytes(), growth_budget)
        && lacks_name(item, loaded, totals)
        && is_for_account(item, loaded)
}

#[cold]
pub(in crate::check) fn emit_missing_names(
    item: ItemView<'_>,
    loaded: &LoadedPolicy,
    totals: &Totals,
    now: Now,
    emit: &mut dyn FnMut(TotalsEvent<'_>),
) {
    let Some(handle) = item.handle(loaded) else { return };
    let with_request: WithRequest<'_> = &|position, emit| item.with_request(Some(position), emit);
    let namer = Namer { handle, with_request, loaded, now };
    for (position, charge, limit) in unnamed_charges(item, handle, totals) {
        namer.emit_name(position, charge.key, limit, emit);
    }
}
