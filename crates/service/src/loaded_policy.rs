//! The policy in force, together with the operator records that requests are resolved against.

pub(crate) mod outcome_sample;

use std::sync::Arc;

use tollkeeper_engine::time::{Now, UtcTime};
use tollkeeper_policy::{Context, Identities, OverrideIndex, Policy, Principals};

use outcome_sample::OutcomeSample;

/// A compiled policy with its identities, principals and overrides.
///
/// A published value is immutable. An operator change swaps in a modified copy, so a request sees a
/// consistent view without locking.
pub struct LoadedPolicy {
    /// Shared with the copies that changes to overrides or identities make.
    pub policy: Arc<Policy>,
    /// A human-readable source of the policy: a file, a directory or the built-in example.
    pub origin: String,
    pub loaded_at: UtcTime,
    /// The account and tier of each API key or other identity.
    pub identities: Identities,
    /// The known clients. A different `Arc` tells a connection that its permissions may have
    /// changed.
    pub principals: Arc<Principals>,
    /// Empty until the policy is activated. Shared with the copies, like `policy`.
    pub(crate) outcome_sample: OutcomeSample,
    overrides: OverrideIndex,
    has_overrides: bool,
}

impl LoadedPolicy {
    /// Wraps `policy`, with no identities, principals or overrides.
    pub fn new(policy: Policy, origin: String, loaded_at: UtcTime) -> Self {
        Self {
            policy: Arc::new(policy),
            origin,
            loaded_at,
            identities: Identities::default(),
            principals: Arc::default(),
            outcome_sample: OutcomeSample::default(),
            overrides: OverrideIndex::default(),
            has_overrides: false,
        }
    }

    /// Replaces the overrides. `index` must have been compiled for this policy.
    pub(super) fn set_overrides(&mut self, index: OverrideIndex) {
        self.has_overrides = !index.compiled().is_empty();
        self.overrides = index;
    }

    pub(super) fn copy(&self) -> Self {
        Self {
            policy: Arc::clone(&self.policy),
            origin: self.origin.clone(),
            loaded_at: self.loaded_at,
            identities: self.identities.clone(),
            principals: Arc::clone(&self.principals),
            outcome_sample: self.outcome_sample.clone(),
            overrides: self.overrides.clone(),
            has_overrides: self.has_overrides,
        }
    }

    pub fn overrides(&self) -> &OverrideIndex {
        &self.overrides
    }

    /// Whether there are any overrides. Overrides can expire, so resolving a request then needs the
    /// time.
    #[inline]
    pub fn has_overrides(&self) -> bool {
        self.has_overrides
    }

    /// Returns the context for resolving a request at `now`.
    #[inline]
    pub fn context(&self, now: Now) -> Context<'_> {
        Context {
            now: now.utc,
            calendar: now.calendar(),
            identities: Some(&self.identities).filter(|identities| !identities.is_empty()),
            overrides: self.has_overrides().then_some(self.overrides.compiled()),
        }
    }

    /// Returns an upper bound on the memory of identities, accounts and overrides. Nodes with the
    /// same records compute the same value.
    pub fn record_bytes(&self) -> u64 {
        self.identities.bytes() + self.overrides().bytes()
    }

    /// Returns each API's name and its number in the metrics.
    pub fn apis(&self) -> impl Iterator<Item = (&str, usize)> {
        let apis = self.policy.handles().iter().filter(|handle| handle.class().is_none());
        apis.map(|handle| (handle.api(), handle.api_number()))
    }
}
