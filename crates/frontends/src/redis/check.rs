//! The commands that use the policy: `TOLL.CHECK`, `TOLL.PEEK`, `TOLL.REPORT`, `TOLL.RELEASE` and
//! `TOLL.RENEW`. Arguments become a request of a batch, and the outcome of a check becomes a map.

use core::ops::RangeInclusive;
use std::sync::Arc;

use tollkeeper_engine::decision::{Reading, Retry, Verdict};
use tollkeeper_engine::hex;
use tollkeeper_engine::kinds::finite;
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::quota::UNITS_MAX;
use tollkeeper_engine::reservation::Receipt;
use tollkeeper_engine::time::Nanos;
use tollkeeper_engine::turn::MaxDelay;
use tollkeeper_policy::maxima::SLOTS_MAX;
use tollkeeper_policy::{CARRIERS, Handle, REQUESTS, Rendered, Request, SlotUse};
use tollkeeper_service::{Batch, Intent, ItemOutcome, Problem, REQUEST_ID_BYTES_MAX};

use crate::access::Access;

use super::error::{ArgumentError, CommandError, OutcomeError, how_to_send};
use super::parse::Arguments;
use super::queue::QueuedReply;
use super::reply::{self, Version};
use super::reservation::write_receipt;
use super::session::shown;

/// The option by which a caller says that it waits for its turn itself.
const CAN_WAIT: &[u8] = b"@can_wait";

/// The option by which a request is charged once.
const REQUEST_ID: &[u8] = b"@request_id";

/// Parses `TOLL.CHECK API METHOD PATH [name value ...]`. The names `@cost` and `@cost.METER` give
/// costs, all others attributes. Without an intent it is a `TOLL.REPORT`, which has the same
/// arguments.
pub(super) fn check(
    arguments: Arguments<'_>,
    access: &Access,
    batch: &mut Batch,
    intent: Option<Intent>,
    version: Version,
) -> Result<QueuedReply, CommandError> {
    let pairs = pairs(arguments, 4)?;
    let is_wait = |(name, _): &Pair<'_>| intent.is_some() && *name == CAN_WAIT;
    let can_wait = match pairs.clone().find(is_wait) {
        None | Some((_, b"0")) => false,
        Some((_, b"1")) => true,
        Some((_, other)) => {
            return Err(ArgumentError::CanWait { found: shown(other) }.into());
        }
    };
    with_request(
        arguments,
        pairs.filter(|pair| !is_wait(pair)),
        access,
        batch,
        |batch, handle, request| {
            let Some(intent) = intent else {
                return Ok(QueuedReply::Number(batch.report(handle, request, None)));
            };
            let index = batch.check(handle, &request, intent);
            if can_wait {
                batch.set_max_delay(index, MaxDelay::MAX);
            }
            Ok(QueuedReply::Check(index, version))
        },
    )
}

/// A name and its value.
pub(super) type Pair<'a> = (&'a [u8], &'a [u8]);

/// The names and values that begin at an argument.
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
            return Err(ArgumentError::Repeated { name: shown(name) }.into());
        }
    }
    Ok(all)
}

/// Calls `add` with the request that `API METHOD PATH` and these pairs describe.
pub(super) fn with_request<'a>(
    arguments: Arguments<'a>,
    pairs: impl Iterator<Item = Pair<'a>> + Clone,
    access: &Access,
    batch: &mut Batch,
    add: impl FnOnce(&mut Batch, &Handle, Request<'_>) -> Result<QueuedReply, CommandError>,
) -> Result<QueuedReply, CommandError> {
    let loaded = Arc::clone(batch.loaded());
    let api = core::str::from_utf8(arguments.get(1)).ok();
    let handle = api.and_then(|api| loaded.policy.handle_of(api, None)).ok_or_else(|| {
        let known: Vec<&str> = loaded.policy.apis().collect();
        let found = shown(arguments.get(1));
        let known = known.join(", ");
        ArgumentError::UnknownApi { found, known }
    })?;
    if !access.may_use(handle) {
        return Err(access.lacks_api(handle).into());
    }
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
        batch.identify_last(handle, access.chosen(id)).map_err(ArgumentError::RequestIdRefused)?;
    }
    Ok(reply)
}

/// The costs for all meters, and the request id. A meter without a cost keeps its default: 1 for requests, 0 for
/// others.
fn costs_and_id<'a>(
    handle: &Handle,
    pairs: impl Iterator<Item = Pair<'a>>,
) -> Result<(Vec<u64>, Option<&'a [u8]>), ArgumentError> {
    let mut id = None;
    let mut costs = Vec::new();
    for (name, value) in pairs {
        let meter = match meter_in(name, "@cost") {
            Some(meter) => meter,
            None if CARRIERS.iter().any(|known| known.as_bytes() == name) => continue,
            None if name == REQUEST_ID => {
                if !(1..=REQUEST_ID_BYTES_MAX).contains(&value.len()) {
                    return Err(ArgumentError::RequestIdLength);
                }
                id = Some(value);
                continue;
            }
            None if name.starts_with(b"@") => {
                return Err(ArgumentError::UnknownCheckOption { found: shown(name) });
            }
            _ => continue,
        };
        if costs.is_empty() {
            costs = handle.default_costs();
        }
        let index = handle.meter(meter).ok_or_else(|| unknown_meter(handle, meter))?;
        costs[index] = number("cost", value)?;
    }
    Ok((costs, id))
}

/// The meter in a name such as `@cost.tokens`. The option alone is for `requests`.
pub(super) fn meter_in<'a>(name: &'a [u8], option: &str) -> Option<&'a str> {
    match name.strip_prefix(option.as_bytes())? {
        [] => Some(REQUESTS),
        [b'.', meter @ ..] => Some(core::str::from_utf8(meter).unwrap_or_default()),
        _ => None,
    }
}

pub(super) fn unknown_meter(handle: &Handle, meter: &str) -> ArgumentError {
    let found = shown(meter.as_bytes());
    let known = handle.meters().join(", ");
    ArgumentError::UnknownMeter { found, known }
}

pub(super) fn number(name: &'static str, value: &[u8]) -> Result<u64, ArgumentError> {
    let number = core::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    number.filter(|number| *number <= UNITS_MAX).ok_or_else(|| {
        let found = shown(value);
        ArgumentError::Number { name, found }
    })
}

/// Parses `TOLL.RELEASE PERMIT`.
pub(super) fn release(
    arguments: Arguments<'_>,
    access: &Access,
    batch: &mut Batch,
) -> Result<QueuedReply, CommandError> {
    let permit = permit(arguments, 2..=2)?;
    Ok(QueuedReply::Number(access.release(batch, permit)))
}

/// Parses `TOLL.RENEW PERMIT [milliseconds]`.
pub(super) fn renew(
    arguments: Arguments<'_>,
    access: &Access,
    batch: &mut Batch,
) -> Result<QueuedReply, CommandError> {
    let permit = permit(arguments, 2..=3)?;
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

/// The permit in the first argument of a command that has `count` arguments, its name included.
fn permit(
    arguments: Arguments<'_>,
    count: RangeInclusive<usize>,
) -> Result<PermitId, CommandError> {
    if !count.contains(&arguments.len()) {
        return Err(CommandError::argument_count(arguments));
    }
    hex::parse(arguments.get(1)).map(PermitId).ok_or_else(|| {
        let found = shown(arguments.get(1));
        ArgumentError::PermitId { found }.into()
    })
}

/// How many names the reply to every check has.
const REPLY_NAMES: usize = 9;

/// Writes the reply to a check, or nothing if it returns an error. `rendered` is memory to use.
pub(super) fn write<'a>(
    batch: &'a Batch,
    index: usize,
    version: Version,
    rendered: &mut Rendered,
    out: &mut Vec<u8>,
) -> Result<(), OutcomeError<'a>> {
    let handle = batch.handle(index).ok_or(OutcomeError::Mismatch)?;
    let (verdict, binding, permit, problem) = match batch.outcome(index) {
        ItemOutcome::Decided { decision, readings, limits } => {
            let binding = decision.binding.and_then(|at| {
                let limit = handle.limits().get(usize::from(*limits.get(at)?))?;
                Some((limit, readings.get(at)?))
            });
            (decision.verdict, binding, decision.permit, batch.local_allow(index))
        }
        ItemOutcome::FailedOpen(problem) => (Verdict::Allow, None, None, Some(problem)),
        ItemOutcome::Failed(problem) if problem.is_caller_error() => {
            return Err(OutcomeError::Caller { problem, handle });
        }
        ItemOutcome::Failed(problem) => (Verdict::Deny, None, None, Some(problem)),
        _ => return Err(OutcomeError::Mismatch),
    };
    batch.render(index, rendered).ok_or(OutcomeError::Mismatch)?;

    let optional = OptionalFields::new(batch, index, handle);
    reply::map(out, version, REPLY_NAMES + optional.count());

    // These names are written as bulk strings already, which saves a sixth of a check's instructions.
    out.extend_from_slice(b"$8\r\ndecision\r\n");
    reply::bulk(out, if verdict == Verdict::Allow { b"allow" } else { b"deny" });
    out.extend_from_slice(b"$6\r\nstatus\r\n");
    reply::integer(out, rendered.status().into());
    out.extend_from_slice(b"$7\r\nbinding\r\n");
    match binding {
        Some((limit, _)) if limit.window.is_empty() => reply::bulk(out, limit.name.as_bytes()),
        Some((limit, _)) => reply::joined(out, &[&limit.name, ".", &limit.window]),
        None => reply::null(out, version),
    }
    out.extend_from_slice(b"$9\r\nremaining\r\n");
    write_number(out, version, binding.and_then(|(_, reading)| finite(reading.remaining())));
    out.extend_from_slice(b"$14\r\nretry_after_ms\r\n");
    let retry_after = binding.and_then(|(_, reading)| retry_after(verdict, reading));
    write_number(out, version, retry_after.map(|span| span.get().div_ceil(1_000_000)));
    out.extend_from_slice(b"$7\r\nheaders\r\n");
    write_headers(handle, rendered, version, out);
    out.extend_from_slice(b"$4\r\nbody\r\n");
    write_text(out, version, rendered.body());
    out.extend_from_slice(b"$6\r\npermit\r\n");
    write_text(out, version, permit.map(|permit| permit.id.to_string()));
    out.extend_from_slice(b"$5\r\nerror\r\n");
    let describe =
        |problem: Problem| format!("{} {}", problem.code(), problem.describe(handle, how_to_send));
    let is_local = || batch.local_allow(index).is_some();
    let error =
        problem.map(describe).map(|text| if is_local() { Problem::as_local(&text) } else { text });
    write_text(out, version, error);

    optional.write(handle, version, out);
    Ok(())
}

/// The fields that the reply to a check has only if they say something.
struct OptionalFields<'a> {
    delay_ms: u64,
    payers: Vec<&'a str>,
    receipt: Option<&'a Receipt>,
    is_repeated: bool,
}

impl<'a> OptionalFields<'a> {
    #[inline(always)]
    fn new(batch: &'a Batch, index: usize, handle: &'a Handle) -> Self {
        let receipt = batch.receipt(index);
        let (delay_ms, payers) = match batch.outcome(index) {
            ItemOutcome::Decided { decision, readings, limits } => (
                decision.delay.get().div_ceil(1_000_000),
                handle.payers(limits, decision, readings).collect(),
            ),
            _ => (0, Vec::new()),
        };
        Self { delay_ms, payers, receipt, is_repeated: batch.is_repeated(index) }
    }

    /// How many fields [`Self::write`] writes.
    #[inline(always)]
    fn count(&self) -> usize {
        let are_present =
            [self.delay_ms > 0, !self.payers.is_empty(), self.receipt.is_some(), self.is_repeated];
        are_present.map(usize::from).iter().sum()
    }

    #[inline(always)]
    fn write(&self, handle: &Handle, version: Version, out: &mut Vec<u8>) {
        if self.delay_ms > 0 {
            reply::bulk(out, b"delay_ms");
            write_number(out, version, Some(self.delay_ms));
        }
        if !self.payers.is_empty() {
            reply::bulk(out, b"paid_by");
            reply::bulk(out, self.payers.join(",").as_bytes());
        }
        if let Some(receipt) = self.receipt {
            reply::bulk(out, b"reservation");
            write_receipt(receipt, handle.meters(), version, out);
        }
        if self.is_repeated {
            reply::bulk(out, b"repeated");
            reply::integer(out, 1);
        }
    }
}

/// How long until the same request is allowed, if it only takes time.
fn retry_after(verdict: Verdict, reading: &Reading) -> Option<Nanos> {
    match reading.retry() {
        _ if verdict == Verdict::Allow => None,
        Retry::After(span) => Some(span),
        Retry::OnOthers(span) => span,
        Retry::Now | Retry::Never => None,
    }
}

fn write_headers(handle: &Handle, rendered: &Rendered, version: Version, out: &mut Vec<u8>) {
    let content_type = rendered.content_type().map(|value| ("Content-Type", value));
    let headers = || handle.headers(rendered).chain(content_type);
    reply::map(out, version, headers().count());
    for (name, value) in headers() {
        reply::bulk(out, name.as_bytes());
        reply::bulk(out, value.as_bytes());
    }
}

fn write_text(out: &mut Vec<u8>, version: Version, text: Option<impl AsRef<str>>) {
    match text {
        Some(text) => reply::bulk(out, text.as_ref().as_bytes()),
        None => reply::null(out, version),
    }
}

fn write_number(out: &mut Vec<u8>, version: Version, number: Option<u64>) {
    match number {
        Some(number) => reply::integer(out, i64::try_from(number).unwrap_or(i64::MAX)),
        None => reply::null(out, version),
    }
}
