//! The intermediate form of an imported rule: what it matches, and its name in the policy.
//!
//! A *descriptor* is a list of keys and values that Envoy sends, such as `plan=free, user=ann`. The
//! configuration also calls its nested lists `descriptors`. Each *entry* in such a list matches one
//! key.

use std::collections::HashSet;
use std::sync::Arc;

use tollkeeper_policy::envoy_names::attribute_name;
use tollkeeper_policy::{RESERVED_LIMIT_NAMES, SHADOWED_BY_LIMITS, is_name};

/// The length to which a limit's name is truncated, which leaves space for a suffix.
const NAME_STEM_BYTES_MAX: usize = 56;

/// One entry on the path from the root to a [`Rule`].
#[derive(Clone)]
pub(super) struct Level {
    pub(super) key: String,
    /// The matchers of all entries with this key in the same list, including this entry, in file
    /// order.
    pub(super) sibling_matchers: Arc<[Matcher]>,
    /// This entry's index in `sibling_matchers`.
    pub(super) position: usize,
    /// `share_threshold`: all values that match the pattern use one counter.
    pub(super) shares_counter: bool,
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Matcher {
    /// The entry has no `value`.
    Any,
    Value(String),
    /// A value with `*` wildcards.
    Pattern(String),
}

/// An entry that has a `rate_limit`, together with its ancestors.
pub(super) struct Rule {
    pub(super) line: usize,
    pub(super) levels: Vec<Level>,
    /// The policy's attribute name for each of `levels`.
    pub(super) attributes: Vec<String>,
    pub(super) name: Option<String>,
    pub(super) replaces: Vec<ReplacedRule>,
    pub(super) rate: ImportedRate,
    pub(super) shadow: bool,
    pub(super) quota_mode: bool,
}

pub(super) struct ReplacedRule {
    /// The line of the `replaces` list.
    pub(super) line: usize,
    pub(super) name: String,
}

pub(super) enum ImportedRate {
    Unlimited,
    Fixed {
        units: u64,
        /// The window as the policy language spells it.
        window: &'static str,
    },
}

impl ImportedRate {
    pub(super) fn denies_all(&self) -> bool {
        matches!(self, Self::Fixed { units: 0, .. })
    }
}

impl Level {
    pub(super) fn matcher(&self) -> &Matcher {
        &self.sibling_matchers[self.position]
    }

    /// Whether each matching value has its own counter.
    pub(super) fn counts_each_value(&self) -> bool {
        match self.matcher() {
            Matcher::Any => true,
            Matcher::Pattern(_) => !self.shares_counter,
            Matcher::Value(_) => false,
        }
    }

    /// Returns the siblings' values and patterns that may overlap this entry and take precedence
    /// over it.
    pub(super) fn excluded_values(&self) -> Vec<&str> {
        let better =
            self.sibling_matchers.iter().enumerate().filter_map(|(at, other)| match other {
                Matcher::Value(text) => Some(text),
                Matcher::Pattern(text) if self.matcher() == &Matcher::Any || at < self.position => {
                    Some(text)
                }
                Matcher::Pattern(_) | Matcher::Any => None,
            });

        match self.matcher() {
            Matcher::Any => better.map(String::as_str).collect(),
            Matcher::Pattern(own_pattern) => {
                let may_match = |text: &&str| may_overlap(own_pattern, text);
                better.map(String::as_str).filter(may_match).collect()
            }
            Matcher::Value(_) => Vec::new(),
        }
    }
}

impl Rule {
    pub(super) fn attributes(&self) -> impl Iterator<Item = (&String, &Level)> {
        self.attributes.iter().zip(&self.levels)
    }

    /// Returns a valid limit name that is not in `used_names`, derived from the rule's `name` or
    /// else from its keys and values.
    pub(super) fn unique_name(&self, used_names: &HashSet<String>) -> String {
        let text = self.name.clone().unwrap_or_else(|| {
            let words = self.levels.iter().map(|level| match level.matcher() {
                Matcher::Any => level.key.clone(),
                Matcher::Value(value) | Matcher::Pattern(value) => format!("{}_{value}", level.key),
            });
            words.collect::<Vec<_>>().join("_")
        });

        let mut name = attribute_name(&text, 0).into_owned();
        name.truncate(NAME_STEM_BYTES_MAX);
        if RESERVED_LIMIT_NAMES.contains(&&*name) || SHADOWED_BY_LIMITS.contains(&&*name) {
            name.push('_');
        }

        let is_unused = |name: &String| !used_names.contains(name);
        let numbered = (2..).map(|number| format!("{name}_{number}"));
        let found = [name.clone()].into_iter().chain(numbered).find(is_unused).unwrap_or(name);
        debug_assert!(is_name(&found));
        found
    }
}

/// Returns `false` only if no text matches both `a` and `b`, each a value or a pattern. Compares
/// just the parts before the first `*` and after the last.
fn may_overlap(a: &str, b: &str) -> bool {
    let prefix = |text| str::split(text, '*').next().unwrap_or_default();
    let suffix = |text| str::rsplit(text, '*').next().unwrap_or_default();

    let prefixes_agree = prefix(a).starts_with(prefix(b)) || prefix(b).starts_with(prefix(a));
    let suffixes_agree = suffix(a).ends_with(suffix(b)) || suffix(b).ends_with(suffix(a));
    prefixes_agree && suffixes_agree
}
