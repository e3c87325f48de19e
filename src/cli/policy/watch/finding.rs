//! The findings of a watch, and the comparison of two shares of failed requests.

use crate::admin::bodies::RequestCounts;

/// The tolerated rise in a share of failed requests or denied keys, in percentage points.
pub(super) const RISE_POINTS_MAX: f64 = 5.0;

/// Fewer requests than this are not judged.
pub(super) const REQUESTS_MIN: u64 = 20;

/// A rise of fewer standard errors than this may be chance (a two-proportion z-test).
const STANDARD_ERRORS_MIN: f64 = 3.0;

/// A reason not to pass a policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// The policy harms callers. Has the evidence.
    Harm(String),
    /// The traffic does not show whether the policy harms callers. Has the reason.
    Doubt(String),
}

impl Finding {
    pub(super) fn too_few_checks(subject: &str, checks: u64) -> Self {
        Self::Doubt(format!(
            "too little traffic to judge: {subject} had {checks} of the {REQUESTS_MIN} checks that \
             a verdict needs"
        ))
    }

    /// Returns a harm if `is_harm`, and otherwise a doubt.
    pub(super) fn from_evidence(evidence: String, is_harm: bool) -> Self {
        if is_harm {
            Self::Harm(evidence)
        } else {
            Self::Doubt(format!("cannot tell whether the policy is the reason that {evidence}"))
        }
    }
}

/// Returns the first harm, or else the first doubt.
pub(super) fn worst(findings: impl IntoIterator<Item = Finding>) -> Option<Finding> {
    findings.into_iter().min_by_key(|finding| matches!(finding, Finding::Doubt(_)))
}

/// Describes a rise in the share of failed requests, and returns whether it is too large to be
/// chance. If the earlier traffic is unknown, that takes a majority of the requests.
pub(super) fn find_rise(
    subject: &str,
    before: Option<RequestCounts>,
    after: RequestCounts,
) -> Option<(String, bool)> {
    if rise_points(before.unwrap_or_default(), after) <= RISE_POINTS_MAX {
        return None;
    }
    let (text, is_certain) = match before {
        Some(before) => (
            format!("{subject} rose from {} to {}", share_text(before), share_text(after)),
            is_significant(before, after),
        ),
        None => (
            format!("{subject} are {}, and the earlier traffic is unknown", share_text(after)),
            percent_failed(after) > 50.0,
        ),
    };
    Some((text, is_certain && after.requests >= REQUESTS_MIN))
}

/// Judges a share of failed requests.
pub(super) fn judge_requests(
    subject: &str,
    before: Option<RequestCounts>,
    after: RequestCounts,
) -> Option<Finding> {
    find_rise(subject, before, after).map(|(text, is_harm)| Finding::from_evidence(text, is_harm))
}

/// Returns 0 without requests, so an idle baseline counts as one without failures.
pub(super) fn percent_failed(counts: RequestCounts) -> f64 {
    100.0 * counts.failed.min(counts.requests) as f64 / counts.requests.max(1) as f64
}

pub(super) fn rise_points(before: RequestCounts, after: RequestCounts) -> f64 {
    percent_failed(after) - percent_failed(before)
}

/// Returns whether the rise from `before` to `after` is too large to be chance.
pub(super) fn is_significant(before: RequestCounts, after: RequestCounts) -> bool {
    let pooled = percent_failed(RequestCounts {
        requests: before.requests.saturating_add(after.requests),
        failed: before.failed.saturating_add(after.failed),
    });
    let sizes = [before.requests, after.requests].into_iter().filter(|requests| *requests > 0);
    let variance = pooled * (100.0 - pooled) * sizes.map(|size| 1.0 / size as f64).sum::<f64>();
    rise_points(before, after) >= STANDARD_ERRORS_MIN * variance.sqrt()
}

fn share_text(counts: RequestCounts) -> String {
    format!("{:.0}% of {} requests", percent_failed(counts), counts.requests)
}
