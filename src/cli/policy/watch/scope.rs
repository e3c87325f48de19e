//! What a policy change touches, and therefore what a watch judges.

use std::collections::BTreeMap;

use crate::policy::{self, Change, Handle, Policy};

/// The sections of an API that affect only the text of responses.
const RESPONSE_SECTIONS: [&str; 3] = ["header", "text", "body"];

pub(super) struct Scope {
    /// The APIs that the change adds or alters.
    pub(super) apis: BTreeMap<String, ApiScope>,
    /// A binary client gets a harmless error for each stale handle, and an operator gets one for
    /// each mistake. Errors on their ports are judged only if the policy removes an API or a class.
    removes_handles: bool,
}

pub(super) struct ApiScope {
    /// A new API has no callers yet, so it needs no traffic to pass.
    pub(super) is_new: bool,
    /// Whether the change can affect which requests the rules and limits match.
    pub(super) has_matching_changes: bool,
    pub(super) limits: BTreeMap<String, LimitScope>,
}

pub(super) struct LimitScope {
    pub(super) change: LimitChange,
    /// False if many callers share each counter.
    pub(super) is_per_customer: bool,
    /// The limits of the old policy's API that have the same `per`, and so the same keys.
    pub(super) predecessors: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LimitChange {
    /// The limit is added or altered.
    Direct,
    /// A class, a rule or another link of a chain may send other requests to the limit.
    Indirect,
    /// The limit may only get requests that another limit used to deny.
    Unchanged,
}

impl Scope {
    pub(super) fn new(old: &Policy, new: &Policy) -> Self {
        let changes = policy::diff(old, new);
        let mut apis = BTreeMap::new();
        for changes in changes.chunk_by(|a, b| a.api == b.api) {
            let name = &changes[0].api;
            if let Some(api) = new.find_handle(name, None) {
                apis.insert(name.clone(), ApiScope::new(old.find_handle(name, None), api, changes));
            }
        }
        let is_removed = |handle: &Handle| new.find_handle(handle.api(), handle.class()).is_none();
        Self { apis, removes_handles: old.handles().iter().any(is_removed) }
    }

    pub(super) fn judges_protocol(&self, name: &str) -> bool {
        self.removes_handles || !matches!(name, "binary" | "admin")
    }
}

impl ApiScope {
    fn new(old: Option<&Handle>, new: &Handle, changes: &[Change]) -> Self {
        let has_matching_changes = changes.iter().any(|change| {
            change.section != "limit" && !RESPONSE_SECTIONS.contains(&change.section)
        });
        let changed_limits = || changes.iter().filter(|change| change.section == "limit");

        let mut limits = BTreeMap::new();
        for limit in new.limits().iter() {
            let is_named = changed_limits().any(|change| *change.name == *limit.name);
            let is_chained = limit.chain.is_in_chain() && changed_limits().next().is_some();
            let change = if is_named && old.is_some() {
                LimitChange::Direct
            } else if is_named || is_chained || has_matching_changes {
                LimitChange::Indirect
            } else {
                LimitChange::Unchanged
            };
            let predecessors = old.iter().flat_map(|old| old.limits().iter());
            let predecessors = predecessors.filter(|old| old.keys.names() == limit.keys.names());
            let scope = LimitScope {
                change,
                is_per_customer: limit.keys.is_per_customer(),
                predecessors: predecessors.map(|old| old.name.to_string()).collect(),
            };
            limits.insert(limit.name.to_string(), scope);
        }
        Self { is_new: old.is_none(), has_matching_changes, limits }
    }
}
