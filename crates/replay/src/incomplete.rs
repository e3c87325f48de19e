//! Counts *incomplete* requests: readable log lines that lack a value that a limit needs.
//!
//! A replay may decide such a request differently from a server, so these requests count towards
//! `--max-unread`. See `omissions` for fields that no line has.

use std::collections::BTreeMap;

use tollkeeper_engine::quota::Kind;
use tollkeeper_policy::{Handle, Limit, REQUESTS, SlotUse};

use crate::log::{DURATION, IP, Log, LoggedRequest, METHOD, PATH, STATUS};

pub(crate) struct IncompleteRequests<'p> {
    /// The number of incomplete requests, by the first field that each lacks.
    pub(crate) requests: BTreeMap<&'p str, u64>,
    /// If false, an empty field means that the client sent no value, which a server would also have
    /// seen.
    pub(crate) treats_empty_as_missing: bool,
    /// The field indexes of the policy's attributes that occur in the logs.
    attributes: Vec<usize>,
    /// The names and indexes of `path` and `method`, if the policy has routes and the logs have
    /// these fields.
    route: Vec<(&'p str, usize)>,
    reads_address: bool,
    /// For each limit, the field indexes of the amounts that it charges. A line needs at least one
    /// of these fields.
    amounts: Vec<Vec<usize>>,
    handle: &'p Handle,
}

impl<'p> IncompleteRequests<'p> {
    pub(crate) fn new(handle: &'p Handle, log: &Log) -> Self {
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

    pub(crate) fn record(&mut self, missing: &'p str) {
        *self.requests.entry(missing).or_default() += 1;
    }

    pub(crate) fn has_unlogged_attribute(&self, logged: &LoggedRequest<'_>) -> bool {
        self.attributes.iter().any(|index| self.is_unlogged(logged, *index))
    }

    /// Returns whether the gateway failed to log the field. Every request has an address, so an
    /// empty `ip` always counts.
    pub(crate) fn is_unlogged(&self, logged: &LoggedRequest<'_>, index: usize) -> bool {
        match logged.field(index) {
            None => true,
            Some(value) => value.is_empty() && (self.treats_empty_as_missing || index == IP),
        }
    }

    /// Returns the first field that the request lacks and that routing or one of `limits` needs.
    /// The caller checks for missing attributes.
    pub(crate) fn missing_field(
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

        // A failed request often has no cost to log.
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

/// Returns the indexes of the fields that make up the cost for `limit`. Empty if the limit counts
/// requests, because that cost has a default.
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
