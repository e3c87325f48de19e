//! The answer to a check as JSON: what both ports send, and what `tollkeeper check --json` prints.

use std::collections::BTreeMap;

use serde::Serialize;
use tollkeeper_engine::charge::Effect;
use tollkeeper_engine::decision::{Decision, Reading, Retry, Verdict};
use tollkeeper_engine::kinds::{NextUnit, finite};
use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::{Handle, Limit, Mode, RenderedReply, WhenUnavailable, version_text};
use tollkeeper_service::{ItemOutcome, RequestBatch};

use super::response::HttpError;

pub use super::error_report::{ErrorReport, ErrorResponse};

/// Room for the JSON of a usual answer, and for each of its limits.
const REPORT_BYTES: usize = 512;
const LIMIT_BYTES: usize = 256;

const NANOS_PER_MILLI: u64 = 1_000_000;

/// The answer to one check.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CheckReport {
    /// `allow` or `deny`. If there is an `error` too, the limit's `when_unavailable` or `missing`
    /// chose.
    pub decision: &'static str,
    /// HTTP status for the gateway's client. With an allow it is 200, and the upstream's status
    /// goes out instead. A denial may have 200 too.
    pub status: u16,
    /// The limit that denies, or the one with the least left.
    pub binding: Option<Binding>,
    /// Each limit that applied.
    pub limits: Vec<LimitReport>,
    /// The id of the permit, which releases it, if the request has one.
    pub permit: Option<String>,
    /// Headers for the gateway's client.
    pub headers: BTreeMap<String, String>,
    /// Content type of the body.
    pub content_type: Option<String>,
    /// Body for the gateway's client, byte for byte.
    pub body: Option<String>,
    /// The policy's version, 16 hexadecimal digits.
    pub policy_version: String,
    /// Why there is no exact decision.
    pub error: Option<ErrorReport>,
    /// Whether a node of a cluster allowed it from memory. Absent if not.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub from_memory: bool,
    /// Whether the node decided by itself, because no exact decision was possible. Absent if not.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub local: bool,
    /// How long the permit lasts unless it is renewed. Absent without a permit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permit_expires_after_ms: Option<u64>,
    /// How long a caller that can wait must do so before it starts the request. Absent if not at
    /// all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay_ms: Option<u64>,
    /// The limit that has paid in each chain. Absent if there is none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paid_by: Vec<String>,
    /// Whether its id was known, so that it was not charged again. Absent if not.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub repeated: bool,
}

/// A limit's name and window.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Binding {
    /// The limit.
    pub name: String,
    /// The window, if the limit has several.
    pub window: Option<String>,
}

/// One limit's numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LimitReport {
    /// The limit.
    pub name: String,
    /// The window, if the limit has several.
    pub window: Option<String>,
    /// Kind of the limit.
    pub kind: &'static str,
    /// A bucket's burst, or the units of another kind. Absent if the limit never denies.
    pub limit: Option<u64>,
    /// Units left after this check. Absent if the limit never denies.
    pub remaining: Option<u64>,
    /// How long until the same request passes this limit. For permits: until the first one lapses.
    pub retry_after_ns: Option<u64>,
    /// How long until one more unit is left. 0 if all are, absent if time alone brings none.
    pub next_ns: Option<u64>,
    /// How long until all units are left, or the window ends. Absent for kinds without either.
    /// The released name says "full" for refilled.
    pub full_ns: Option<u64>,
    /// `enforce` or `shadow`.
    pub mode: &'static str,
    /// Whether the same request can pass: `now`, `after` a wait, `never`, or `on_others`, when
    /// other clients release their permits.
    pub retry: &'static str,
    /// Whether another link of its chain decides. Absent if not.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub standby: bool,
    /// The units that a link of a split chain has paid. Absent if none, and in a repeated answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paid: Option<u64>,
}

/// Appends fields of a struct as JSON, each with a comma after it. Their names need no escapes, and
/// serde would spend most of its time to find that out.
macro_rules! write_fields {
    ($out:ident, $source:ident: $($field:ident)*) => {$(
        $out.extend_from_slice(concat!('"', stringify!($field), "\":").as_bytes());
        // Text, numbers and lists of them cannot fail.
        let _ = serde_json::to_writer(&mut $out, &$source.$field);
        $out.push(b',');
    )*};
}

/// Ends an object or an array, whose items each have a comma after them.
fn close(out: &mut Vec<u8>, bracket: u8) {
    out.pop_if(|last| *last == b',');
    out.push(bracket);
}

impl CheckReport {
    /// What `Serialize` gives, at half the cost.
    pub(super) fn to_json(&self) -> String {
        let mut out = Vec::with_capacity(REPORT_BYTES + LIMIT_BYTES * self.limits.len());
        out.push(b'{');
        write_fields!(out, self: decision status binding);

        out.extend_from_slice(b"\"limits\":[");
        for limit in &self.limits {
            out.push(b'{');
            write_fields!(out, limit: name window kind limit remaining);
            write_fields!(out, limit: retry_after_ns next_ns full_ns mode retry);
            if limit.standby {
                write_fields!(out, limit: standby);
            }
            if limit.paid.is_some() {
                write_fields!(out, limit: paid);
            }
            close(&mut out, b'}');
            out.push(b',');
        }
        close(&mut out, b']');
        out.push(b',');

        write_fields!(out, self: permit headers content_type body policy_version error);
        if self.from_memory {
            write_fields!(out, self: from_memory);
        }
        if self.local {
            write_fields!(out, self: local);
        }
        if self.permit_expires_after_ms.is_some() {
            write_fields!(out, self: permit_expires_after_ms);
        }
        if self.delay_ms.is_some() {
            write_fields!(out, self: delay_ms);
        }
        if !self.paid_by.is_empty() {
            write_fields!(out, self: paid_by);
        }
        if self.repeated {
            write_fields!(out, self: repeated);
        }
        close(&mut out, b'}');
        String::from_utf8(out).unwrap_or_default()
    }

    /// The answer to the check at `index` of a batch that has been decided.
    pub(super) fn new(batch: &RequestBatch, index: usize) -> Result<Self, HttpError> {
        let undecided = || HttpError::bad_request("INTERNAL", "the check was not decided");
        let handle = batch.handle(index).ok_or_else(undecided)?;
        let mut rendered = RenderedReply::default();
        if let ItemOutcome::Failed(check) = batch.item(index).outcome()
            && check.is_caller_error()
        {
            return Err(HttpError::from_check_error(check, handle));
        }

        batch.render(index, &mut rendered).ok_or_else(undecided)?;
        let headers =
            handle.headers(&rendered).map(|(name, value)| (name.to_owned(), value.to_owned()));
        let report = Self {
            decision: WhenUnavailable::Allow.name(),
            status: rendered.status(),
            binding: None,
            limits: Vec::new(),
            permit: None,
            headers: headers.collect(),
            content_type: rendered.content_type().map(str::to_owned),
            body: rendered.body().map(str::to_owned),
            policy_version: version_text(batch.loaded().policy.version()),
            error: batch
                .item(index)
                .fallback_allow_cause()
                .map(|check| ErrorReport::for_fallback(check, handle)),
            from_memory: batch.item(index).is_from_share(),
            local: batch.item(index).fallback_cause().is_some(),
            permit_expires_after_ms: None,
            delay_ms: None,
            paid_by: Vec::new(),
            repeated: batch.item(index).is_replay(),
        };

        match batch.item(index).outcome() {
            ItemOutcome::Decided { decision, readings, limits } => {
                Ok(report.with_decision(handle, limits, readings, decision))
            }
            ItemOutcome::FailedOpen(check) => {
                Ok(Self { error: Some(ErrorReport::new(check, handle)), ..report })
            }
            ItemOutcome::Failed(check) => {
                let error = Some(ErrorReport::new(check, handle));
                Ok(Self { decision: WhenUnavailable::Deny.name(), error, ..report })
            }
            _ => Err(undecided()),
        }
    }

    /// Fills in the decision. `limits` has, for each of the `readings`, the index of its limit in
    /// the handle.
    fn with_decision(
        self,
        handle: &Handle,
        limits: &[u16],
        readings: &[Reading],
        decision: &Decision,
    ) -> Self {
        let limit_at = |index: &u16| handle.limits().get(usize::from(*index));
        let binding = decision.binding.and_then(|index| limits.get(index)).and_then(limit_at);
        let reports = limits.iter().zip(readings);
        let is_charged = decision.verdict == Verdict::Allow && !self.repeated;
        let reports = reports.filter_map(|(index, reading)| {
            let limit = limit_at(index)?;
            let has_paid =
                is_charged && limit.chain.is_split && reading.is_payer() && reading.cost > 0;
            Some(LimitReport {
                paid: has_paid.then_some(reading.cost),
                ..LimitReport::new(limit, reading)
            })
        });

        Self {
            decision: match decision.verdict {
                Verdict::Allow => "allow",
                Verdict::Deny => "deny",
            },
            binding: binding
                .map(|limit| Binding { name: String::from(&*limit.name), window: window(limit) }),
            limits: reports.collect(),
            permit: decision.permit.map(|permit| permit.id.to_string()),
            permit_expires_after_ms: decision
                .permit
                .map(|permit| permit.expires_after.get() / NANOS_PER_MILLI),
            delay_ms: Some(decision.delay.get().div_ceil(NANOS_PER_MILLI))
                .filter(|delay| *delay > 0),
            paid_by: handle
                .limits()
                .payers(limits, decision, readings)
                .map(str::to_owned)
                .collect(),
            ..self
        }
    }
}

/// When a counter takes the same request again: a word, and the time if there is one.
pub fn retry_fields(reading: &Reading) -> (&'static str, Option<Nanos>) {
    match reading.retry() {
        Retry::Now => ("now", None),
        Retry::After(span) => ("after", Some(span)),
        Retry::Never => ("never", None),
        Retry::OnOthers(span) => ("on_others", span),
    }
}

impl LimitReport {
    fn new(limit: &Limit, reading: &Reading) -> Self {
        let (retry, retry_after) = retry_fields(reading);
        // An override may have given this key another mode than that of its limit.
        let mode = if reading.effect == Effect::Shadow { Mode::Shadow } else { Mode::Enforce };
        Self {
            name: String::from(&*limit.name),
            window: window(limit),
            kind: limit.kind().name(),
            limit: finite(reading.limit()),
            remaining: finite(reading.remaining()),
            retry,
            retry_after_ns: retry_after.map(Nanos::get),
            next_ns: match reading.next_unit() {
                NextUnit::All => Some(0),
                NextUnit::After(span) => Some(span.get()),
                NextUnit::Unknown => None,
            },
            full_ns: reading.refilled_after().map(Nanos::get),
            mode: mode.name(),
            standby: reading.is_on_standby(),
            paid: None,
        }
    }
}

fn window(limit: &Limit) -> Option<String> {
    (!limit.window.is_empty()).then(|| String::from(&*limit.window))
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::option;
    use proptest::prelude::*;

    use super::*;

    const TEXT: &str = "(?s).{0,4}";

    prop_compose! {
        fn limit()(name in TEXT, window in option::of(TEXT), numbers: [Option<u64>; 5], standby: bool) -> LimitReport {
            let [limit, remaining, retry_after_ns, next_ns, full_ns] = numbers;
            let (kind, mode, retry) = ("bucket", "enforce", "now");
            LimitReport {
                name, window, kind, limit, remaining, retry_after_ns, next_ns, full_ns, mode, retry,
                standby, paid: remaining,
            }
        }
    }

    proptest! {
        #[test]
        fn a_report_is_written_as_serde_writes_it(
            status: u16,
            from_memory: bool,
            permit_expires_after_ms: Option<u64>,
            limits in vec(limit(), 0..3),
            headers in btree_map(TEXT, TEXT, 0..3),
            texts in prop::array::uniform6(option::of(TEXT)),
        ) {
            let [name, window, permit, content_type, body, code] = texts;
            let report = CheckReport {
                decision: "deny",
                paid_by: body.iter().cloned().collect(),
                status,
                binding: name.map(|name| Binding { name, window }),
                limits,
                permit,
                headers,
                content_type,
                body,
                policy_version: version_text(status.into()),
                error: code.map(|code| ErrorReport { code, message: "why".to_owned() }),
                from_memory,
                local: status % 2 == 0,
                repeated: status % 3 == 0,
                permit_expires_after_ms,
                delay_ms: permit_expires_after_ms.filter(|millis| millis % 2 == 0),
            };
            prop_assert_eq!(report.to_json().contains("\"from_memory\":"), from_memory);
            prop_assert_eq!(report.to_json(), serde_json::to_string(&report).unwrap());
        }
    }
}
