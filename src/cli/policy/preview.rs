//! Describes what a new policy changes for callers, before the policy is applied.

use serde_json::{Value, json};

use crate::admin::bodies::PolicyTrafficReport;
use crate::cli::http::AdminClient;
use crate::policy::{
    self, Change, ChangeKind, CounterEffect, Policy, RenamedAttribute, RequiredAttribute,
};

use super::irreversible::Deletions;
use super::output::print_warning;

/// The differences between two policies.
pub(super) struct Preview<'p> {
    old: &'p Policy,
    new: &'p Policy,
    pub(super) changes: Vec<Change>,
    required: Vec<RequiredAttribute>,
    pub(super) renamed: Vec<RenamedAttribute>,
    pub(super) deletions: Deletions,
}

impl<'p> Preview<'p> {
    pub(super) fn new(old: &'p Policy, new: &'p Policy) -> Self {
        Self {
            old,
            new,
            changes: policy::diff(old, new),
            required: policy::newly_required_attributes(old, new),
            renamed: policy::renamed_attributes(old, new),
            deletions: Deletions::Unknown,
        }
    }

    /// Adds the usage totals that the change deletes on `node`, which runs the old policy.
    pub(super) fn with_deletions(self, node: &AdminClient, delete_now: bool) -> Self {
        Self { deletions: Deletions::read(node, [self.old, self.new], delete_now), ..self }
    }

    /// Returns the changes, followed by a line for each newly required attribute, and for each
    /// effect that a rollback does not undo.
    pub(super) fn text(&self) -> String {
        let mut text = policy::render_changes(&self.changes);
        if self.changes.is_empty() {
            text += "no changes that affect callers\n";
        }
        for RequiredAttribute { api, name, classes, alternatives } in &self.required {
            let or: String = alternatives.iter().map(|name| format!(" or `{name}`")).collect();
            let scope = match &classes[..] {
                [] => String::new(),
                classes => format!(" in requests of class `{}`", classes.join("`, `")),
            };
            text += &format!("newly required: callers of `{api}` must send `{name}`{or}{scope}\n");
        }
        text + &self.deletions.text(&self.changes)
    }

    pub(super) fn changes_as_json(&self) -> Vec<Value> {
        let as_json = |change| {
            let mut json = change_as_json(change);
            json["irreversible"] = self.deletions.effects_as_json(change);
            json
        };
        self.changes.iter().map(as_json).collect()
    }

    pub(super) fn required_as_json(&self) -> Vec<Value> {
        let as_json = |required: &RequiredAttribute| {
            let RequiredAttribute { api, name, classes, alternatives } = required;
            json!({ "api": api, "name": name, "classes": classes, "or": alternatives })
        };
        self.required.iter().map(as_json).collect()
    }

    /// Warns of each rename, unless it corrects a typo by keeping only one of two similar names.
    pub(super) fn warn_of_renames(&self) {
        let reads = |policy: &Policy, api: &str, name: &str| {
            policy.find_handle(api, None).is_some_and(|handle| handle.slot(name).is_some())
        };
        let is_correction = |RenamedAttribute { api, old, new, .. }: &RenamedAttribute| {
            reads(self.old, api, new) && !reads(self.new, api, old)
        };
        for renamed in self.renamed.iter().filter(|renamed| !is_correction(renamed)) {
            print_warning(&rename_text(renamed));
        }
    }

    /// Returns a rename in a limit that would break its callers: recent requests had the old
    /// attribute, but were not seen with the new one.
    pub(super) fn breaking_rename(&self, traffic: &PolicyTrafficReport) -> Option<String> {
        let was_sent = |api: &String, name: &String| {
            let mut nodes = traffic.nodes.values();
            nodes.any(|node| node.attributes.get(api).is_some_and(|seen| seen.contains(name)))
        };
        let renamed = self.renamed.iter().find(|RenamedAttribute { api, old, new, limit }| {
            limit.is_some() && was_sent(api, old) && !was_sent(api, new)
        })?;
        let RenamedAttribute { old, new, .. } = renamed;
        Some(format!(
            "{}. Recent requests had `{old}`, and none is known to have had `{new}`. If callers do \
             send `{new}`, add --confirm-rename",
            rename_text(renamed)
        ))
    }
}

fn rename_text(renamed: &RenamedAttribute) -> String {
    let RenamedAttribute { api, old, new, limit } = renamed;
    let place = limit.as_ref().map_or_else(|| api.clone(), |limit| format!("{api}.{limit}"));
    format!("in `{place}`, the attribute `{new}` replaces `{old}`, which is one typo away")
}

fn change_as_json(change: &Change) -> Value {
    let Change { api, section, name, kind, details, counters, .. } = change;
    let kind = match kind {
        ChangeKind::Added => "added",
        ChangeKind::Removed => "removed",
        ChangeKind::Changed => "changed",
    };
    let (counters, windows) = match counters {
        None => (None, &[][..]),
        Some(CounterEffect::Kept) => (Some("kept"), &[][..]),
        Some(CounterEffect::Reset(_)) => (Some("new"), &[][..]),
        Some(CounterEffect::PartlyReset(windows)) => (Some("partly new"), windows.as_slice()),
        Some(CounterEffect::Removed) => (Some("gone"), &[][..]),
    };

    json!({
        "api": api, "what": section, "name": name, "change": kind, "details": details,
        "counters": counters, "new_windows": windows,
    })
}
