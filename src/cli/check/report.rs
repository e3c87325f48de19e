//! Converts binary protocol responses to the report that the HTTP frontend returns, so that both
//! have the same JSON.
//!
//! The server describes the limits in the response's trailer, with the code that serves HTTP. If the
//! trailer has no limits, as in an answer from memory, they come from the response's numbers, which
//! omit limits on standby and call a prepaid balance a level.

use serde::Deserialize;
use tollkeeper_protocol::client::{Answer, Description, ServerError};
use tollkeeper_protocol::response::{LimitNumbers, NO_TIME};
use tollkeeper_protocol::status::{Decision, Retry};

use crate::engine::kinds::finite;
use crate::frontends::http::report::{Binding, CheckReport, ErrorReport, LimitReport};
use crate::policy::{ACCOUNT, Mode, version_text};

/// The fields of a decision's trailer.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::cli) struct DecisionTrailer {
    repeated: bool,
    paid_by: Vec<String>,
    limits: Option<Vec<LimitReport>>,
}

pub(super) fn report(
    answer: &Answer,
    trailer: DecisionTrailer,
    description: &Description,
) -> CheckReport {
    let limit_at = |index: u16| description.limits.get(usize::from(index));
    let limits = trailer.limits.unwrap_or_else(|| {
        let numbers = answer.numbers.iter().flat_map(|numbers| &numbers.limits);
        numbers.filter_map(|numbers| limit_report(numbers, description)).collect()
    });

    let rendered = answer.rendered.as_ref();
    CheckReport {
        decision: decision_name(answer.decision),
        status: rendered.map_or(200, |rendered| rendered.status),
        binding: answer
            .binding
            .and_then(limit_at)
            .map(|limit| Binding { name: limit.name.clone(), window: window_name(&limit.window) }),
        limits,
        permit: answer.permit.map(|permit| permit.id.to_string()),
        headers: rendered
            .iter()
            .flat_map(|rendered| &rendered.headers)
            .map(|(name, value)| (name.clone(), lossy(value)))
            .collect(),
        content_type: rendered
            .map(|rendered| rendered.content_type.clone())
            .filter(|content_type| !content_type.is_empty()),
        body: rendered.and_then(|rendered| rendered.body.as_deref()).map(lossy),
        policy_version: version_text(answer.provenance.policy_version),
        error: answer.failed_open.then(|| ErrorReport {
            code: "FAILED_OPEN".into(),
            message: "the limits' `when_unavailable` let the request pass".into(),
        }),
        from_memory: answer.is_from_memory(),
        local: answer.provenance.is_local(),
        permit_expires_after_ms: answer.permit.map(|permit| permit.expires_nanos / 1_000_000),
        delay_ms: Some(answer.delay().as_nanos().div_ceil(1_000_000) as u64).filter(|ms| *ms > 0),
        paid_by: trailer.paid_by,
        repeated: trailer.repeated,
    }
}

fn limit_report(numbers: &LimitNumbers, description: &Description) -> Option<LimitReport> {
    let limit = description.limits.get(usize::from(numbers.index))?;
    Some(LimitReport {
        name: limit.name.clone(),
        window: window_name(&limit.window),
        kind: limit.kind.name().into(),
        limit: finite(numbers.limit),
        remaining: finite(numbers.remaining),
        retry: match numbers.retry {
            Retry::None => "now",
            Retry::After(_) => "after",
            Retry::Never => "never",
            Retry::OnOthers(_) => "on_others",
        }
        .into(),
        retry_after_ns: match numbers.retry {
            Retry::After(nanos) => Some(nanos),
            Retry::OnOthers(nanos) => nanos,
            Retry::None | Retry::Never => None,
        },
        next_ns: known_time(numbers.next_nanos),
        full_ns: known_time(numbers.full_nanos),
        mode: if numbers.shadow { Mode::Shadow } else { Mode::Enforce }.name().into(),
        standby: false,
        paid: None,
    })
}

/// Builds the report for a check that the server could not decide. The request fails open or
/// closed, as it would at a gateway.
pub(super) fn undecided_report(error: &ServerError, description: &Description) -> CheckReport {
    let (decision, status) = description.without_decision(Some(error.code));
    let mut message = error.message.clone();
    if let Some((_, attribute, None)) = &error.attribute {
        message.push_str(&format!(": add {attribute}=VALUE"));
        if attribute == ACCOUNT {
            message.push_str(", or record the account of the key with `tollkeeper identity put`");
        }
    }

    let headers = match decision {
        Decision::Allow => &[][..],
        Decision::Deny => &description.static_headers[..],
    };
    CheckReport {
        decision: decision_name(decision),
        status,
        binding: None,
        limits: Vec::new(),
        permit: None,
        headers: headers.iter().map(|(name, value)| (name.clone(), lossy(value))).collect(),
        content_type: None,
        body: None,
        policy_version: version_text(description.policy_version),
        error: Some(ErrorReport { code: error.code.name().into(), message }),
        from_memory: false,
        local: false,
        permit_expires_after_ms: None,
        delay_ms: None,
        paid_by: Vec::new(),
        repeated: false,
    }
}

fn decision_name(decision: Decision) -> &'static str {
    match decision {
        Decision::Allow => "allow",
        Decision::Deny => "deny",
    }
}

fn window_name(window: &str) -> Option<String> {
    (!window.is_empty()).then(|| window.to_owned())
}

fn known_time(nanos: u64) -> Option<u64> {
    (nanos != NO_TIME).then_some(nanos)
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
