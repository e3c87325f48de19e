//! Outage overrides (`cluster emergency`), which temporarily replace an API's `when_unavailable`.
//!
//! Without a quorum the policy cannot change, so an outage override is local to one node and is
//! neither replicated nor saved.

use std::collections::BTreeMap;

use tollkeeper_engine::time::Nanos;
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_policy::{WhenUnavailable, format_duration};

use crate::{ArcSwap, LoadedPolicy};

/// Anything longer belongs in the policy.
const DURATION_MAX: Nanos = Nanos::from_secs(86_400);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OutageOverrideError {
    #[error("the policy has no API `{api}`: choose one of {}", known.join(", "))]
    UnknownApi { api: String, known: Vec<String> },
    #[error("an outage override may last at most {}, but `--for` is {}",
        format_duration(DURATION_MAX), format_duration(*span))]
    TooLong { span: Nanos },
}

/// This node's outage overrides, by API.
#[derive(Default)]
pub struct OutageOverrides(ArcSwap<BTreeMap<String, OutageOverride>>);

#[derive(Clone, Copy)]
struct OutageOverride {
    mode: WhenUnavailable,
    /// In nanoseconds on the raw monotonic clock.
    expires_at: u64,
}

impl OutageOverrides {
    /// Returns the mode for `api`, if an unexpired override exists.
    pub fn get(&self, api: &str) -> Option<WhenUnavailable> {
        let OutageOverride { mode, expires_at } = *self.0.load().get(api)?;
        (SystemClock::raw() < expires_at).then_some(mode)
    }

    /// Returns a human-readable list of the overrides, or `None` if there are none.
    pub fn describe(&self) -> Option<String> {
        let by_api = self.0.load();
        if by_api.is_empty() {
            return None;
        }

        let now = SystemClock::raw();
        let mut answers = Vec::new();
        for (api, OutageOverride { mode, expires_at }) in by_api.iter() {
            let seconds = Nanos::new(expires_at.saturating_sub(now)).as_secs_ceil();
            answers.push(format!("`{}` for API {api}, for another {seconds} s", mode.name()));
        }
        Some(format!("without a quorum, this node responds with {}", answers.join("; ")))
    }

    /// Removes the expired overrides, and returns the API and mode of each.
    pub fn drain_expired(&self) -> Vec<(String, WhenUnavailable)> {
        let now = SystemClock::raw();
        let before = self.0.rcu(|by_api| {
            let mut by_api = BTreeMap::clone(by_api);
            by_api.retain(|_, outage_override| now < outage_override.expires_at);
            by_api
        });

        let ended = before.iter().filter(|(_, outage_override)| outage_override.expires_at <= now);
        ended.map(|(api, outage_override)| (api.clone(), outage_override.mode)).collect()
    }

    /// Sets a mode for `api` for the given duration, or clears the override if given `None`.
    pub fn set(
        &self,
        loaded: &LoadedPolicy,
        api: &str,
        outage_override: Option<(WhenUnavailable, Nanos)>,
    ) -> Result<(), OutageOverrideError> {
        if loaded.policy.find_handle(api, None).is_none() {
            let known = loaded.apis().map(|(name, _)| name.to_owned()).collect();
            return Err(OutageOverrideError::UnknownApi { api: api.to_owned(), known });
        }
        if let Some((_, span)) = outage_override.filter(|(_, span)| *span > DURATION_MAX) {
            return Err(OutageOverrideError::TooLong { span });
        }

        let outage_override = outage_override.map(|(mode, span)| OutageOverride {
            mode,
            expires_at: SystemClock::raw() + span.get(),
        });
        self.0.rcu(|by_api| {
            let mut by_api = BTreeMap::clone(by_api);
            match outage_override {
                Some(outage_override) => by_api.insert(api.to_owned(), outage_override),
                None => by_api.remove(api),
            };
            by_api
        });
        Ok(())
    }
}
