//! Encodes the response to a check. Each value goes straight into the output buffer.

use core::hint::cold_path;

use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_policy::{ContentType, ReplyWriter};
use tollkeeper_protocol::request::Form;
use tollkeeper_protocol::reservation::Receipt;
use tollkeeper_protocol::response::{AnswerWriter, Provenance, Terse};
use tollkeeper_protocol::status::{Decision as WireDecision, Retry};
use tollkeeper_protocol::{EncodeError, Envelope, Op, ReservationId};
use tollkeeper_service::{ItemOutcome, ItemView, LoadedPolicy, LogPosition};

use crate::binary::convert;

/// The response to a check, before it is encoded.
pub(super) struct CheckAnswer<'a> {
    item: ItemView<'a>,
    loaded: &'a LoadedPolicy,
    form: Form,
    terse: Terse,
    now: Now,
    /// `None` for a check that got no decision.
    decision: Option<&'a Decision>,
    readings: &'a [Reading],
    /// The index of each reading's limit. Empty for inline limits, whose index is their position.
    limits: &'a [u16],
}

impl<'a> CheckAnswer<'a> {
    #[inline(always)]
    pub(super) fn decided(
        item: ItemView<'a>,
        loaded: &'a LoadedPolicy,
        form: Form,
        decision: &'a Decision,
        readings: &'a [Reading],
        limits: &'a [u16],
    ) -> Self {
        let is_local = item.has_fallen_back();
        let marked = |position| LogPosition { position, ..LogPosition::default() };
        let position = match item.is_from_share() {
            true => marked(Provenance::MEMORY_POSITION),
            false if is_local => {
                cold_path();
                marked(Provenance::LOCAL_POSITION)
            }
            false => item.log_position().unwrap_or_default(),
        };
        let now = decision.now;

        let retry = match decision.verdict {
            Verdict::Allow if decision.delay == Nanos::ZERO => Retry::None,
            _ => retry_time(decision, readings),
        };
        let terse = Terse {
            decision: convert::verdict(decision.verdict),
            unmatched: item.resolved().is_some_and(|resolved| resolved.unmatched),
            failed_open: is_local && decision.verdict == Verdict::Allow,
            binding: decision.binding.and_then(|position| limit_index(limits, position)),
            retry,
            provenance: convert::provenance(
                loaded.policy.version(),
                LogPosition { now, ..position },
            ),
        };
        Self { item, loaded, form, terse, now, decision: Some(decision), readings, limits }
    }

    /// Returns the response to a check that failed open, or that an outage override denied.
    pub(super) fn undecided(
        item: ItemView<'a>,
        loaded: &'a LoadedPolicy,
        form: Form,
        provenance: Provenance,
        now: Now,
    ) -> Self {
        let failed_open = matches!(item.outcome(), ItemOutcome::FailedOpen(_));
        let terse = Terse {
            decision: if failed_open { WireDecision::Allow } else { WireDecision::Deny },
            unmatched: false,
            failed_open,
            binding: None,
            retry: if failed_open { Retry::None } else { Retry::OnOthers(None) },
            provenance,
        };
        Self { item, loaded, form, terse, now, decision: None, readings: &[], limits: &[] }
    }

    /// Appends the response in the form that the client asked for. `text` is scratch space.
    #[inline(always)]
    pub(super) fn encode(
        &self,
        op: Op,
        envelope: Envelope,
        text: &mut String,
        out: &mut Vec<u8>,
    ) -> Result<(), EncodeError> {
        let permit = self.decision.and_then(|decision| decision.permit.as_ref());
        if self.form == Form::TERSE && permit.is_none() && op != Op::RESERVE {
            self.terse.encode(op, envelope, out);
            return Ok(());
        }

        let Self { item, loaded, decision, readings, limits, .. } = *self;
        let mut writer = AnswerWriter::begin(&self.terse, op, envelope, out);
        if self.form.numbers {
            let wall_nanos = self.now.utc.as_nanos();
            write_numbers(&mut writer, wall_nanos, limits, readings, self.terse.binding);
        }
        if self.form.rendered {
            write_rendered(&mut writer, item, loaded, decision, readings, limits, text);
        }
        if let Some(permit) = permit {
            writer.permit(&convert::permit(*permit));
        }
        if op == Op::RESERVE {
            cold_path();
            write_receipt(&mut writer, item);
        }
        writer.finish()
    }

    /// Appends the response without the blocks that may be omitted.
    #[inline]
    pub(super) fn encode_shortest(&self, op: Op, envelope: Envelope, out: &mut Vec<u8>) {
        cold_path();
        // What remains has a bounded size.
        let _ = Self { form: Form::TERSE, ..*self }.encode(op, envelope, &mut String::new(), out);
    }
}

/// Returns when to retry a denied check, or when to serve a delayed one.
#[inline(always)]
fn retry_time(decision: &Decision, readings: &[Reading]) -> Retry {
    match (decision.verdict, decision.binding.and_then(|at| readings.get(at))) {
        (Verdict::Allow, _) => Retry::After(decision.delay.get()),
        (Verdict::Deny, Some(reading)) => convert::retry(reading.retry()),
        // A policy rule denied the request, so a retry would be denied too.
        (Verdict::Deny, None) => Retry::Never,
    }
}

#[inline(always)]
fn write_numbers(
    writer: &mut AnswerWriter<'_>,
    wall_nanos: u64,
    limits: &[u16],
    readings: &[Reading],
    binding: Option<u16>,
) {
    writer.begin_numbers(wall_nanos);
    for (position, reading) in readings.iter().enumerate() {
        let Some(index) = limit_index(limits, position) else { continue };
        // A limit is on standby if another limit in its fallback chain decides. It is omitted, or the
        // client would take it to be charged or to deny. The binding limit is the exception, because
        // the client looks up its numbers. The binding limit is on standby when holds fill a plan.
        if !reading.is_on_standby() || reading.fits && binding == Some(index) {
            writer.limit(&convert::numbers(index, reading));
        }
    }
    writer.end_numbers();
}

#[inline(never)]
fn write_rendered(
    writer: &mut AnswerWriter<'_>,
    item: ItemView<'_>,
    loaded: &LoadedPolicy,
    decision: Option<&Decision>,
    readings: &[Reading],
    limits: &[u16],
    text: &mut String,
) {
    let mut block = RenderedBlock { writer, text, has_body: false };
    let rendered = match decision {
        Some(decision) => item.render_decision(loaded, decision, readings, limits, &mut block),
        None => {
            cold_path();
            item.render(loaded, &mut block)
        }
    };
    if rendered.is_some() && !block.has_body {
        writer.end_rendered("", None);
    }
}

/// Returns the index on the wire of the limit at `position` among a check's charges.
#[inline]
fn limit_index(limits: &[u16], position: usize) -> Option<u16> {
    match limits {
        [] => u16::try_from(position).ok(),
        limits => limits.get(position).copied(),
    }
}

/// Adds the receipt of the item, if the item has made a reservation.
fn write_receipt(writer: &mut AnswerWriter<'_>, item: ItemView<'_>) {
    let Some(receipt) = item.receipt() else { return };
    let granted: Vec<u64> = receipt.granted.iter().map(|(_, units)| *units).collect();
    let (id, expires_nanos) = (ReservationId(receipt.id.0), receipt.expires_after.get());
    writer.receipt(&Receipt { id, expires_nanos, granted: granted[..].into() });
}

/// The block of a response that has the HTTP status, headers and body.
struct RenderedBlock<'w, 'b> {
    writer: &'w mut AnswerWriter<'b>,
    text: &'w mut String,
    has_body: bool,
}

impl ReplyWriter for RenderedBlock<'_, '_> {
    #[inline]
    fn status(&mut self, status: u16) {
        self.writer.begin_rendered(status);
    }

    #[inline(always)]
    fn integer_header(&mut self, index: usize, value: u64) {
        self.writer.integer_header(index, value);
    }

    #[inline]
    fn text_header(&mut self, index: usize, write: impl FnOnce(&mut String) -> bool) {
        self.text.clear();
        if write(self.text) {
            self.writer.header(index, self.text.as_bytes());
        }
    }

    #[inline]
    fn body(&mut self, content_type: ContentType<'_>, write: impl FnOnce(&mut String)) {
        self.text.clear();
        write(self.text);
        self.writer.end_rendered(content_type.text, Some(self.text.as_bytes()));
        self.has_body = true;
    }
}
