//! The most recent policies, which operators can inspect and roll back to.
//!
//! A policy's version is a hash of its text, so a rollback repeats a version. Each entry therefore
//! has a *sequence number*. A change may name the sequence number that it replaces, and is then
//! refused if another change came first.
//!
//! The last entry is the active policy. The `node` crate records and persists the entries.

use std::borrow::Cow;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tollkeeper_policy::{Policy, printable};

const ENTRIES_MAX: usize = 20;

/// Older entries are dropped to stay within this size, but never the last [`ENTRIES_MIN`].
const BYTES_MAX: usize = 4 << 20;

/// The active policy and the target of a rollback.
const ENTRIES_MIN: usize = 2;

/// A longer author or origin is shortened.
const LABEL_BYTES_MAX: usize = 512;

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
    /// What the history records about a watch.
    pub watch: Option<WatchStatus>,
    /// Whether the change ends the grace period of each shorter `keep`.
    pub delete_now: bool,
}

/// The state of a `policy apply --watch`. The names are part of the data format and the admin API,
/// and the discriminants are stored in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WatchStatus {
    /// The watch is running, or ended without a verdict.
    Pending = 1,
    Passed = 2,
    Inconclusive = 3,
    /// In a change, this is the verdict on the policy that the change replaces.
    RolledBack = 4,
}

impl WatchStatus {
    pub const ALL: [Self; 4] = [Self::Pending, Self::Passed, Self::Inconclusive, Self::RolledBack];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Passed => "passed",
            Self::Inconclusive => "inconclusive",
            Self::RolledBack => "rolled_back",
        }
    }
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
    /// `None` if the policy was applied without a watch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watch: Option<WatchStatus>,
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
        let PolicySubmission { origin, texts, metadata: PolicyMetadata { author, watch, .. } } =
            submission;
        let version = version_of(&texts);
        if self.0.last().is_some_and(|last| last.version == version) {
            return false;
        }

        let sequence = self.sequence().saturating_add(1);
        if watch == Some(WatchStatus::RolledBack) {
            self.set_watch(WatchStatus::RolledBack);
        }
        let watch = watch.filter(|watch| *watch == WatchStatus::Pending);
        let entry =
            StoredPolicy { sequence, version, author, applied_at_nanos, origin, texts, watch };
        self.0.push(Arc::new(entry));
        while self.0.len() > ENTRIES_MAX || self.0.len() > ENTRIES_MIN && self.bytes() > BYTES_MAX {
            self.0.remove(0);
        }
        true
    }

    /// Records the verdict if a change only reports that the active policy stays, and returns
    /// whether it does. The caller must then activate nothing.
    pub fn record_verdict(
        &mut self,
        texts: &[(String, String)],
        metadata: &PolicyMetadata,
    ) -> bool {
        let Some(verdict @ (WatchStatus::Passed | WatchStatus::Inconclusive)) = metadata.watch
        else {
            return false;
        };
        let is_active = self.0.last().is_some_and(|last| last.version == version_of(texts));
        if is_active {
            self.set_watch(verdict);
        }
        is_active
    }

    fn set_watch(&mut self, watch: WatchStatus) {
        if let Some(last) = self.0.last_mut() {
            Arc::make_mut(last).watch = Some(watch);
        }
    }

    fn bytes(&self) -> usize {
        let entry_bytes = |entry: &StoredPolicy| {
            let files = entry.texts.iter().map(|(name, text)| name.len() + text.len());
            entry.author.len() + entry.origin.len() + files.sum::<usize>()
        };
        self.entries().map(entry_bytes).sum()
    }
}

/// Shortens an author or an origin by omitting its middle. Both ends of a path are informative.
pub fn shorten_label(text: &str) -> Cow<'_, str> {
    if text.len() <= LABEL_BYTES_MAX {
        return Cow::Borrowed(text);
    }
    let kept = (LABEL_BYTES_MAX - '…'.len_utf8()) / 2;
    let start = &text[..text.floor_char_boundary(kept)];
    let end = &text[text.ceil_char_boundary(text.len() - kept)..];
    Cow::Owned(format!("{start}…{end}"))
}

/// Escapes and shortens an author or an origin for display. Older releases store any length.
pub fn printable_label(text: &str) -> String {
    shorten_label(&printable(text)).into_owned()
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
    fn a_verdict_is_recorded_with_the_policy_that_was_watched() {
        use WatchStatus::{Passed, Pending, RolledBack};
        let mut history = history(["a".to_owned()]);
        let steps =
            [("b", Pending), ("b", Passed), ("c", Pending), ("b", RolledBack), ("d", Passed)];
        for (text, watch) in steps {
            let texts = vec![("p.toml".to_owned(), text.to_owned())];
            let metadata = PolicyMetadata { watch: Some(watch), ..Default::default() };
            if !history.record_verdict(&texts, &metadata) {
                history.record(PolicySubmission { origin: String::new(), texts, metadata }, None);
            }
        }
        let watches: Vec<_> = history.entries().map(|entry| entry.watch).collect();
        assert_eq!(watches, [None, Some(Passed), Some(RolledBack), None, None]);
    }

    #[test]
    fn a_label_is_one_short_line_with_both_ends_of_the_text() {
        assert_eq!(printable_label("a\nb"), r"a\u000ab");
        for filler in ["x", "é", "東", "🙂", "\n"] {
            for count in [100, 255, 256, 510, 511, 70_000] {
                let label = printable_label(&format!("<{}>", filler.repeat(count)));
                assert!(label.len() <= LABEL_BYTES_MAX && !label.contains('\n'), "{label}");
                assert!(label.starts_with('<') && label.ends_with('>'), "{label}");
                assert_eq!(printable_label(&label), label);
            }
        }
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
