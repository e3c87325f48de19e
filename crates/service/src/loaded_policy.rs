//! The policy in force, together with what operators have changed: overrides, identities and
//! principals.

use std::sync::Arc;

use tollkeeper_engine::time::{Now, UtcTime};
use tollkeeper_policy::{Context, Handle, Identities, OverrideIndex, Policy, Principals};

/// A loaded policy with its overrides, identities and principals: everything by which requests are
/// resolved. It never changes. Operator changes put a new one in force.
pub struct LoadedPolicy {
    /// The policy. Shared, because a change of overrides or identities keeps it.
    pub policy: Arc<Policy>,
    /// Where the policy came from, for people: a file, a directory, or the built-in example.
    pub origin: String,
    /// When the policy was loaded.
    pub loaded_at: UtcTime,
    /// The accounts to which API keys and other identities belong, and their tiers.
    pub identities: Identities,
    /// The clients that are known by name. Another `Arc` tells connections that their client's
    /// rights may have changed.
    pub principals: Arc<Principals>,
    /// Limits that an operator has changed for some keys.
    overrides: OverrideIndex,
    /// For each handle, by its place, whether an override changes any of its limits. Empty if
    /// there are no overrides.
    overridden: Vec<bool>,
}

impl LoadedPolicy {
    /// A policy without overrides and identities.
    pub fn new(policy: Policy, origin: String, loaded_at: UtcTime) -> Self {
        Self {
            policy: Arc::new(policy),
            origin,
            loaded_at,
            identities: Identities::default(),
            principals: Arc::default(),
            overrides: OverrideIndex::default(),
            overridden: Vec::new(),
        }
    }

    /// Replaces the overrides. They must be compiled for this policy.
    pub(super) fn set_overrides(&mut self, index: OverrideIndex) {
        let overrides = index.compiled();
        self.overridden.clear();
        if !overrides.is_empty() {
            let handles = self.policy.handles();
            let places =
                handles.iter().map(|handle| Handle::table_index(handle.number()) + 1).max();
            self.overridden.resize(places.unwrap_or_default(), false);
            for handle in handles {
                let touched = handle.limits().iter().any(|limit| overrides.has_override(limit.id));
                self.overridden[Handle::table_index(handle.number())] = touched;
            }
        }
        self.overrides = index;
    }

    /// A copy, for the next operator change to modify and put in force.
    pub(super) fn copy(&self) -> Self {
        Self {
            policy: Arc::clone(&self.policy),
            origin: self.origin.clone(),
            loaded_at: self.loaded_at,
            identities: self.identities.clone(),
            principals: Arc::clone(&self.principals),
            overrides: self.overrides.clone(),
            overridden: self.overridden.clone(),
        }
    }

    /// The overrides, compiled for this policy.
    pub fn overrides(&self) -> &OverrideIndex {
        &self.overrides
    }

    /// Whether an override changes a limit of the handle with this number. The quota then depends
    /// on the key.
    #[inline]
    pub fn is_overridden(&self, number: u32) -> bool {
        self.overridden.get(Handle::table_index(number)).copied().unwrap_or(false)
    }

    /// Whether there are any overrides. Overrides may expire, so resolving then needs the time.
    #[inline]
    pub fn has_overrides(&self) -> bool {
        !self.overridden.is_empty()
    }

    /// What the policy needs to resolve a request at this time.
    #[inline]
    pub fn context(&self, now: Now) -> Context<'_> {
        Context {
            now: now.utc,
            calendar: now.calendar(),
            identities: Some(&self.identities).filter(|identities| !identities.is_empty()),
            overrides: Some(self.overrides.compiled()).filter(|_| self.has_overrides()),
        }
    }

    /// The most memory that identities, accounts and overrides take. Nodes with the same records
    /// compute the same number.
    pub fn record_bytes(&self) -> u64 {
        self.identities.bytes() + self.overrides().bytes()
    }

    /// The names of all APIs, with their numbers in the metrics.
    pub fn apis(&self) -> impl Iterator<Item = (&str, usize)> {
        let apis = self.policy.handles().iter().filter(|handle| handle.class().is_none());
        apis.map(|handle| (handle.api(), handle.api_number()))
    }
}
