//! Emergency answers. Without a majority, nobody can change the policy. But an operator can tell
//! one node, for a limited time, to allow or deny an API's requests when it cannot decide them.
//!
//! These answers are only in memory, and expire by this machine's monotonic clock. There is at most
//! one for each API.

use std::collections::BTreeMap;

use tollkeeper_engine::time::Nanos;
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_policy::{WhenUnavailable, format_duration};

use crate::{ArcSwap, LoadedPolicy};

/// The longest time for an emergency answer. Anything longer belongs in the policy.
const DURATION_MAX: Nanos = Nanos::from_secs(86_400);

/// Caller: why an emergency answer was not set.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OutageOverrideError {
    #[error("the policy has no API `{api}`: choose one of {}", known.join(", "))]
    UnknownApi { api: String, known: Vec<String> },
    #[error("an emergency answer may last at most {}, but not {}",
        format_duration(DURATION_MAX), format_duration(*span))]
    TooLong { span: Nanos },
}

/// The emergency answers of a node, by API.
#[derive(Default)]
pub struct OutageOverrides(ArcSwap<BTreeMap<String, OutageOverride>>);

#[derive(Clone, Copy)]
struct OutageOverride {
    mode: WhenUnavailable,
    /// By the system's raw clock, in nanoseconds.
    expires_at: u64,
}

impl OutageOverrides {
    /// What replaces `when_unavailable` for an API.
    pub fn get(&self, api: &str) -> Option<WhenUnavailable> {
        let OutageOverride { mode, expires_at } = *self.0.load().get(api)?;
        (SystemClock::raw() < expires_at).then_some(mode)
    }

    /// Describes the answers for people, if there are any.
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
        Some(format!("without a majority, this node answers {}", answers.join("; ")))
    }

    /// Removes the answers that have ended, and returns them.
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

    /// Sets the emergency answer of an API and how long it lasts, or removes it.
    ///
    /// # Errors
    /// There is no such API, or the time is too long.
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
