//! Encodes the response to a check. Each value goes straight into the output buffer.

use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_engine::time::{Nanos, Now};
use tollkeeper_policy::{ContentType, ReplyWriter};
use tollkeeper_protocol::request::Form;
use tollkeeper_protocol::reservation::Receipt;
use tollkeeper_protocol::response::{Answer, AnswerWriter, Provenance, Terse};
use tollkeeper_protocol::status::{Decision as WireDecision, Retry};
use tollkeeper_protocol::{EncodeError, Envelope, Op, Permit, ReservationId};
use tollkeeper_service::{ItemOutcome, ItemView, LoadedPolicy, LogPosition};

use crate::binary::convert;

/// The response to a check, before it is encoded.
pub(super) struct CheckAnswer<'a> {
    item: ItemView<'a>,
    loaded: &'a LoadedPolicy,
    form: Form,
    terse: Terse,
    permit: Option<Permit>,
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
        let is_local = item.fallback_cause().is_some();
        let marked = |position| LogPosition { position, ..LogPosition::default() };
        let position = match item.is_from_share() {
            true => marked(Provenance::MEMORY_POSITION),
            false if is_local => marked(Provenance::LOCAL_POSITION),
            false => item.log_position().unwrap_or_default(),
        };
        let now = decision.now;

        let retry = match (decision.verdict, decision.binding.and_then(|at| readings.get(at))) {
            (Verdict::Allow, _) if decision.delay == Nanos::ZERO => Retry::None,
            (Verdict::Allow, _) => Retry::After(decision.delay.get()),
            (Verdict::Deny, Some(reading)) => convert::retry(reading.retry()),
            // A policy rule denied the request, so a retry would be denied too.
            (Verdict::Deny, None) => Retry::Never,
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
        let permit = decision.permit.map(convert::permit);
        Self { item, loaded, form, terse, permit, now, decision: Some(decision), readings, limits }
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
        Self {
            item,
            loaded,
            form,
            terse,
            permit: None,
            now,
            decision: None,
            readings: &[],
            limits: &[],
        }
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
        let mut writer = AnswerWriter::begin(&self.terse, op, envelope, out);
        if self.form.numbers {
            self.write_numbers(&mut writer);
        }
        if self.form.rendered {
            let mut block = RenderedBlock { writer: &mut writer, text, has_body: false };
            let Self { item, loaded, readings, limits, .. } = *self;
            let rendered = match self.decision {
                Some(decision) => {
                    item.render_decision(loaded, decision, readings, limits, &mut block)
                }
                None => item.render(loaded, &mut block),
            };
            if rendered.is_some() && !block.has_body {
                writer.end_rendered("", None);
            }
        }
        if let Some(permit) = &self.permit {
            writer.permit(permit);
        }
        if op == Op::RESERVE {
            with_receipt(self.item, |receipt| receipt.iter().for_each(|it| writer.receipt(it)));
        }
        writer.finish()
    }

    /// Calls `f` with the parts of the response that are never omitted.
    #[inline(always)]
    pub(super) fn with_shortest<R>(&self, f: impl FnOnce(&Answer<'_>) -> R) -> R {
        let Self { item, terse, permit, .. } = *self;
        with_receipt(item, |receipt| f(&Answer { permit, receipt, ..terse.into() }))
    }

    #[inline(always)]
    fn write_numbers(&self, writer: &mut AnswerWriter<'_>) {
        writer.begin_numbers(self.now.utc.as_nanos());
        for (position, reading) in self.readings.iter().enumerate() {
            let Some(index) = limit_index(self.limits, position) else { continue };
            // A limit is on standby if another limit in its fallback chain decides. It is omitted,
            // or the client would take it to be charged or to deny. The binding limit is the
            // exception, because the client looks up its numbers. The binding limit is on standby
            // when holds fill a plan.
            if !reading.is_on_standby() || reading.fits && self.terse.binding == Some(index) {
                writer.limit(&convert::numbers(index, reading));
            }
        }
        writer.end_numbers();
    }
}

/// Returns the index on the wire of the limit at `position` among a check's charges.
#[inline(always)]
fn limit_index(limits: &[u16], position: usize) -> Option<u16> {
    match limits {
        [] => u16::try_from(position).ok(),
        limits => limits.get(position).copied(),
    }
}

/// Calls `f` with the receipt of the item, if the item has made a reservation.
#[inline(always)]
fn with_receipt<R>(item: ItemView<'_>, f: impl FnOnce(Option<Receipt<'_>>) -> R) -> R {
    let Some(receipt) = item.receipt() else { return f(None) };
    let granted: Vec<u64> = receipt.granted.iter().map(|(_, units)| *units).collect();
    let id = ReservationId(receipt.id.0);
    f(Some(Receipt { id, expires_nanos: receipt.expires_after.get(), granted: granted[..].into() }))
}

/// The block of a response that has the HTTP status, headers and body.
struct RenderedBlock<'w, 'b> {
    writer: &'w mut AnswerWriter<'b>,
    text: &'w mut String,
    has_body: bool,
}

impl ReplyWriter for RenderedBlock<'_, '_> {
    #[inline(always)]
    fn status(&mut self, status: u16) {
        self.writer.begin_rendered(status);
    }

    #[inline(always)]
    fn integer_header(&mut self, index: usize, value: u64) {
        self.writer.integer_header(index, value);
    }

    #[inline(always)]
    fn text_header(&mut self, index: usize, write: impl FnOnce(&mut String) -> bool) {
        self.text.clear();
        if write(self.text) {
            self.writer.header(index, self.text.as_bytes());
        }
    }

    #[inline(always)]
    fn body(&mut self, content_type: ContentType<'_>, write: impl FnOnce(&mut String)) {
        self.text.clear();
        write(self.text);
        self.writer.end_rendered(content_type.text, Some(self.text.as_bytes()));
        self.has_body = true;
    }
}
