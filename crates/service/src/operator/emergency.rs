//! Emergency answers. Without a majority, nobody can change the policy. But an operator can tell
//! one node, for a limited time, to allow or deny an API's requests when it cannot decide them.
//!
//! These answers are only in memory, and expire by this machine's monotonic clock. There is at most
//! one for each API.

use std::collections::BTreeMap;

use tollkeeper_engine::time::Nanos;
use tollkeeper_platform::clock::SystemClock;
use tollkeeper_policy::{WhenUnavailable, format_duration};

use crate::{ArcSwap, Service};

/// The longest time for an emergency answer. Anything longer belongs in the policy.
const SPAN_MAX: Nanos = Nanos::from_secs(86_400);

/// The emergency answers of a node by API, each with the raw time at which it ends.
#[derive(Default)]
pub struct Emergencies(ArcSwap<BTreeMap<String, (WhenUnavailable, u64)>>);

impl Emergencies {
    /// What replaces `when_unavailable` for an API.
    pub fn answer(&self, api: &str) -> Option<WhenUnavailable> {
        let (answer, ends_at) = *self.0.load().get(api)?;
        (SystemClock::raw() < ends_at).then_some(answer)
    }

    /// Describes the answers for people, if there are any.
    pub fn describe(&self) -> Option<String> {
        let all = self.0.load();
        let now = SystemClock::raw();
        let each = all.iter().map(|(api, (answer, ends_at))| {
            let seconds = Nanos::new(ends_at.saturating_sub(now)).as_secs_ceil();
            format!("`{}` for API {api}, for another {seconds} s", answer.name())
        });
        let each = each.collect::<Vec<_>>().join("; ");
        (!all.is_empty()).then(|| format!("without a majority, this node answers {each}"))
    }

    /// Removes the answers that have ended, and returns them.
    pub fn take_ended(&self) -> Vec<(String, WhenUnavailable)> {
        let now = SystemClock::raw();
        let before = self.0.rcu(|all| {
            let mut all = BTreeMap::clone(all);
            all.retain(|_, (_, ends_at)| now < *ends_at);
            all
        });
        let ended = before.iter().filter(|(_, (_, ends_at))| *ends_at <= now);
        ended.map(|(api, (answer, _))| (api.clone(), *answer)).collect()
    }
}

impl Service {
    /// Sets the emergency answer of an API and how long it lasts, or removes it.
    ///
    /// # Errors
    /// There is no such API, or the time is too long.
    pub fn set_emergency(
        &self,
        api: &str,
        emergency: Option<(WhenUnavailable, Nanos)>,
    ) -> Result<(), String> {
        let loaded = self.policy.load();
        if loaded.policy.handle_of(api, None).is_none() {
            let known: Vec<&str> = loaded.apis().map(|(name, _)| name).collect();
            return Err(format!(
                "the policy has no API `{api}`: choose one of {}",
                known.join(", ")
            ));
        }
        if let Some((_, span)) = emergency.filter(|(_, span)| *span > SPAN_MAX) {
            let max = format_duration(SPAN_MAX);
            let found = format_duration(span);
            return Err(format!("an emergency answer may last at most {max}, but not {found}"));
        }
        let entry = emergency.map(|(answer, span)| (answer, SystemClock::raw() + span.get()));
        self.emergencies().0.rcu(|all| {
            let mut all = BTreeMap::clone(all);
            all.remove(api);
            all.extend(entry.map(|entry| (api.to_owned(), entry)));
            all
        });
        Ok(())
    }
}
