//! The JSON description of a limit after a check, for HTTP responses and for trailers of the binary
//! protocol.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use tollkeeper_engine::charge::Effect;
use tollkeeper_engine::decision::{Decision, Reading, Retry, Verdict};
use tollkeeper_engine::kinds::{NextUnit, finite};
use tollkeeper_engine::time::Nanos;
use tollkeeper_policy::{Handle, Limit, Mode};

/// The state of one limit after a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitReport {
    pub name: String,
    /// `None` unless the limit has several windows.
    pub window: Option<String>,
    pub kind: Cow<'static, str>,
    /// The burst of a bucket, or the quota of any other kind. `None` if unlimited.
    pub limit: Option<u64>,
    /// The units left after this check. `None` if unlimited.
    pub remaining: Option<u64>,
    /// The time until the same request would pass this limit. For a concurrency limit, the time
    /// until the first permit expires.
    pub retry_after_ns: Option<u64>,
    /// The time until one more unit is available. 0 if all units are available, and `None` if
    /// waiting alone frees none.
    pub next_ns: Option<u64>,
    /// The time until the limit has fully refilled or its window ends. `None` for kinds that do
    /// neither.
    pub full_ns: Option<u64>,
    /// `enforce` or `shadow`.
    pub mode: Cow<'static, str>,
    /// When the same request can pass: `now`, `after` a wait, `never`, or `on_others`, meaning once
    /// other clients release their permits.
    pub retry: Cow<'static, str>,
    /// Whether another limit of the same fallback chain decides instead.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub standby: bool,
    /// The units that this limit paid as part of a split chain. `None` if it paid nothing, and in
    /// an idempotent replay.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub paid: Option<u64>,
}

/// Returns a reading's `retry` keyword, and the time to wait if there is one.
pub fn retry_fields(reading: &Reading) -> (&'static str, Option<Nanos>) {
    match reading.retry() {
        Retry::Now => ("now", None),
        Retry::After(span) => ("after", Some(span)),
        Retry::Never => ("never", None),
        Retry::OnOthers(span) => ("on_others", span),
    }
}

impl LimitReport {
    /// Returns a report for each of the `readings`. `limits` holds the index of each reading's limit
    /// in `handle`.
    pub(crate) fn for_decision(
        handle: &Handle,
        limits: &[u16],
        readings: &[Reading],
        decision: &Decision,
        is_replay: bool,
    ) -> Vec<Self> {
        let is_charged = decision.verdict == Verdict::Allow && !is_replay;
        let reports = limits.iter().zip(readings).filter_map(|(index, reading)| {
            let limit = handle.limits().get(usize::from(*index))?;
            let has_paid =
                is_charged && limit.chain.is_split && reading.is_payer() && reading.cost > 0;
            Some(Self { paid: has_paid.then_some(reading.cost), ..Self::new(limit, reading) })
        });
        reports.collect()
    }

    fn new(limit: &Limit, reading: &Reading) -> Self {
        let (retry, retry_after) = retry_fields(reading);
        // Use the reading's mode, because an override can give this key a different mode from its
        // limit.
        let mode = if reading.effect == Effect::Shadow { Mode::Shadow } else { Mode::Enforce };
        Self {
            name: String::from(&*limit.name),
            window: window(limit),
            kind: limit.kind().name().into(),
            limit: finite(reading.limit()),
            remaining: finite(reading.remaining()),
            retry: retry.into(),
            retry_after_ns: retry_after.map(Nanos::get),
            next_ns: match reading.next_unit() {
                NextUnit::All => Some(0),
                NextUnit::After(span) => Some(span.get()),
                NextUnit::Unknown => None,
            },
            full_ns: reading.refilled_after().map(Nanos::get),
            mode: mode.name().into(),
            standby: reading.is_on_standby(),
            paid: None,
        }
    }
}

pub(crate) fn window(limit: &Limit) -> Option<String> {
    (!limit.window.is_empty()).then(|| String::from(&*limit.window))
}
