//! Describes a policy change per window, in the terms of the release with data format 2. Programs
//! still read these fields from `policy diff --json`.

use tollkeeper_engine::kinds::UNLIMITED;
use tollkeeper_engine::quota::Quota;

use crate::compiled::Policy;
use crate::describe::diff::Change;
use crate::describe::entry::PageSection;
use crate::runtime::limit::Limit;

/// The effect of a policy change on the counters of one window.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WindowChange {
    /// Empty if this kind of limit has no windows.
    pub window: String,
    /// Whether the counters keep their usage.
    pub survives: bool,
    /// The settings that differ, if the counters survive.
    pub changed: Vec<String>,
    /// Why the counters are reset, unless the window was simply added or removed.
    pub why: Option<String>,
}

impl WindowChange {
    /// Returns the most affected window: a reset one, or else an added or removed one, or else one
    /// with different settings. Returns `None` if `change` is not about a limit.
    pub fn from_change(change: &Change, old: &Policy, new: &Policy) -> Option<Self> {
        if change.section != PageSection::Limit.name() {
            return None;
        }

        let before = windows(old, change);
        let after = windows(new, change);
        let is_removed = |old: &&&Limit| after.iter().all(|new| new.window != old.window);
        let removed =
            before.iter().filter(is_removed).map(|limit| Self::without_usage(limit, None));
        let all = after.iter().map(|limit| Self::new(&before, limit)).chain(removed);

        let most_severe = all.min_by_key(|window| {
            (window.why.is_none(), window.survives, window.changed.is_empty())
        });
        Some(most_severe.unwrap_or_default())
    }

    fn new(before: &[&Limit], new: &Limit) -> Self {
        match before.iter().find(|old| new.inherits_counters_from(old)) {
            Some(old) => Self {
                survives: true,
                changed: changed_settings(old, new),
                ..Self::without_usage(new, None)
            },
            None => Self::without_usage(new, reset_reason(before, new)),
        }
    }

    fn without_usage(limit: &Limit, reason: Option<String>) -> Self {
        Self { window: limit.window.to_string(), why: reason, ..Self::default() }
    }
}

fn windows<'p>(policy: &'p Policy, change: &Change) -> Vec<&'p Limit> {
    let limits = policy.find_handle(&change.api, None).into_iter().flat_map(|api| api.limits());
    limits.filter(|limit| *limit.name == change.name).collect()
}

/// Returns why a window's counters are reset, or `None` if the window is new.
fn reset_reason(before: &[&Limit], new: &Limit) -> Option<String> {
    let old = before.first()?;
    if old.kind() != new.kind() {
        return Some(format!(
            "the kind changed from {} to {}",
            old.kind().name(),
            new.kind().name()
        ));
    }
    if old.keys.names != new.keys.names {
        let per = |limit: &Limit| match &*limit.keys.names {
            [] => "nothing".to_owned(),
            names => names.join(", "),
        };
        return Some(format!("the key changed from per {} to per {}", per(old), per(new)));
    }

    let old = before.iter().find(|old| old.window == new.window)?;
    Some(format!(
        "the window changed from {} to {}",
        old.capacity.window_identity, new.capacity.window_identity
    ))
}

fn changed_settings(old: &Limit, new: &Limit) -> Vec<String> {
    let mut found = Vec::new();
    let was = format_units(old);
    let is = format_units(new);
    if was != is {
        found.push(format!("{was} becomes {is}"));
    } else if old.capacity.quotas.all() != new.capacity.quotas.all() {
        found.push("the rate changes".to_owned());
    }

    if old.mode != new.mode {
        found.push(format!("{} becomes {}", old.mode.name(), new.mode.name()));
    }
    if old.status != new.status {
        found.push(format!("status {} becomes {}", old.status, new.status));
    }
    found
}

fn format_units(limit: &Limit) -> String {
    let number = |quota: &Quota| match quota.limit() {
        UNLIMITED => "unlimited".to_owned(),
        units => units.to_string(),
    };
    limit.capacity.quotas.all().iter().flatten().map(number).collect::<Vec<_>>().join(" | ")
}
