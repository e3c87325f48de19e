//! Describes what a rollback would not undo, for the preview of a policy change.
//!
//! Most such effects follow from the two policies. Only the server knows how many usage totals a
//! shorter `keep` deletes, and when.

use serde_json::{Value, json};

use crate::admin::bodies::{Deletion, DeletionList, DeletionsQuery, PolicyFile};
use crate::cli::http::{AdminClient, AdminError};
use crate::policy::{Change, IrreversibleEffect, Policy};

use super::output::print_warning;

/// What a server has said about the usage totals that a policy change deletes.
pub(super) enum Deletions {
    /// No server was asked, or the request failed.
    Unknown,
    Counted(DeletionList),
}

impl Deletions {
    /// Asks the server what replacing `old` with `new` deletes. A failure is only a warning, so that
    /// it cannot prevent a rollback.
    pub(super) fn read(node: &AdminClient, [old, new]: [&Policy; 2], delete_now: bool) -> Self {
        let mut limits = old.api_limits().chain(new.api_limits());
        if !delete_now && limits.all(|(_, limit)| limit.retention.configured_keep().is_none()) {
            return Self::Unknown;
        }

        let files = new.sources().iter().cloned().map(|(name, text)| PolicyFile { name, text });
        let query = DeletionsQuery { files: files.collect(), delete_now };
        let reason = match node.post("/v1/policy/deletions", &query) {
            Ok((list, _)) => return Self::Counted(list),
            Err(AdminError::Refused(message)) => message,
            Err(AdminError::Unreachable(error)) => error.to_string(),
        };
        print_warning(&format!("cannot count the usage totals that the policy deletes: {reason}"));
        Self::Unknown
    }

    /// Drops the deletions of limits that `changes` do not concern, which earlier changes have
    /// scheduled.
    pub(super) fn retain_changed(&mut self, changes: &[Change]) {
        if let Self::Counted(list) = self {
            list.deletions
                .retain(|deletion| changes.iter().any(|change| concerns(change, deletion)));
        }
    }

    /// Returns all deletions, or `null` if they are not known.
    pub(super) fn as_json(&self) -> Value {
        match self {
            Self::Counted(list) => json!(list.deletions),
            Self::Unknown => Value::Null,
        }
    }

    /// Returns the effects of `change` that a rollback does not undo.
    pub(super) fn effects_as_json(&self, change: &Change) -> Value {
        let effects = self.effects(change).into_iter();
        effects.map(|(kind, message)| json!({ "kind": kind, "message": message })).collect()
    }

    /// Returns a line for each effect of `changes` that a rollback does not undo, and for each
    /// deletion that an earlier change has scheduled.
    pub(super) fn text(&self, changes: &[Change]) -> String {
        let mut lines = Vec::new();
        for change in changes {
            let place = change.place();
            for (_, message) in self.effects(change) {
                let line = format!("irreversible: in `{place}`, {message}\n");
                // The rules and classes of an API have the same place.
                if place != change.api || !lines.contains(&line) {
                    lines.push(line);
                }
            }
        }

        if let Self::Counted(list) = self {
            let is_earlier =
                |deletion: &&Deletion| !changes.iter().any(|change| concerns(change, deletion));
            for deletion in list.deletions.iter().filter(is_earlier) {
                let place = format!("{}.{}", deletion.api, limit_name(deletion));
                let message = deletion_text(deletion);
                lines.push(format!("irreversible: in `{place}`, {message}\n"));
            }
        }
        lines.concat()
    }

    /// Returns the name and the message of each effect of `change`.
    fn effects(&self, change: &Change) -> Vec<(&'static str, String)> {
        let mut effects = Vec::new();
        if let Self::Counted(list) = self {
            for deletion in list.deletions.iter().filter(|deletion| concerns(change, deletion)) {
                effects.push((IrreversibleEffect::DELETION, deletion_text(deletion)));
            }
        }

        for effect in &change.irreversible {
            let is_counted =
                matches!((effect, self), (IrreversibleEffect::ShorterKeep(_), Self::Counted(_)));
            if !is_counted {
                effects.push((effect.name(), effect.to_string()));
            }
        }
        effects
    }
}

fn limit_name(deletion: &Deletion) -> &str {
    deletion.limit.split_once('.').map_or(&deletion.limit, |(name, _)| name)
}

fn concerns(change: &Change, deletion: &Deletion) -> bool {
    change.section == "limit" && change.api == deletion.api && change.name == limit_name(deletion)
}

fn deletion_text(deletion: &Deletion) -> String {
    let Deletion { totals, ended_before, at, .. } = deletion;
    let noun = if *totals == 1 { "total" } else { "totals" };
    let when = match at {
        Some(at) => format!("at {at}; restoring the longer `keep` before then keeps them"),
        None => "immediately; a rollback does not bring them back".to_owned(),
    };
    format!("{totals} usage {noun} (windows that end before {ended_before}) will be deleted {when}")
}
