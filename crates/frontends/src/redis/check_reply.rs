//! Encodes the reply to `TOLL.CHECK`, `TOLL.PEEK` and `TOLL.RESERVE`: a map with the decision and
//! the HTTP response that the gateway should send.

use tollkeeper_engine::decision::{Reading, Retry, Verdict};
use tollkeeper_engine::kinds::finite;
use tollkeeper_engine::reservation::Receipt;
use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::{Handle, RenderedReply};
use tollkeeper_service::{CheckError, ItemOutcome, RequestBatch};

use super::error::{OutcomeError, missing_attribute_hint};
use super::outcomes::write_receipt;
use super::reply::{self, Version};

/// The number of fields that every reply has.
const REQUIRED_FIELDS: usize = 9;

/// Appends the reply for item `index` of a decided batch. `rendered` is scratch space. Writes
/// nothing on error.
pub(super) fn write<'a>(
    batch: &'a RequestBatch,
    index: usize,
    version: Version,
    rendered: &mut RenderedReply,
    out: &mut Vec<u8>,
) -> Result<(), OutcomeError<'a>> {
    let handle = batch.handle(index).ok_or(OutcomeError::Mismatch)?;
    let (verdict, binding, permit, problem) = match batch.item(index).outcome() {
        ItemOutcome::Decided { decision, readings, limits } => {
            let binding = decision.binding.and_then(|at| {
                let limit = handle.limits().get(usize::from(*limits.get(at)?))?;
                Some((limit, readings.get(at)?))
            });
            (decision.verdict, binding, decision.permit, batch.item(index).fallback_allow_cause())
        }
        ItemOutcome::FailedOpen(problem) => (Verdict::Allow, None, None, Some(problem)),
        ItemOutcome::Failed(problem) if problem.is_caller_error() => {
            return Err(OutcomeError::Caller { error: problem, handle });
        }
        ItemOutcome::Failed(problem) => (Verdict::Deny, None, None, Some(problem)),
        _ => return Err(OutcomeError::Mismatch),
    };
    batch.render(index, rendered).ok_or(OutcomeError::Mismatch)?;

    let optional = OptionalFields::new(batch, index, handle);
    reply::map(out, version, REQUIRED_FIELDS + optional.count());

    // The field names are pre-encoded, which saves a sixth of a check's instructions.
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
    let describe = |problem: CheckError| {
        format!("{} {}", problem.code(), problem.describe(handle, missing_attribute_hint))
    };
    let is_local = || batch.item(index).fallback_allow_cause().is_some();
    let error = problem
        .map(describe)
        .map(|text| if is_local() { CheckError::to_fallback_message(&text) } else { text });
    write_text(out, version, error);

    optional.write(handle, version, out);
    Ok(())
}

/// The fields that appear in a reply only if they apply.
struct OptionalFields<'a> {
    delay_ms: u64,
    payers: Vec<&'a str>,
    receipt: Option<&'a Receipt>,
    is_replayed: bool,
}

impl<'a> OptionalFields<'a> {
    #[inline(always)]
    fn new(batch: &'a RequestBatch, index: usize, handle: &'a Handle) -> Self {
        let receipt = batch.item(index).receipt();
        let (delay_ms, payers) = match batch.item(index).outcome() {
            ItemOutcome::Decided { decision, readings, limits } => (
                decision.delay.get().div_ceil(1_000_000),
                handle.limits().payers(limits, decision, readings).collect(),
            ),
            _ => (0, Vec::new()),
        };
        Self { delay_ms, payers, receipt, is_replayed: batch.item(index).is_replay() }
    }

    #[inline]
    fn count(&self) -> usize {
        let are_present =
            [self.delay_ms > 0, !self.payers.is_empty(), self.receipt.is_some(), self.is_replayed];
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
        if self.is_replayed {
            reply::bulk(out, b"repeated");
            reply::integer(out, 1);
        }
    }
}

/// Returns `None` if the request is allowed or no retry time is known.
fn retry_after(verdict: Verdict, reading: &Reading) -> Option<Nanos> {
    match reading.retry() {
        _ if verdict == Verdict::Allow => None,
        Retry::After(span) => Some(span),
        Retry::OnOthers(span) => span,
        Retry::Now | Retry::Never => None,
    }
}

fn write_headers(handle: &Handle, rendered: &RenderedReply, version: Version, out: &mut Vec<u8>) {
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
