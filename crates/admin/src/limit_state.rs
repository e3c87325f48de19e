//! Builds the [`LimitState`] rows that `explain` and `usage` share.

use serde_json::Value;
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::kinds::finite;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::Nanos;
use tollkeeper_frontends::http::report::retry_fields;
use tollkeeper_policy::{Handle, Limit, Override};

use super::AdminPort;
use super::bodies::LimitState;

impl LimitState {
    /// Fills in what the limit and the reading determine. Fields that depend on the request, such
    /// as `applies` and `why`, are left to the caller.
    pub(super) fn new(
        handle: &Handle,
        limit: &Limit,
        key: Vec<(String, String)>,
        overridden: Option<Override>,
        reading: Option<&Reading>,
    ) -> Self {
        let retry = reading.map(retry_fields);
        Self {
            limit: limit.qualified_name(),
            kind: limit.kind().name().to_owned(),
            meter: handle.meters().get(usize::from(limit.pricing.meter)).map(ToString::to_string),
            quota: reading
                .map(|reading| reading.quota)
                .or_else(|| limit.capacity.common_quota())
                .filter(|quota| !matches!(quota, Quota::Prepaid(_)))
                .map(|quota| limit.format_quota(&quota)),
            mode: overridden.and_then(|active| active.mode).unwrap_or(limit.mode).name().to_owned(),
            applies: false,
            binds: false,
            why: String::new(),
            needs: Vec::new(),
            place: None,
            key: key.into_iter().map(|(name, value)| (name, Value::String(value))).collect(),
            cost: None,
            reserved: 0,
            written_off: 0,
            forecast: None,
            of: reading.and_then(|reading| finite(reading.limit())),
            used: reading.and_then(used_units),
            remaining: reading.and_then(|reading| finite(reading.remaining())),
            fits: reading.map(|reading| reading.fits),
            retry: retry.map(|(word, _)| word.to_owned()),
            retry_after_ns: retry.and_then(|(_, span)| span).map(Nanos::get),
            full_ns: reading.and_then(|reading| reading.refilled_after()).map(Nanos::get),
            share: limit.share.map(|share| share.units),
            overridden: overridden.map(|active| active.describe(limit)),
            otherwise: handle
                .limits()
                .fallback_of(limit)
                .next()
                .map(|(_, next)| next.name.to_string()),
            pays: false,
            standby: reading.is_some_and(Reading::is_on_standby),
        }
    }
}

fn used_units(reading: &Reading) -> Option<u64> {
    reading.fill.used().or_else(|| Some(finite(reading.limit())? - reading.remaining()))
}

/// Returns the units that open reservations have charged or hold on the counter.
pub(super) fn reserved_units(port: &AdminPort, charge: Option<Charge>) -> u64 {
    let Some(charge) = charge else { return 0 };
    let state = port.service.state();
    let charged = state.reservations().reserved(charge.key);
    charged.saturating_add(state.held(&charge, &state.table().pin(), port.service.now()))
}
