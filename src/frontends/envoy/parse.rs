//! A decoded message to requests of the policy. No I/O.
//!
//! The domain is an API, and each descriptor is one request. Its entries are attributes, except for
//! these:
//!
//! | key | meaning |
//! | --- | --- |
//! | `method`, `path` | choose the route |
//! | `limit` | the request is for this limit only |
//! | `@cost`, `@cost.METER` | a cost |
//! | `settle` | charge what was used, after the request is done |
//! | `report` | the request was answered: charge the limits that count it only then |
//! | `permit` | release this permit |

use std::borrow::Cow;

use crate::engine::charge::Amend;
use crate::engine::hex;
use crate::engine::permit::PermitId;
use crate::engine::quota::UNITS_MAX;
use crate::policy::import::{api_name, attribute_name, is_old_attribute_name};
use crate::policy::{Handle, Limit, Policy, Request, RequestPart};
use crate::service::StatedRate;

use super::grpc::{CallError, shown};
use super::proto::{RateLimitDescriptor, RateLimitOverride, RateLimitRequest, UNITS};
use super::{DESCRIPTORS_MAX, ENTRIES_MAX, KEY_BYTES_MAX};

/// The meter of `hits_addend`, if the descriptor names no limit.
pub(super) const REQUESTS: &str = "requests";

/// An attribute that this frontend adds: the descriptor's keys in their order, with commas between.
/// With it a policy can tell the kinds of descriptors apart.
pub(super) const DESCRIPTOR: &str = "descriptor";

const LIMIT: &str = "limit";
const PERMIT: &str = "permit";
const SETTLE: &str = "settle";
const REPORT: &str = "report";
const COST: &str = "@cost";

/// A parsed call.
pub(super) struct ParsedCall<'a> {
    pub(super) handle: &'a Handle,
    pub(super) descriptors: Vec<Descriptor<'a>>,
}

impl ParsedCall<'_> {
    /// Whether the call may bring costs that were already spent. Such a call looks like a check.
    pub(super) fn may_charge_afterwards(&self) -> bool {
        self.descriptors.iter().flat_map(|descriptor| &descriptor.costs).any(|cost| *cost > 0)
            && self.handle.limits().iter().any(Limit::makes_debt)
    }
}

/// A parsed descriptor.
#[derive(Debug, PartialEq)]
pub(super) struct Descriptor<'a> {
    pub(super) action: DescriptorAction,
    /// The rate that it states in place of the policy's.
    pub(super) rate: Option<StatedRate>,
    values: Vec<Option<Cow<'a, [u8]>>>,
    costs: Vec<u64>,
    /// The limits that it names, by their index in the handle. `None` means all that apply.
    limits: Option<Vec<u16>>,
}

/// What to do for a descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DescriptorAction {
    /// Check it. It is charged if all checks of the call are allowed.
    Check,
    /// Correct an earlier charge.
    Amend(Amend),
    /// Release a permit.
    Release(PermitId),
}

impl Descriptor<'_> {
    /// The values, one for each slot of the handle.
    pub(super) fn values(&self) -> Vec<Option<&[u8]>> {
        self.values.iter().map(Option::as_deref).collect()
    }

    /// The descriptor as a part of a check. `values` are those of [`Descriptor::values`].
    pub(super) fn part<'r>(&'r self, values: &'r [Option<&'r [u8]>]) -> RequestPart<'r> {
        RequestPart {
            request: Request { values, costs: &self.costs },
            limits: self.limits.as_deref(),
        }
    }
}

/// Parses a call.
pub(super) fn call<'a>(
    message: &'a RateLimitRequest,
    policy: &'a Policy,
) -> Result<ParsedCall<'a>, CallError> {
    let handle = handle(&message.domain, policy)?;
    let found = message.descriptors.len();
    if !(1..=DESCRIPTORS_MAX).contains(&found) {
        let message =
            format!("a call must have 1 to {DESCRIPTORS_MAX} descriptors, but has {found}");
        return Err(CallError::invalid(message));
    }
    let descriptors = message.descriptors.iter().enumerate();
    let descriptors = descriptors.map(|(index, descriptor)| {
        let hits = match (descriptor.hits_addend, message.hits_addend) {
            (Some(hits), _) => Some(hits.value),
            (None, 0) => None,
            (None, hits) => Some(u64::from(hits)),
        };
        parse_descriptor(descriptor, hits, handle)
            .map_err(|error| CallError::invalid(format!("descriptors[{index}]: {error}")))
    });
    Ok(ParsedCall { handle, descriptors: descriptors.collect::<Result<_, _>>()? })
}

/// The API of a domain.
pub(super) fn handle<'a>(domain: &str, policy: &'a Policy) -> Result<&'a Handle, CallError> {
    let handle = policy.handle_of(domain, None);
    handle.or_else(|| policy.handle_of(&api_name(domain), None)).ok_or_else(|| {
        let known: Vec<&str> = policy.apis().collect();
        let (found, known) = (shown(domain), known.join(", "));
        CallError::invalid(format!("`domain` is `{found}`, but must be one of {known}"))
    })
}

/// Parses the first descriptor as a request with this cost. It must have only attributes.
pub(super) fn first_descriptor<'a>(
    descriptors: &'a [RateLimitDescriptor],
    hits: u64,
    handle: &Handle,
) -> Result<Descriptor<'a>, String> {
    let first = descriptors.first().ok_or("is missing")?;
    let has_reserved = first.entries.iter().any(|entry| is_reserved(&entry.key));
    if has_reserved || first.limit.is_some() || first.is_negative_hits {
        return Err("must have only attributes in a call of this method".to_owned());
    }
    parse_descriptor(first, Some(hits), handle)
}

fn stated_rate(limit: RateLimitOverride) -> Result<StatedRate, String> {
    let Some((secs, _)) = UNITS.iter().find(|(_, unit)| *unit as i32 == limit.unit) else {
        return Err(format!("`limit.unit` must be one of SECOND to YEAR, but is {}", limit.unit));
    };
    Ok(StatedRate { units: limit.requests_per_unit, window_secs: *secs as u32 })
}

fn parse_descriptor<'a>(
    descriptor: &'a RateLimitDescriptor,
    hits: Option<u64>,
    handle: &Handle,
) -> Result<Descriptor<'a>, String> {
    let entries = Entries::parse(descriptor)?;
    let limits = entries.limits(handle)?;
    let rate = descriptor.limit.map(stated_rate).transpose()?;
    if let Some(found) = hits.filter(|hits| *hits > UNITS_MAX) {
        return Err(format!("`hits_addend` must be between 0 and {UNITS_MAX}, but is {found}"));
    }
    let units = hits.unwrap_or(1);
    let is_negative = descriptor.is_negative_hits;
    let action = match (entries.permit()?, entries.reserved(SETTLE).is_some(), is_negative) {
        (Some(permit), ..) => DescriptorAction::Release(permit),
        _ if entries.reserved(REPORT).is_some() => DescriptorAction::Amend(Amend::AddCost),
        (None, _, true) => DescriptorAction::Amend(Amend::GiveBack(units)),
        (None, true, false) => DescriptorAction::Amend(Amend::Add(units)),
        (None, false, false) => DescriptorAction::Check,
    };
    let costs = match action {
        DescriptorAction::Check | DescriptorAction::Amend(Amend::AddCost) => {
            entries.costs(handle, limits.as_deref(), hits)?
        }
        DescriptorAction::Amend(_) | DescriptorAction::Release(_) => Vec::new(),
    };
    let is_unrouted = limits.is_none() && !entries.is_routed();
    let values = handle.slots().iter().map(|slot| match (&*slot.name, entries.value(&slot.name)) {
        (_, Some(value)) => Some(Cow::Borrowed(value)),
        // A descriptor without method and path takes no route. It may only have an address.
        ("method" | "path", None) if is_unrouted => Some(Cow::Borrowed(&[][..])),
        (DESCRIPTOR, None) => Some(Cow::Owned(entries.joined_keys().into_bytes())),
        (_, None) => None,
    });
    Ok(Descriptor { action, rate, values: values.collect(), costs, limits })
}

/// The entries of a descriptor.
struct Entries<'a> {
    /// The name of the attribute in a policy, the key as it was sent, and the value.
    list: Vec<(Cow<'a, str>, &'a str, &'a [u8])>,
}

impl<'a> Entries<'a> {
    fn parse(descriptor: &'a RateLimitDescriptor) -> Result<Self, String> {
        let found = descriptor.entries.len();
        if !(1..=ENTRIES_MAX).contains(&found) {
            return Err(format!("must have 1 to {ENTRIES_MAX} entries, but has {found}"));
        }
        let mut list: Vec<(Cow<'a, str>, &str, &[u8])> = Vec::with_capacity(found);
        for entry in &descriptor.entries {
            let found = entry.key.len();
            if !(1..=KEY_BYTES_MAX).contains(&found) {
                return Err(format!("a key must have 1 to {KEY_BYTES_MAX} bytes, but has {found}"));
            }
            let earlier = list.iter().filter(|(_, key, _)| *key == entry.key).count();
            list.push((attribute_name(&entry.key, earlier), &entry.key, &entry.value));
        }
        Ok(Self { list })
    }

    /// The value of an attribute.
    fn value(&self, name: &str) -> Option<&'a [u8]> {
        let entry = self.list.iter().find(|(known, ..)| known == name);
        let by_key = || self.list.iter().find(|(_, key, _)| is_old_attribute_name(name, key));
        let entry = entry.or_else(by_key);
        entry.filter(|(_, key, _)| !is_reserved(key)).map(|(.., value)| *value)
    }

    /// The value of an entry that is not an attribute.
    fn reserved(&self, key: &str) -> Option<&'a [u8]> {
        self.list.iter().find(|(_, known, _)| *known == key).map(|(.., value)| *value)
    }

    fn is_routed(&self) -> bool {
        ["method", "path"].iter().any(|key| self.value(key).is_some())
    }

    fn joined_keys(&self) -> String {
        let keys = self.list.iter().map(|(_, key, _)| *key).filter(|key| !is_reserved(key));
        keys.collect::<Vec<&str>>().join(",")
    }

    fn permit(&self) -> Result<Option<PermitId>, String> {
        let Some(value) = self.reserved(PERMIT) else { return Ok(None) };
        hex::parse(value).map(PermitId).map(Some).ok_or_else(|| {
            let found = shown(&String::from_utf8_lossy(value));
            format!("entry `permit` must be 32 hexadecimal digits, but is `{found}`")
        })
    }

    /// The indexes of the named limits, with all their windows. `None` if no limit is named.
    fn limits(&self, handle: &Handle) -> Result<Option<Vec<u16>>, String> {
        let mut all: Option<Vec<u16>> = None;
        for (_, _, value) in self.list.iter().filter(|(_, key, _)| *key == LIMIT) {
            let name = String::from_utf8_lossy(value);
            let limits = handle.limits().iter().enumerate();
            let named = limits
                .filter(|(_, limit)| *limit.name == *name || limit.full_name() == *name)
                .filter_map(|(index, _)| u16::try_from(index).ok());
            let all = all.get_or_insert_default();
            let before = all.len();
            all.extend(named);
            if all.len() == before {
                let known: Vec<String> = handle.limits().iter().map(|it| it.full_name()).collect();
                let (found, known) = (shown(&name), known.join(", "));
                return Err(format!("entry `limit` is `{found}`, but must be one of {known}"));
            }
        }
        if let Some(all) = &mut all {
            all.sort_unstable();
            all.dedup();
        }
        Ok(all)
    }

    /// The costs for all meters. Empty if the descriptor says nothing about costs.
    fn costs(
        &self,
        handle: &Handle,
        limits: Option<&[u16]>,
        hits: Option<u64>,
    ) -> Result<Vec<u64>, String> {
        let amounts: Vec<(&str, &[u8])> = self
            .list
            .iter()
            .filter_map(|(_, key, value)| Some((cost_meter(key)?, *value)))
            .collect();
        if amounts.is_empty() && hits.is_none() && limits.is_none() {
            return Ok(Vec::new());
        }
        let meters = handle.meters();
        let requests = meters.iter().map(|meter| u64::from(&**meter == REQUESTS));
        let mut costs: Vec<u64> = requests.collect();
        match (limits, hits) {
            (Some(limits), hits) => {
                for limit in limits.iter().filter_map(|at| handle.limits().get(usize::from(*at))) {
                    costs[usize::from(limit.meter)] = hits.unwrap_or(1);
                }
            }
            (None, Some(hits)) => match handle.meter(REQUESTS) {
                Some(meter) => costs[meter] = hits,
                None => {
                    let known = meters.join(", ");
                    return Err(format!(
                        "`hits_addend` is {hits}, but no limit counts requests: send an entry \
                         `@cost.METER`, where METER is one of {known}"
                    ));
                }
            },
            (None, None) => {}
        }
        for (meter, value) in amounts {
            let Some(index) = handle.meter(meter) else {
                let (found, known) = (shown(meter), meters.join(", "));
                return Err(format!("the meter is `{found}`, but must be one of {known}"));
            };
            let amount = core::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
            costs[index] = amount.filter(|amount| *amount <= UNITS_MAX).ok_or_else(|| {
                let found = shown(&String::from_utf8_lossy(value));
                let allowed = format!("a whole number from 0 to {UNITS_MAX}");
                format!("the cost of `{meter}` must be {allowed}, but is `{found}`")
            })?;
        }
        Ok(costs)
    }
}

/// Whether an entry with this key has a meaning of its own and is not an attribute.
fn is_reserved(key: &str) -> bool {
    [LIMIT, PERMIT, SETTLE, REPORT].contains(&key) || cost_meter(key).is_some()
}

/// The meter of an entry `@cost` or `@cost.METER`.
fn cost_meter(key: &str) -> Option<&str> {
    match key.strip_prefix(COST)? {
        "" => Some(REQUESTS),
        rest => rest.strip_prefix('.'),
    }
}
