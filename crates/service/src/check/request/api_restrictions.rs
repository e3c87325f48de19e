//! Keeps a client that is restricted to some APIs from using other APIs' permits and reservations.
//!
//! These requests carry only an id, so the API is looked up in this node's state. A cluster node
//! may not have applied the id's entry yet. It then sends a *probe*, a no-op command, through the
//! log. Once the probe is applied, the node knows every id that the client can have received.

use std::sync::Arc;

use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::reservation::{ReservationId, Step};
use tollkeeper_engine::state::State;

use super::{ItemView, ServiceView};

/// The items whose client may use only some APIs.
#[derive(Default)]
pub(super) struct ApiRestrictions {
    /// Sorted by index.
    pub(super) items: Vec<RestrictedItem>,
    /// The item whose probe is in flight.
    pub(super) probing: Option<usize>,
    /// Whether a probe has been applied. An id that is still unknown then does not exist.
    pub(super) has_probed: bool,
}

pub(super) struct RestrictedItem {
    pub(super) index: usize,
    pub(super) apis: Arc<[Box<str>]>,
}

/// The owner of a permit or reservation.
///
/// If the limits of one id have different owners, the last variant wins: one limit of another API
/// makes the whole id `OtherApi`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    /// This node does not know the id, but the cluster may.
    Unknown,
    /// The client may use the id, or there is no such id.
    Client,
    OtherApi,
}

impl ApiRestrictions {
    #[inline]
    pub(super) fn clear(&mut self) {
        if !self.items.is_empty() {
            self.items.clear();
            self.probing = None;
            self.has_probed = false;
        }
    }
}

impl ItemView<'_> {
    /// Returns who owns the item's permit or reservation. An unrestricted item is the client's.
    #[inline]
    pub(crate) fn owner(self, state: &State, view: ServiceView<'_>) -> Owner {
        if self.requests.api_restrictions.items.is_empty() {
            Owner::Client
        } else {
            self.find_owner(state, view)
        }
    }

    #[inline(never)]
    fn find_owner(self, state: &State, view: ServiceView<'_>) -> Owner {
        let ApiRestrictions { items, has_probed, .. } = &self.requests.api_restrictions;
        let Ok(position) = items.binary_search_by_key(&self.index, |item| item.index) else {
            return Owner::Client;
        };

        let owner_lookup = OwnerLookup { apis: &items[position].apis, state, view };
        let found = match self.operands().step {
            Some(Step::Prolong { id, .. } | Step::Settle { id, .. } | Step::Cancel(id)) => {
                owner_lookup.for_reservation(*id)
            }
            Some(Step::Reserve { .. }) => Some(Owner::Client),
            None => {
                self.permit().map_or(Some(Owner::Client), |permit| owner_lookup.for_permit(permit))
            }
        };
        found.unwrap_or(if *has_probed { Owner::Client } else { Owner::Unknown })
    }
}

/// A search for the owner of an id. Its methods return `None` if the API cannot be found.
struct OwnerLookup<'a> {
    apis: &'a [Box<str>],
    state: &'a State,
    view: ServiceView<'a>,
}

impl OwnerLookup<'_> {
    fn for_reservation(&self, id: ReservationId) -> Option<Owner> {
        let reservations = self.state.reservations();
        let reservation = reservations.find(id)?;
        let of_permit = reservation.permit().and_then(|permit| self.for_permit(permit));
        let of_charges = reservation.charges().filter_map(|charge| self.for_charge(charge));
        of_charges.chain(of_permit).max()
    }

    fn for_permit(&self, id: PermitId) -> Option<Owner> {
        self.view.pinned.limits_of(id).filter_map(|limit| self.for_limit(limit)).max()
    }

    /// Finds the owner by the charge's limit, or else by its total: a settlement still reaches the
    /// totals of a limit that was removed from the policy.
    fn for_charge(&self, charge: &Charge) -> Option<Owner> {
        self.for_limit(charge.limit).or_else(|| {
            let totals = self.state.totals();
            let series = totals.with_customer(charge.key, |customer| customer.series)?;
            Some(self.for_api(&totals.lock_head().series.get(&series)?.api))
        })
    }

    fn for_limit(&self, limit: LimitId) -> Option<Owner> {
        if limit == LimitId::INLINE {
            return Some(Owner::Client);
        }
        Some(self.for_api(&self.view.loaded.policy.limit(limit)?.api))
    }

    fn for_api(&self, api: &str) -> Owner {
        if self.apis.iter().any(|api_name| **api_name == *api) {
            Owner::Client
        } else {
            Owner::OtherApi
        }
    }
}
