//! Counts the requests whose line lacks what a limit needs for them. `omissions` has what all lines
//! lack.

use std::collections::BTreeMap;

use crate::engine::quota::Kind;
use crate::policy::{Handle, Limit, REQUESTS, SlotUse};

use super::log::{DURATION, IP, Log, LoggedRequest, METHOD, PATH, STATUS};

/// What the limits of one policy need of a line, and how many lines have lacked it.
pub(super) struct IncompleteRequests<'p> {
    /// By the first thing that they lack.
    pub(super) requests: BTreeMap<&'p str, u64>,
    /// Whether an empty field is a lack. If not, it says that the request had no such attribute.
    pub(super) treats_empty_as_missing: bool,
    /// The indexes of the attributes that some lines have.
    attributes: Vec<usize>,
    /// Those of method and path, if the policy has routes and some lines have them.
    route: Vec<(&'p str, usize)>,
    reads_address: bool,
    /// For each limit, the indexes of the amounts that it charges. A line needs one of them.
    amounts: Vec<Vec<usize>>,
    handle: &'p Handle,
}

impl<'p> IncompleteRequests<'p> {
    pub(super) fn new(handle: &'p Handle, log: &Log) -> Self {
        let slots = handle.slots().iter().filter(|slot| log.has_attribute(&slot.name));
        let attributes = slots.flat_map(|slot| log.attribute_indexes(&slot.name)).collect();

        let mut route = Vec::new();
        if handle.slots().iter().any(|slot| slot.slot_use == SlotUse::Route) {
            route.extend([("path", PATH), ("method", METHOD)]);
            route.retain(|(name, _)| log.has_attribute(name));
        }

        Self {
            requests: BTreeMap::new(),
            treats_empty_as_missing: false,
            attributes,
            route,
            reads_address: handle.slot("ip").is_some(),
            amounts: handle
                .limits()
                .iter()
                .map(|limit| amount_indexes(handle, limit, log))
                .collect(),
            handle,
        }
    }

    pub(super) fn record(&mut self, missing: &'p str) {
        *self.requests.entry(missing).or_default() += 1;
    }

    /// Whether a line does not tell one of the attributes that others have.
    pub(super) fn has_unlogged_attribute(&self, logged: &LoggedRequest<'_>) -> bool {
        self.attributes.iter().any(|index| self.is_unlogged(logged, *index))
    }

    /// Whether a line leaves open what its request had for a value. Every request has an address.
    pub(super) fn is_unlogged(&self, logged: &LoggedRequest<'_>, index: usize) -> bool {
        match logged.field(index) {
            None => true,
            Some(value) => value.is_empty() && (self.treats_empty_as_missing || index == IP),
        }
    }

    /// What a line lacks besides attributes, if these limits are charged for it.
    pub(super) fn missing_field(
        &self,
        logged: &LoggedRequest<'_>,
        mut limits: impl Iterator<Item = u16>,
    ) -> Option<&'p str> {
        if self.reads_address && logged.entry.has_text_address {
            return Some("ip");
        }
        if let Some((name, _)) = self.route.iter().find(|(_, index)| logged.value(*index).is_none())
        {
            return Some(name);
        }
        limits.find_map(|limit| self.missing_field_for_limit(logged, limit.into()))
    }

    fn missing_field_for_limit(&self, logged: &LoggedRequest<'_>, index: usize) -> Option<&'p str> {
        let limit = &self.handle.limits()[index];
        let amounts = &self.amounts[index];
        let is_amount_missing =
            !amounts.is_empty() && amounts.iter().all(|part| logged.value(*part).is_none());
        let is_status_missing = logged.entry.has_invalid_status || logged.field(STATUS).is_none();

        // A request that has failed often has no cost.
        let has_failed = matches!(logged.value(STATUS), Some([b'4' | b'5', _, _]));
        if is_amount_missing && !has_failed {
            Some(&self.handle.meters()[usize::from(limit.pricing.meter)])
        } else if limit.kind() == Kind::Concurrent && logged.entry.duration.is_none() {
            Some(DURATION)
        } else {
            (is_status_missing && self.handle.slots().is_in_condition(limit, "status"))
                .then_some("status")
        }
    }
}

/// The indexes of the amounts that a limit charges. It needs none if it counts requests.
fn amount_indexes(handle: &Handle, limit: &Limit, log: &Log) -> Vec<usize> {
    let mut indexes = Vec::new();
    for (index, meter) in handle.meters().iter().enumerate() {
        if limit.pricing.reads_meter(index) {
            if **meter == *REQUESTS {
                return Vec::new();
            }
            indexes.extend(log.meter_indexes(meter));
        }
    }
    indexes
}
