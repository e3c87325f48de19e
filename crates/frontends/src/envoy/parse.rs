//! Turns a decoded message into policy requests. No I/O.
//!
//! The domain names an API, and each descriptor is one request. A descriptor's entries are
//! attributes, except for these:
//!
//! | Key | Meaning |
//! | --- | --- |
//! | `method`, `path` | Select the route. |
//! | `@cookie`, `@host`, `@authorization`, `@query` | Contain attributes to extract. |
//! | `limit` | Restricts the request to this limit. |
//! | `@cost`, `@cost.METER` | Sets a cost. |
//! | `settle` | Charges actual usage after the request has finished. |
//! | `report` | Charges the limits that count a request only after its response. |
//! | `permit` | Releases this permit. |
//!
//! In an API with plain keys, all entries are attributes.
//!
//! Proxies fail open if a call fails. A [`DescriptorError`] therefore does not fail the call: the
//! invalid part is ignored with a warning, and the rest is still enforced.

use std::borrow::Cow;
use std::num::IntErrorKind;

use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::hex;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::quota::{UNITS_MAX, WINDOW_MAX};
use tollkeeper_engine::time::Now;
use tollkeeper_policy::envoy_names::{
    DESCRIPTOR, PlainNames, api_name, attribute_name, is_legacy_attribute_name, plain_descriptor,
};
use tollkeeper_policy::{Context, Handle, Policy, REQUESTS, Request, RequestPart};
use tollkeeper_service::{LoadedPolicy, RequestRate, SharedDecider};

use super::extract;
use super::grpc::{CallError, excerpt};
use super::proto::{RateLimitDescriptor, RateLimitOverride, RateLimitRequest, UNITS};
use super::{DESCRIPTORS_MAX, ENTRIES_MAX};

const LIMIT: &str = "limit";
const PERMIT: &str = "permit";
const SETTLE: &str = "settle";
const REPORT: &str = "report";
const COST: &str = "@cost";

/// The method and the path are the first slots of an API's handle.
const ROUTE_SLOTS: usize = 2;

pub(super) struct ParsedCall<'a> {
    pub(super) handle: &'a Handle,
    /// In the order of the call, up to the last descriptor that counts. `None` for one that is
    /// ignored.
    pub(super) descriptors: Vec<Option<Descriptor<'a>>>,
    /// The first problem that did not fail the call, such as a [`DescriptorError`] or a missing
    /// permission. The response has it in its metadata, as `error`.
    pub(super) warning: Option<String>,
}

impl ParsedCall<'_> {
    /// Returns whether the call, which looks like a check, may carry costs that were already
    /// incurred.
    pub(super) fn may_charge_retroactively(&self) -> bool {
        let mut costs = self.descriptors.iter().flatten().flat_map(|descriptor| &descriptor.costs);
        costs.any(|cost| *cost > 0)
            && self.handle.limits().iter().any(|limit| limit.charging.is_retroactive())
    }
}

/// A problem with one descriptor. The message is written to follow `descriptors[N]: `.
#[derive(Debug, thiserror::Error)]
pub(super) enum DescriptorError {
    #[error("is missing")]
    Missing,
    #[error("must have only attributes in a call of this method")]
    NotOnlyAttributes,
    #[error("`limit.unit` must be one of SECOND to YEAR, but is {found}")]
    Unit { found: i32 },
    #[error("`limit.unit_multiplier` must be 1 to {max} for this unit, but is {found}")]
    UnitMultiplier { found: u64, max: u64 },
    #[error("must have 1 to {ENTRIES_MAX} entries, but has {found}")]
    EntryCount { found: usize },
    #[error("entry `permit` must be 32 hexadecimal digits, but is `{found}`")]
    PermitId { found: String },
    #[error("entry `limit` is `{found}`, but must be one of {known}")]
    UnknownLimit { found: String, known: String },
    #[error("the meter is `{found}`, but must be one of {known}")]
    UnknownMeter { found: String, known: String },
    #[error("the cost of `{meter}` must be a whole number, but is `{found}`")]
    Cost { meter: String, found: String },
    #[error(
        "`hits_addend` is {hits}, but no limit counts requests: send an entry \
         `@cost.METER`, where METER is one of {known}"
    )]
    HitsWithoutMeter { hits: u64, known: String },
}

/// A parsed *descriptor*: Envoy's list of keys and values that describes one request, such as
/// `method=GET, user=alice`.
#[derive(Debug, PartialEq)]
pub(super) struct Descriptor<'a> {
    pub(super) action: DescriptorAction,
    /// The rate from the descriptor's `limit` override, which replaces the policy's.
    pub(super) rate: Option<RequestRate>,
    /// One per slot of the handle.
    values: Vec<Option<Cow<'a, [u8]>>>,
    /// One per meter, or empty for the defaults.
    costs: Vec<u64>,
    /// The indexes of the limits to apply. `None` lets the policy select them.
    limits: Option<Vec<u16>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DescriptorAction {
    /// Charged only if the other descriptors of the same check are allowed too.
    Check,
    Amend(Amend),
    Release(PermitId),
}

impl Descriptor<'_> {
    pub(super) fn values(&self) -> Vec<Option<&[u8]>> {
        self.values.iter().map(Option::as_deref).collect()
    }

    /// Builds the request. `values` must come from `Self::values`.
    pub(super) fn part<'r>(&'r self, values: &'r [Option<&'r [u8]>]) -> RequestPart<'r> {
        RequestPart {
            request: Request { values, costs: &self.costs },
            limits: self.limits.as_deref(),
        }
    }

    /// Fills in a missing method or path with an empty value, unless a limit needs the real one.
    fn complete_route(&mut self, handle: &Handle, context: &Context<'_>) {
        let missing = self.values.iter().take(ROUTE_SLOTS).filter(|value| value.is_none()).count();
        match missing {
            0 => return,
            1 => match handle.limits_for_partial_route(&self.part(&self.values()), context) {
                Some(limits) => self.limits = Some(limits),
                None => return,
            },
            // Named limits apply regardless of the route.
            _ if self.limits.is_some() => return,
            // The descriptor matches no route. It may hold only an address, for example.
            _ => {}
        }

        for value in self.values.iter_mut().take(ROUTE_SLOTS) {
            value.get_or_insert(Cow::Borrowed(&[]));
        }
    }
}

/// Fails only if the domain is unknown or no descriptor is usable.
pub(super) fn parse_call<'a>(
    message: &'a RateLimitRequest,
    policy: &'a Policy,
    context: &Context<'_>,
) -> Result<ParsedCall<'a>, CallError> {
    let handle = lookup_handle(&message.domain, policy)?;
    let found = message.descriptors.len();
    let counted = if handle.envoy.counts_only_first_descriptor() { found.min(1) } else { found };
    let mut warning = (!(1..=DESCRIPTORS_MAX).contains(&counted))
        .then(|| format!("a call must have 1 to {DESCRIPTORS_MAX} descriptors, but has {found}"));

    let read = &message.descriptors[..counted.min(DESCRIPTORS_MAX)];
    let mut descriptors = Vec::with_capacity(read.len());
    for (index, descriptor) in read.iter().enumerate() {
        let hits = requested_cost(message, descriptor);
        let mut error = None;
        descriptors.push(parse_descriptor(descriptor, hits, handle, context, &mut error));
        warning = warning.or_else(|| error.map(|error| format!("descriptors[{index}]: {error}")));
    }

    match warning {
        Some(warning) if descriptors.iter().all(Option::is_none) => {
            Err(CallError::invalid(warning))
        }
        warning => Ok(ParsedCall { handle, descriptors, warning }),
    }
}

/// Returns the descriptor's `hits_addend`, or else the call's, for which 0 means unset.
pub(super) fn requested_cost(
    message: &RateLimitRequest,
    descriptor: &RateLimitDescriptor,
) -> Option<u64> {
    match (descriptor.hits_addend, message.hits_addend) {
        (Some(hits), _) => Some(hits.value),
        (None, 0) => None,
        (None, hits) => Some(u64::from(hits)),
    }
}

/// Returns the context for resolving descriptors. Only overrides need the time, so the clock is not
/// read without them.
pub(super) fn context<'a>(decider: &SharedDecider, loaded: &'a LoadedPolicy) -> Context<'a> {
    loaded.context(match loaded.has_overrides() {
        true => decider.with(|decider| decider.service.now()),
        false => Now::default(),
    })
}

/// Finds the API that `domain` names, verbatim or converted to a valid API name.
pub(super) fn lookup_handle<'a>(domain: &str, policy: &'a Policy) -> Result<&'a Handle, CallError> {
    let handle = policy.find_handle(domain, None);
    handle.or_else(|| policy.find_handle(&api_name(domain), None)).ok_or_else(|| {
        let known: Vec<&str> = policy.apis().collect();
        let found = excerpt(domain);
        let known = known.join(", ");
        CallError::unknown_api(format!("`domain` is `{found}`, but must be one of {known}"))
    })
}

/// Parses the first descriptor strictly, for Kuadrant's methods. It may contain only attributes.
pub(super) fn first_descriptor<'a>(
    descriptors: &'a [RateLimitDescriptor],
    hits: u64,
    handle: &Handle,
    context: &Context<'_>,
) -> Result<Descriptor<'a>, DescriptorError> {
    let first = descriptors.first().ok_or(DescriptorError::Missing)?;
    let has_special = !handle.envoy.has_plain_keys()
        && first.entries.iter().any(|entry| is_special(&String::from_utf8_lossy(&entry.key)));
    if has_special || first.limit.is_some() || first.is_negative_hits {
        return Err(DescriptorError::NotOnlyAttributes);
    }

    let mut error = None;
    let descriptor = parse_descriptor(first, Some(hits), handle, context, &mut error);
    match error {
        Some(error) => Err(error),
        None => descriptor.ok_or(DescriptorError::Missing),
    }
}

fn parse_rate(limit: RateLimitOverride) -> Result<RequestRate, DescriptorError> {
    let Some((secs, _)) = UNITS.iter().find(|(_, unit)| *unit as i32 == limit.unit) else {
        return Err(DescriptorError::Unit { found: limit.unit });
    };

    let multiplier = limit.unit_multiplier.map_or(1, |multiplier| u64::from(multiplier.value));
    let max = WINDOW_MAX.as_secs_ceil() / secs;
    if !(1..=max).contains(&multiplier) {
        return Err(DescriptorError::UnitMultiplier { found: multiplier, max });
    }
    Ok(RequestRate { units: limit.requests_per_unit, window_secs: (secs * multiplier) as u32 })
}

/// Returns `None` if the descriptor is unusable. Records a problem in `error`, even if the
/// descriptor is usable.
fn parse_descriptor<'a>(
    descriptor: &'a RateLimitDescriptor,
    hits: Option<u64>,
    handle: &Handle,
    context: &Context<'_>,
    error: &mut Option<DescriptorError>,
) -> Option<Descriptor<'a>> {
    let found = descriptor.entries.len();
    // With plain keys, an empty descriptor is valid and matches nothing.
    let is_empty = found == 0 && !handle.envoy.has_plain_keys();
    if is_empty || found > ENTRIES_MAX {
        *error = Some(DescriptorError::EntryCount { found });
    }
    if is_empty {
        return None;
    }

    let read = &descriptor.entries[..found.min(ENTRIES_MAX)];
    let mut special = Vec::new();
    let mut attributes = Vec::with_capacity(read.len());
    for entry in read {
        let key = str::from_utf8(&entry.key);
        let key = key.map_or_else(|_| String::from_utf8_lossy(&entry.key), Cow::Borrowed);
        match !handle.envoy.has_plain_keys() && is_special(&key) {
            true => special.push((key, &*entry.value)),
            false => attributes.push((key, &*entry.value)),
        }
    }
    let special = SpecialEntries(special);

    let limits = special.limits(handle, error);
    if limits.as_ref().is_some_and(Vec::is_empty) {
        return None;
    }
    let rate = descriptor.limit.and_then(|limit| ok_or_record(parse_rate(limit), error));

    // No quota exceeds `UNITS_MAX`, so clamping does not change the decision.
    let hits = hits.map(|hits| hits.min(UNITS_MAX));
    let units = hits.unwrap_or(1);
    let permit = ok_or_record(special.permit(), error)?;
    let settles = special.value(SETTLE).is_some();
    let action = match (permit, settles, descriptor.is_negative_hits) {
        (Some(permit), ..) => DescriptorAction::Release(permit),
        _ if special.value(REPORT).is_some() => DescriptorAction::Amend(Amend::AddCost),
        (None, _, true) => DescriptorAction::Amend(Amend::Subtract(units)),
        (None, true, false) => DescriptorAction::Amend(Amend::Add(units)),
        (None, false, false) => DescriptorAction::Check,
    };
    let costs = match action {
        DescriptorAction::Check | DescriptorAction::Amend(Amend::AddCost) => {
            special.costs(handle, limits.as_deref(), hits, error)
        }
        DescriptorAction::Amend(_) | DescriptorAction::Release(_) => Vec::new(),
    };

    let mut values = match handle.envoy.has_plain_keys() {
        true => plain_values(&attributes, handle),
        false => values(&attributes, handle),
    };
    if handle.slots().declares_attributes() {
        values = extract::extract_values(values, &attributes, handle);
    }

    let mut descriptor = Descriptor { action, rate, values, costs, limits };
    descriptor.complete_route(handle, context);
    Some(descriptor)
}

/// Converts `result` to an option, and keeps the first error.
fn ok_or_record<T>(
    result: Result<T, DescriptorError>,
    error: &mut Option<DescriptorError>,
) -> Option<T> {
    result.map_err(|found| _ = error.get_or_insert(found)).ok()
}

/// Assigns entries to the handle's slots by attribute name.
fn values<'a>(entries: &[Entry<'a>], handle: &Handle) -> Vec<Option<Cow<'a, [u8]>>> {
    let keys = || entries.iter().map(|(key, _)| &**key);
    let mut values = vec![None; handle.slots().len()];
    for (index, (key, found)) in entries.iter().enumerate() {
        let name = attribute_name(key, keys().take(index).filter(|other| other == key).count());
        for (slot, value) in handle.slots().iter().zip(&mut values) {
            if value.is_none() && *slot.name == *name {
                *value = Some(Cow::Borrowed(*found));
            }
        }
    }

    for (slot, value) in handle.slots().iter().zip(&mut values).filter(|(_, value)| value.is_none())
    {
        *value = match entries.iter().find(|(key, _)| is_legacy_attribute_name(&slot.name, key)) {
            Some((_, found)) => Some(Cow::Borrowed(*found)),
            None => (&*slot.name == DESCRIPTOR)
                .then(|| keys().collect::<Vec<_>>().join(",").into_bytes().into()),
        };
    }
    values
}

/// Behaves like `values`, for an API with plain keys.
fn plain_values<'a>(entries: &[Entry<'a>], handle: &Handle) -> Vec<Option<Cow<'a, [u8]>>> {
    let keys: Vec<&str> = entries.iter().map(|(key, _)| &**key).collect();
    let names = PlainNames::from_keys(&keys);
    let value = |attribute: &str| match attribute {
        DESCRIPTOR => Some(plain_descriptor(keys.iter().copied()).into_bytes().into()),
        _ => names.position_of(attribute).map(|index| Cow::Borrowed(entries[index].1)),
    };
    handle.slots().iter().map(|slot| value(&slot.name)).collect()
}

type Entry<'a> = (Cow<'a, str>, &'a [u8]);

/// The entries that are instructions rather than attributes.
struct SpecialEntries<'a>(Vec<Entry<'a>>);

impl SpecialEntries<'_> {
    fn value(&self, key: &str) -> Option<&[u8]> {
        self.0.iter().find(|(known, _)| *known == key).map(|(_, value)| *value)
    }

    fn permit(&self) -> Result<Option<PermitId>, DescriptorError> {
        let Some(value) = self.value(PERMIT) else { return Ok(None) };
        hex::parse(value).map(PermitId).map(Some).ok_or_else(|| {
            let found = excerpt(&String::from_utf8_lossy(value));
            DescriptorError::PermitId { found }
        })
    }

    /// Returns the sorted indexes of all windows of the limits that `limit` entries name, or `None`
    /// without such entries.
    fn limits(&self, handle: &Handle, error: &mut Option<DescriptorError>) -> Option<Vec<u16>> {
        let mut all: Option<Vec<u16>> = None;
        for (_, value) in self.0.iter().filter(|(key, _)| *key == LIMIT) {
            let name = String::from_utf8_lossy(value);
            let all = all.get_or_insert_default();
            let before = all.len();
            all.extend(handle.limits().named(&name));
            if all.len() == before && error.is_none() {
                let known: Vec<String> =
                    handle.limits().iter().map(|limit| limit.qualified_name()).collect();
                let found = excerpt(&name);
                let known = known.join(", ");
                *error = Some(DescriptorError::UnknownLimit { found, known });
            }
        }

        if let Some(all) = &mut all {
            all.sort_unstable();
            all.dedup();
        }
        all
    }

    /// Returns one cost per meter, or an empty vector for the defaults. An invalid cost is treated
    /// as absent.
    fn costs(
        &self,
        handle: &Handle,
        limits: Option<&[u16]>,
        hits: Option<u64>,
        error: &mut Option<DescriptorError>,
    ) -> Vec<u64> {
        let amounts = self.0.iter().filter_map(|(key, value)| Some((cost_meter(key)?, *value)));
        let amounts: Vec<(&str, &[u8])> = amounts.collect();
        let meters = handle.meters();
        let has_no_costs = amounts.is_empty() && hits.is_none() && limits.is_none();
        // An API without limits has no meters, and its rules apply regardless of cost.
        if meters.is_empty() || has_no_costs {
            return Vec::new();
        }

        let mut costs = handle.meters().default_costs();
        match (limits, hits) {
            (Some(limits), hits) => {
                for limit in limits.iter().filter_map(|at| handle.limits().get(usize::from(*at))) {
                    let has_weighted_costs = limit.pricing.has_weights() && !amounts.is_empty();
                    costs[usize::from(limit.pricing.meter)] =
                        hits.unwrap_or(u64::from(!has_weighted_costs));
                }
            }
            (None, Some(hits)) => match handle.meter(REQUESTS) {
                Some(meter) => costs[meter] = hits,
                None => {
                    let known = meters.join(", ");
                    error.get_or_insert(DescriptorError::HitsWithoutMeter { hits, known });
                }
            },
            (None, None) => {}
        }

        for (meter, value) in amounts {
            if let Some((index, amount)) = ok_or_record(cost(handle, meter, value), error) {
                costs[index] = amount;
            }
        }
        costs
    }
}

/// Parses a `@cost` entry into the meter's index and an amount, which saturates at `UNITS_MAX`.
fn cost(handle: &Handle, meter: &str, value: &[u8]) -> Result<(usize, u64), DescriptorError> {
    let Some(index) = handle.meter(meter) else {
        let found = excerpt(meter);
        let known = handle.meters().join(", ");
        return Err(DescriptorError::UnknownMeter { found, known });
    };
    let text = String::from_utf8_lossy(value);
    match text.parse::<u64>() {
        Ok(amount) => Ok((index, amount.min(UNITS_MAX))),
        Err(error) if *error.kind() == IntErrorKind::PosOverflow => Ok((index, UNITS_MAX)),
        Err(_) => {
            let found = excerpt(&text);
            Err(DescriptorError::Cost { meter: meter.to_owned(), found })
        }
    }
}

fn is_special(key: &str) -> bool {
    [LIMIT, PERMIT, SETTLE, REPORT].contains(&key) || cost_meter(key).is_some()
}

/// Returns the meter that a key of the form `@cost` or `@cost.METER` names.
fn cost_meter(key: &str) -> Option<&str> {
    match key.strip_prefix(COST)? {
        "" => Some(REQUESTS),
        rest => rest.strip_prefix('.'),
    }
}
