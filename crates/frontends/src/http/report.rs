//! The JSON response to a check, as both ports send it and `tollkeeper check --json` prints it.

use std::collections::BTreeMap;

use serde::Serialize;
use tollkeeper_engine::decision::{Decision, Reading, Verdict};
use tollkeeper_policy::{Handle, RenderedReply, WhenUnavailable, version_text};
use tollkeeper_service::{ItemOutcome, RequestBatch};

use crate::limit_report::window;

use super::response::HttpError;

pub use super::error_report::{ErrorReport, ErrorResponse};
pub use crate::limit_report::{LimitReport, retry_fields};

// The initial buffer capacity for a typical response, and for each of its limits.
const REPORT_BYTES: usize = 512;
const LIMIT_BYTES: usize = 256;

const NANOS_PER_MILLI: u64 = 1_000_000;

/// The response to one check.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CheckReport {
    /// `allow` or `deny`. If `error` is set, the limit's `when_unavailable` or `missing` setting
    /// determined the result.
    pub decision: &'static str,
    /// The HTTP status for the gateway's client. An allow has 200, and the gateway sends the
    /// upstream's status instead. A denial may also have 200.
    pub status: u16,
    /// The limit that denied the request, or else the one with the least remaining.
    pub binding: Option<Binding>,
    /// Every limit that applied.
    pub limits: Vec<LimitReport>,
    /// The id of the acquired permit, which the caller needs to release it.
    pub permit: Option<String>,
    /// The headers for the gateway's client.
    pub headers: BTreeMap<String, String>,
    pub content_type: Option<String>,
    /// The exact body for the gateway's client.
    pub body: Option<String>,
    /// The policy version, as 16 hexadecimal digits.
    pub policy_version: String,
    /// The reason why no exact decision was possible.
    pub error: Option<ErrorReport>,
    /// Whether a cluster node allowed the request from its quota share.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub from_memory: bool,
    /// Whether local fallback decided the request.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub local: bool,
    /// The time until the permit expires unless it is renewed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permit_expires_after_ms: Option<u64>,
    /// How long a caller that set `can_wait` must wait before it starts the request. `None` if
    /// there is no delay.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay_ms: Option<u64>,
    /// The limit that paid in each fallback chain.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub paid_by: Vec<String>,
    /// Whether this is an idempotent replay, which was not charged again.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub repeated: bool,
}

/// The name and window of the binding limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Binding {
    pub name: String,
    /// `None` unless the limit has several windows.
    pub window: Option<String>,
}

/// Appends struct fields as JSON, each followed by a comma. The names are written directly, because
/// serde would spend most of its time checking whether they need escaping.
macro_rules! write_fields {
    ($out:ident, $source:ident: $($field:ident)*) => {$(
        $out.extend_from_slice(concat!('"', stringify!($field), "\":").as_bytes());
        // Serializing strings, numbers and collections of them cannot fail.
        let _ = serde_json::to_writer(&mut $out, &$source.$field);
        $out.push(b',');
    )*};
}

/// Closes an object or array, removing the trailing comma.
fn close(out: &mut Vec<u8>, bracket: u8) {
    out.pop_if(|last| *last == b',');
    out.push(bracket);
}

impl CheckReport {
    /// Returns the same JSON as the `Serialize` impl, at half the cost.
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

    /// Builds the response to the check at `index`. `batch` must already be decided.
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

    /// Fills in the decision. For each of the `readings`, `limits` holds the index of its limit in
    /// `handle`.
    fn with_decision(
        self,
        handle: &Handle,
        limits: &[u16],
        readings: &[Reading],
        decision: &Decision,
    ) -> Self {
        let limit_at = |index: &u16| handle.limits().get(usize::from(*index));
        let binding = decision.binding.and_then(|index| limits.get(index)).and_then(limit_at);

        Self {
            decision: match decision.verdict {
                Verdict::Allow => "allow",
                Verdict::Deny => "deny",
            },
            binding: binding
                .map(|limit| Binding { name: String::from(&*limit.name), window: window(limit) }),
            limits: LimitReport::for_decision(handle, limits, readings, decision, self.repeated),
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
            let (kind, mode, retry) = ("bucket".into(), "enforce".into(), "now".into());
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
