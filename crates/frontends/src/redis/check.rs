//! Parses `TOLL.CHECK`, `TOLL.PEEK`, `TOLL.REPORT`, `TOLL.RELEASE` and `TOLL.RENEW`.
//!
//! The first three take `api method path [name value]...`. A name that starts with `@` is an option
//! or one of the [`CARRIERS`], and any other name is an attribute.

use core::ops::RangeInclusive;
use std::sync::Arc;

use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::hex;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::quota::UNITS_MAX;
use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::maxima::SLOTS_MAX;
use tollkeeper_policy::{CARRIERS, Handle, REQUESTS, Request, SlotUse};
use tollkeeper_service::{Intent, REQUEST_ID_BYTES_MAX, RequestBatch};

use crate::access::Access;

use super::error::{ArgumentError, CommandError};
use super::parse::Arguments;
use super::queue::QueuedReply;
use super::reply::{Version, excerpt};

/// The index of the first name, after the command, API, method and path.
pub(super) const FIRST_PAIR: usize = 4;

/// The option by which a caller accepts a delay instead of a denial. The caller does the waiting.
const CAN_WAIT: &[u8] = b"@can_wait";

/// The option that carries the idempotency key.
const REQUEST_ID: &[u8] = b"@request_id";

/// Adds a check to `batch`, or a report if `intent` is `None`. The options `@cost` and
/// `@cost.METER` give the costs. `version` is the RESP version of the reply.
pub(super) fn check(
    arguments: Arguments<'_>,
    access: &Access,
    batch: &mut RequestBatch,
    intent: Option<Intent>,
    version: Version,
) -> Result<QueuedReply, CommandError> {
    let pairs = pairs(arguments, FIRST_PAIR)?;
    let is_wait = |(name, _): &Pair<'_>| intent.is_some() && *name == CAN_WAIT;
    let can_wait = match pairs.clone().find(is_wait) {
        None | Some((_, b"0")) => false,
        Some((_, b"1")) => true,
        Some((_, other)) => {
            return Err(ArgumentError::CanWait { found: excerpt(other) }.into());
        }
    };

    let pairs = pairs.filter(|pair| !is_wait(pair));
    with_request(arguments, pairs, access, batch, |batch, handle, request| {
        let Some(intent) = intent else {
            return Ok(QueuedReply::Number(batch.report(handle, request, None)));
        };
        let index = batch.check(handle, &request, intent);
        if can_wait {
            batch.item_mut(index).set_max_delay(MaxDelay::MAX);
        }
        Ok(QueuedReply::Check(index, version))
    })
}

pub(super) type Pair<'a> = (&'a [u8], &'a [u8]);

/// Returns the name-value pairs that start at index `from`. Fails if a value is missing or a name
/// is repeated.
pub(super) fn pairs(
    arguments: Arguments<'_>,
    from: usize,
) -> Result<impl Iterator<Item = Pair<'_>> + Clone, CommandError> {
    if arguments.len() < from {
        return Err(CommandError::argument_count(arguments));
    }
    if !(arguments.len() - from).is_multiple_of(2) {
        return Err(ArgumentError::MissingValue.into());
    }
    let all = (from..arguments.len())
        .step_by(2)
        .map(move |at| (arguments.get(at), arguments.get(at + 1)));
    for (index, (name, _)) in all.clone().enumerate() {
        if all.clone().take(index).any(|(earlier, _)| earlier == name) {
            return Err(ArgumentError::Duplicate { name: excerpt(name) }.into());
        }
    }
    Ok(all)
}

/// Builds the request that the command describes, and calls `add`, which must add one item to
/// `batch`. That item gets the command's idempotency key, if there is one.
pub(super) fn with_request<'a>(
    arguments: Arguments<'a>,
    pairs: impl Iterator<Item = Pair<'a>> + Clone,
    access: &Access,
    batch: &mut RequestBatch,
    add: impl FnOnce(&mut RequestBatch, &Handle, Request<'_>) -> Result<QueuedReply, CommandError>,
) -> Result<QueuedReply, CommandError> {
    // Clone the loaded policy's `Arc`, so that `handle` does not borrow `batch`.
    let loaded = Arc::clone(batch.loaded());
    let api = core::str::from_utf8(arguments.get(1)).ok();
    let handle = api.and_then(|api| loaded.policy.find_handle(api, None)).ok_or_else(|| {
        let known: Vec<&str> = loaded.policy.apis().collect();
        let found = excerpt(arguments.get(1));
        let known = known.join(", ");
        ArgumentError::UnknownApi { found, known }
    })?;
    if !access.allows_api(handle) {
        return Err(access.api_error(handle).into());
    }

    // A slot is an attribute's position in the handle. The route slots take the method and the
    // path, and the others take the pair with their name.
    let mut values = [None; SLOTS_MAX];
    for (value, slot) in values.iter_mut().zip(handle.slots()) {
        *value = match (slot.slot_use, &*slot.name) {
            (SlotUse::Route, "method") => Some(arguments.get(2)),
            (SlotUse::Route, _) => Some(arguments.get(3)),
            (_, name) => pairs.clone().find(|pair| pair.0 == name.as_bytes()).map(|pair| pair.1),
        };
    }
    let values = &values[..handle.slots().len().min(SLOTS_MAX)];

    let (costs, id) = costs_and_id(handle, pairs)?;
    let reply = add(batch, handle, Request { values, costs: &costs })?;
    if let Some(id) = id {
        batch.set_last_idempotency_key(handle, access.idempotency_key(id));
    }
    Ok(reply)
}

/// Returns the cost for each meter, and the idempotency key.
///
/// A meter without a cost keeps its default: 1 for `requests`, and 0 for others. The costs are
/// empty if the command gives none.
fn costs_and_id<'a>(
    handle: &Handle,
    pairs: impl Iterator<Item = Pair<'a>>,
) -> Result<(Vec<u64>, Option<&'a [u8]>), ArgumentError> {
    let mut id = None;
    let mut costs = Vec::new();
    for (name, value) in pairs {
        let meter = match parse_meter(name, "@cost") {
            Some(meter) => meter,
            // Raw parts of an HTTP request, such as `@query`, are sources of attributes and not
            // options. `with_request` reads them into their slots.
            None if CARRIERS.iter().any(|known| known.as_bytes() == name) => continue,
            None if name == REQUEST_ID => {
                if !(1..=REQUEST_ID_BYTES_MAX).contains(&value.len()) {
                    return Err(ArgumentError::RequestIdLength);
                }
                id = Some(value);
                continue;
            }
            None if name.starts_with(b"@") => {
                return Err(ArgumentError::UnknownCheckOption { found: excerpt(name) });
            }
            _ => continue,
        };

        if costs.is_empty() {
            costs = handle.meters().default_costs();
        }
        let index = handle.meter(meter).ok_or_else(|| unknown_meter(handle, meter))?;
        costs[index] = parse_number("cost", value)?;
    }
    Ok((costs, id))
}

/// Returns the meter if `name` is `option.METER`. A bare `option` means the `requests` meter.
pub(super) fn parse_meter<'a>(name: &'a [u8], option: &str) -> Option<&'a str> {
    match name.strip_prefix(option.as_bytes())? {
        [] => Some(REQUESTS),
        [b'.', meter @ ..] => Some(core::str::from_utf8(meter).unwrap_or_default()),
        _ => None,
    }
}

pub(super) fn unknown_meter(handle: &Handle, meter: &str) -> ArgumentError {
    let found = excerpt(meter.as_bytes());
    let known = handle.meters().join(", ");
    ArgumentError::UnknownMeter { found, known }
}

pub(super) fn parse_number(name: &'static str, value: &[u8]) -> Result<u64, ArgumentError> {
    let number = core::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    number.filter(|number| *number <= UNITS_MAX).ok_or_else(|| {
        let found = excerpt(value);
        ArgumentError::Number { name, found }
    })
}

/// Adds `TOLL.RELEASE permit` to `batch`.
pub(super) fn release(
    arguments: Arguments<'_>,
    access: &Access,
    batch: &mut RequestBatch,
) -> Result<QueuedReply, CommandError> {
    let permit = parse_permit(arguments, 2..=2)?;
    Ok(QueuedReply::Number(access.release(batch, permit)))
}

/// Adds `TOLL.RENEW permit [milliseconds]` to `batch`.
pub(super) fn renew(
    arguments: Arguments<'_>,
    access: &Access,
    batch: &mut RequestBatch,
) -> Result<QueuedReply, CommandError> {
    let permit = parse_permit(arguments, 2..=3)?;
    let lease = match arguments.len() {
        3 => {
            let millis = core::str::from_utf8(arguments.get(2)).ok().and_then(|ms| ms.parse().ok());
            let millis: u64 = millis.ok_or(ArgumentError::Lease)?;
            Some(Nanos::from_millis(millis))
        }
        _ => None,
    };
    Ok(QueuedReply::Number(access.renew(batch, permit, lease)))
}

/// Parses the permit id of a command that must have `count` arguments, including its name.
fn parse_permit(
    arguments: Arguments<'_>,
    count: RangeInclusive<usize>,
) -> Result<PermitId, CommandError> {
    if !count.contains(&arguments.len()) {
        return Err(CommandError::argument_count(arguments));
    }
    hex::parse(arguments.get(1)).map(PermitId).ok_or_else(|| {
        let found = excerpt(arguments.get(1));
        ArgumentError::PermitId { found }.into()
    })
}
