//! Retries an item that was refused because there is no capacity for one of its counters.
//!
//! Capacity is space in the table and in memory, not quota. The engine refuses the whole item, but
//! a caller who fills one limit must not disable the others. So the item is retried without the
//! full limit, unless that limit has `when_unavailable = "deny"`. With `"local"`, a [local fallback
//! counter](crate::check::FallbackDecider) first decides for the full limit. In a cluster the retry
//! takes a second log entry, which every release can apply.
//!
//! Here `index` refers to an item, `charge_index` to the charges of all items, and `position` to
//! the charges of one item. If an item has the charges `5..8`, position 1 is charge index 6.

use tollkeeper_engine::charge::{Amend, Charge, Effect, LimitId};
use tollkeeper_engine::decision::{Reading, Verdict};
use tollkeeper_engine::kinds::CounterStorage;
use tollkeeper_engine::local::{CountMode, LocalAdmission, LocalFallback};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_policy::{Handle, WhenUnavailable};

use crate::Service;

use super::{Operation, Requests, ServiceView};

/// A charge whose counter could not be allocated.
#[derive(Clone, Copy)]
struct UnallocatedCharge {
    charge_index: usize,
    /// Whether the cost fits the quota.
    fits: bool,
}

/// The part of an item that was charged to local fallback counters.
pub(super) struct FallbackCharges {
    pub(super) item: usize,
    /// Each reading with the position of its charge in the item.
    pub(super) readings: Vec<(usize, Reading)>,
    pub(super) delay: Nanos,
    pub(super) admission: LocalAdmission,
}

/// An item that was refused with `TableFull`.
pub(crate) struct RefusedItem<'a> {
    requests: &'a mut Requests,
    index: usize,
}

impl<'a> RefusedItem<'a> {
    pub(crate) fn new(requests: &'a mut Requests, index: usize) -> Self {
        Self { requests, index }
    }

    /// Prepares the item for another attempt without the counters that cannot be allocated. Returns
    /// `false` if the refusal stands.
    ///
    /// `full_limit` is the limit that is full, or `None` if the whole table is. Retries terminate,
    /// because each one omits a charge or counts against a maximum.
    #[cold]
    pub(crate) fn retry_without_full_limits(
        &mut self,
        full_limit: Option<LimitId>,
        view: ServiceView<'_>,
        now: Now,
        service: &Service,
    ) -> bool {
        let range = self.requests.items[self.index].charges.clone();
        let charges = &self.requests.charges[range.clone()];
        let table_charges = service.state.plain_charges(charges, view.pinned, now);
        let mut unallocated = self.unallocated_charges(&table_charges, full_limit, view, now);
        if unallocated.is_empty() {
            return self.requests.items[self.index].try_requeue_for_capacity();
        }

        for charge in &unallocated {
            service.refused_keys.record(self.requests.charges[charge.charge_index].limit, now.time);
        }

        let item = self.requests.item(self.index);
        let Some(handle) = item.handle(view.loaded) else { return false };
        // If one limit of a payment were omitted, another would pay in its place. Without the limit that
        // it waits for, the whole queue would pass.
        let is_required = |charge: &Charge| {
            charge.is_payment() || item.has_waited() && handle.permit_wait(charge).is_some()
        };
        if unallocated.iter().any(|charge| is_required(&self.requests.charges[charge.charge_index]))
        {
            return false;
        }

        let is_unallocated = |position| {
            unallocated.iter().any(|charge| charge.charge_index == range.start + position)
        };
        let has_other_limits = view
            .pinned
            .charges_needing_capacity(&self.requests.charges[range.clone()], now)
            .any(|(position, charge)| !is_unallocated(position) && !is_unlimited(charge));

        match self.requests.items[self.index].operation {
            Operation::Amend { amend: Amend::AddCost, .. } if has_other_limits => {
                // A report is never denied, so the verdict does not matter.
                self.admit_locally(&unallocated, view, now, service);
                // Remove from the back, so that the remaining indexes stay valid.
                while let Some(UnallocatedCharge { charge_index, .. }) = unallocated.pop() {
                    let charges = &mut self.requests.items[self.index].charges;
                    self.requests.charges[charge_index..charges.end].rotate_left(1);
                    charges.end -= 1;
                }
            }
            Operation::Check { .. } => {
                if self.must_refuse(handle, &unallocated, has_other_limits) {
                    return false;
                }
                if self.admit_locally(&unallocated, view, now, service) == Verdict::Deny {
                    return false;
                }

                for UnallocatedCharge { charge_index, fits } in unallocated {
                    let quota = &mut self.requests.charges[charge_index].quota;
                    // A cost that would not fit even a new counter is still denied.
                    let kind = quota.kind();
                    *quota = if fits { Quota::Unlimited(kind) } else { Quota::Blocked(kind) };
                }
            }
            _ => return false,
        }

        self.requests.items[self.index].requeue();
        true
    }

    /// Returns whether a full limit fails closed, or a retry would have nothing left to decide.
    fn must_refuse(
        &self,
        handle: &Handle,
        unallocated: &[UnallocatedCharge],
        has_other_limits: bool,
    ) -> bool {
        if unallocated.iter().any(|charge| self.denies_when_full(handle, charge.charge_index)) {
            return true;
        }

        // If no limit is left to decide, the response must be marked as inexact.
        let is_undecided = unallocated.iter().all(|charge| {
            charge.fits && self.requests.charges[charge.charge_index].effect == Effect::Enforce
        });
        is_undecided && !has_other_limits
    }

    /// Returns whether the item is denied if this charge gets no counter.
    fn denies_when_full(&self, handle: &Handle, charge_index: usize) -> bool {
        let item = self.requests.item(self.index);
        let limit = item.limits().get(charge_index - item.charges.start);
        let limit = limit.and_then(|limit| handle.limits().get(usize::from(*limit)));
        let setting = limit.map_or(WhenUnavailable::Deny, |limit| limit.when_unavailable);

        let charge = &self.requests.charges[charge_index];
        let is_credit = setting == WhenUnavailable::Local && charge.is_credit();
        charge.effect == Effect::Enforce && (setting == WhenUnavailable::Deny || is_credit)
    }

    fn uses_fallback_counter(&self, charge_index: usize, view: ServiceView<'_>) -> bool {
        let item = self.requests.item(self.index);
        let charge = &self.requests.charges[charge_index];
        LocalFallback::can_count(&charge.quota)
            && item.when_unavailable(view.loaded, charge) == WhenUnavailable::Local
    }

    /// Charges the unallocated charges to local fallback counters, where the policy asks for that.
    /// Returns `Deny` only if those counters deny.
    fn admit_locally(
        &mut self,
        unallocated: &[UnallocatedCharge],
        view: ServiceView<'_>,
        now: Now,
        service: &Service,
    ) -> Verdict {
        let mut indexes: Vec<usize> =
            unallocated.iter().map(|charge| charge.charge_index).collect();
        indexes.retain(|charge_index| self.uses_fallback_counter(*charge_index, view));

        let item = &self.requests.items[self.index];
        let is_reservation = item.step.is_some();
        if indexes.is_empty() || is_reservation {
            return Verdict::Allow;
        }
        if unallocated.iter().any(|charge| !charge.fits) {
            // The caller handles a cost that exceeds its quota.
            return Verdict::Allow;
        }

        let is_report = matches!(item.operation, Operation::Amend { .. });
        let count_mode = if is_report { CountMode::Report } else { CountMode::Check };
        let charges: Vec<Charge> =
            indexes.iter().map(|charge_index| self.requests.charges[*charge_index]).collect();
        let Some(local) =
            service.local_fallback().admit_without_capacity(&charges, count_mode, view, now)
        else {
            return Verdict::Deny;
        };

        let readings = indexes
            .iter()
            .map(|charge_index| charge_index - item.charges.start)
            .zip(local.readings)
            .collect();
        self.requests.fallback_charges.push(FallbackCharges {
            item: self.index,
            readings,
            delay: local.decision.delay,
            admission: local.admission,
        });
        Verdict::Allow
    }

    /// Returns the charges that have no counter in this node's table.
    ///
    /// If there are none, returns those that may still need memory: fresh counters and permits.
    fn unallocated_charges(
        &self,
        table_charges: &[Charge],
        full_limit: Option<LimitId>,
        view: ServiceView<'_>,
        now: Now,
    ) -> Vec<UnallocatedCharge> {
        let mut absent = Vec::new();
        let mut suspected = Vec::new();
        let mut readings = Vec::new();
        let range = self.requests.items[self.index].charges.clone();
        for (position, &charge) in view.pinned.charges_needing_capacity(table_charges, now) {
            let charge_index = range.start + position;
            let storage = charge.quota.storage();
            if storage == CounterStorage::None
                || full_limit.is_some_and(|full_limit| full_limit != charge.limit)
            {
                continue;
            }

            let peeked = view.pinned.peek(&[charge], &mut DecisionClock::at(now), &mut readings);
            let Some(reading) = peeked.ok().and(readings.first()) else { continue };
            if !view.pinned.has_counter(&charge) {
                absent.push(UnallocatedCharge { charge_index, fits: reading.fits });
            } else if reading.fill.is_fresh() {
                // The counter is fresh, so a cluster's leader may already have removed it.
                suspected.push(UnallocatedCharge { charge_index, fits: reading.fits });
            } else if storage == CounterStorage::Permits && reading.fits {
                // Each permit needs capacity too.
                suspected.push(UnallocatedCharge { charge_index, fits: true });
            }
        }
        if absent.is_empty() { suspected } else { absent }
    }
}

fn is_unlimited(charge: &Charge) -> bool {
    matches!(charge.quota, Quota::Unlimited(_))
}
