//! The most recent policies, which operators can inspect and roll back to.
//!
//! A policy's version is a hash of its text, so a rollback repeats a version. Each entry therefore
//! has a *sequence number*. A change may name the sequence number that it replaces, and is then
//! refused if another change came first.
//!
//! The last entry is the active policy. The `node` crate records and persists the entries.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tollkeeper_policy::Policy;

const ENTRIES_MAX: usize = 20;

/// Older entries are dropped to stay within this size, but never the last [`ENTRIES_MIN`].
const BYTES_MAX: usize = 4 << 20;

/// The active policy and the target of a rollback.
const ENTRIES_MIN: usize = 2;

/// A request to activate a policy.
#[derive(Clone, Debug)]
pub struct PolicySubmission {
    /// Where the policy came from, for display.
    pub origin: String,
    /// The name and text of each file.
    pub texts: Vec<(String, String)>,
    pub metadata: PolicyMetadata,
}

/// The author, the precondition and the options of a policy change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyMetadata {
    /// Empty if the node loaded the policy from its own files.
    pub author: String,
    /// The sequence number that the active policy must have.
    pub replaces: Option<u64>,
    /// Whether the change ends the grace period of each shorter `keep`.
    pub delete_now: bool,
}

/// One entry of the history. The field names are part of the data format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredPolicy {
    pub sequence: u64,
    pub version: u64,
    /// Empty if the author is unknown, or the node loaded the policy from its own files.
    pub author: String,
    /// Unix time. `None` if the policy was activated before the history was enabled.
    pub applied_at_nanos: Option<u64>,
    pub origin: String,
    /// The name and text of each file.
    pub texts: Vec<(String, String)>,
}

/// A change named a sequence number that is not the active policy's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: the active policy is number {active}, not {expected}", Self::PREFIX)]
pub struct PolicyConflict {
    active: u64,
    expected: u64,
}

impl PolicyConflict {
    /// The start of the message, by which the CLI recognizes a conflict. It must not change.
    pub const PREFIX: &'static str = "another policy change came first";

    /// The message if a cluster cannot detect conflicts yet. The CLI recognizes this one too.
    pub const NO_HISTORY: &'static str =
        "`replaces` needs the policy history, which starts once all nodes are upgraded";
}

/// The stored policies, oldest first. Cloning copies no policy text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyHistory(Vec<Arc<StoredPolicy>>);

impl PolicyHistory {
    /// Rebuilds a saved history. Returns `None` if an entry is corrupt or out of order.
    pub fn from_entries(entries: Vec<StoredPolicy>) -> Option<Self> {
        let is_valid = entries.is_sorted_by(|a, b| a.sequence < b.sequence)
            && entries.iter().all(|entry| entry.version == version_of(&entry.texts));
        is_valid.then(|| Self(entries.into_iter().map(Arc::new).collect()))
    }

    pub fn entries(&self) -> impl DoubleEndedIterator<Item = &StoredPolicy> {
        self.0.iter().map(|entry| &**entry)
    }

    /// Returns the active policy's sequence number, or 0 if a new cluster has no policy yet.
    pub fn sequence(&self) -> u64 {
        self.0.last().map_or(0, |entry| entry.sequence)
    }

    /// Returns whether the history has more information than the active policy itself.
    pub fn has_recorded_changes(&self) -> bool {
        self.0.len() > 1 || self.entries().any(|entry| entry.applied_at_nanos.is_some())
    }

    /// Checks the precondition of a change.
    pub fn check(&self, metadata: &PolicyMetadata) -> Result<(), PolicyConflict> {
        let active = self.sequence();
        match metadata.replaces {
            Some(expected) if expected != active => Err(PolicyConflict { active, expected }),
            _ => Ok(()),
        }
    }

    /// Appends a policy that has been activated, and returns whether the history changed.
    ///
    /// The text of the last entry is not appended again, so that a deployment that applies the same
    /// file repeatedly does not evict the earlier policies.
    pub fn record(&mut self, submission: PolicySubmission, applied_at_nanos: Option<u64>) -> bool {
        let PolicySubmission { origin, texts, metadata: PolicyMetadata { author, .. } } =
            submission;
        let version = version_of(&texts);
        if self.0.last().is_some_and(|last| last.version == version) {
            return false;
        }

        let sequence = self.sequence().saturating_add(1);
        let entry = StoredPolicy { sequence, version, author, applied_at_nanos, origin, texts };
        self.0.push(Arc::new(entry));
        while self.0.len() > ENTRIES_MAX || self.0.len() > ENTRIES_MIN && self.bytes() > BYTES_MAX {
            self.0.remove(0);
        }
        true
    }

    fn bytes(&self) -> usize {
        let entry_bytes = |entry: &StoredPolicy| {
            let files = entry.texts.iter().map(|(name, text)| name.len() + text.len());
            entry.author.len() + entry.origin.len() + files.sum::<usize>()
        };
        self.entries().map(entry_bytes).sum()
    }
}

fn version_of(texts: &[(String, String)]) -> u64 {
    Policy::version_of(texts.iter().map(|(_, text)| text.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(texts: impl IntoIterator<Item = String>) -> PolicyHistory {
        let mut history = PolicyHistory::default();
        for text in texts {
            let texts = vec![("p.toml".to_owned(), text)];
            let metadata = PolicyMetadata::default();
            history.record(PolicySubmission { origin: String::new(), texts, metadata }, Some(1));
        }
        history
    }

    fn sequences(history: &PolicyHistory) -> Vec<u64> {
        history.entries().map(|entry| entry.sequence).collect()
    }

    #[test]
    fn only_a_different_text_gets_a_sequence_number() {
        assert_eq!(sequences(&history(["a", "a", "b", "b", "a"].map(String::from))), [1, 2, 3]);
    }

    #[test]
    fn the_oldest_entries_are_dropped_by_count_and_size() {
        let padded = |count: u32, bytes: usize| {
            sequences(&history((0..count).map(|at| format!("{at}{}", "#".repeat(bytes)))))
        };
        assert_eq!(padded(25, 1), Vec::from_iter(6..=25));
        assert_eq!(padded(5, BYTES_MAX / 4), [3, 4, 5]);
        assert_eq!(padded(3, BYTES_MAX), [2, 3]);
    }

    #[test]
    fn a_change_must_name_the_last_sequence_number_even_if_the_text_is_the_same() {
        let history = history(["a", "b", "a"].map(String::from));
        let check = |replaces| history.check(&PolicyMetadata { replaces, ..Default::default() });
        assert_eq!([None, Some(3)].map(check), [Ok(()); 2]);
        assert_eq!(check(Some(1)), Err(PolicyConflict { active: 3, expected: 1 }));
    }

    #[test]
    fn corrupt_entries_are_rejected() {
        let original = history(["a", "b"].map(String::from));
        let mut entries: Vec<StoredPolicy> = original.entries().cloned().collect();
        assert_eq!(PolicyHistory::from_entries(entries.clone()), Some(original));
        assert_eq!(PolicyHistory::from_entries(entries.iter().rev().cloned().collect()), None);
        entries[0].texts[0].1.push('x');
        assert_eq!(PolicyHistory::from_entries(entries), None);
    }
}
