//! A rule of envoyproxy/ratelimit: which descriptors it matches, and what it is called here.
//!
//! A *descriptor* is a list of keys and values that Envoy sends, such as `plan=free, user=ann`. The
//! config also says `descriptors` for its nested lists, whose entries match one key each.

use std::collections::HashSet;
use std::sync::Arc;

use tollkeeper_policy::envoy_names::attribute_name;
use tollkeeper_policy::{RESERVED_LIMIT_NAMES, SHADOWED_BY_LIMITS, is_name};

/// The longest name that is made here. A number may be appended.
const NAME_BYTES: usize = 56;

/// One level of a [`Rule`]: an entry in a `descriptors` list of the config.
#[derive(Clone)]
pub(super) struct Level {
    pub(super) key: String,
    /// The matchers of all entries in its list that have this key, in their order.
    pub(super) sibling_matchers: Arc<[Matcher]>,
    /// Its position among them.
    pub(super) position: usize,
    /// Whether all values that match a pattern share one counter.
    pub(super) shares_counter: bool,
}

/// The values that an entry is for.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) enum Matcher {
    Any,
    Value(String),
    Pattern(String),
}

/// An entry of the config that has a rate, with the entries in which it is nested.
pub(super) struct Rule {
    pub(super) line: usize,
    pub(super) levels: Vec<Level>,
    /// The attribute for each level.
    pub(super) attributes: Vec<String>,
    pub(super) name: Option<String>,
    /// The rules that it replaces.
    pub(super) replaces: Vec<ReplacedRule>,
    pub(super) rate: ImportedRate,
    pub(super) shadow: bool,
    pub(super) quota_mode: bool,
}

/// An entry of `replaces`.
pub(super) struct ReplacedRule {
    /// The line of the list that names it.
    pub(super) line: usize,
    pub(super) name: String,
}

pub(super) enum ImportedRate {
    Unlimited,
    Fixed {
        units: u64,
        /// As a policy writes it.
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

    /// Whether each value of its key has a counter of its own.
    pub(super) fn counts_each_value(&self) -> bool {
        match self.matcher() {
            Matcher::Any => true,
            Matcher::Pattern(_) => !self.shares_counter,
            Matcher::Value(_) => false,
        }
    }

    /// The values and patterns of better entries, if they may match a value that fits this one.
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
    /// The levels, each with the name of its attribute.
    pub(super) fn attributes(&self) -> impl Iterator<Item = (&String, &Level)> {
        self.attributes.iter().zip(&self.levels)
    }

    /// The rule's name, or one made of its keys and values. If it is taken, a number is appended.
    pub(super) fn unique_name(&self, used_names: &HashSet<String>) -> String {
        let text = self.name.clone().unwrap_or_else(|| {
            let words = self.levels.iter().map(|level| match level.matcher() {
                Matcher::Any => level.key.clone(),
                Matcher::Value(value) | Matcher::Pattern(value) => format!("{}_{value}", level.key),
            });
            words.collect::<Vec<_>>().join("_")
        });

        let mut name = attribute_name(&text, 0).into_owned();
        name.truncate(NAME_BYTES);
        if RESERVED_LIMIT_NAMES.contains(&&*name) || SHADOWED_BY_LIMITS.contains(&&*name) {
            name.push('_');
        }

        let free = |name: &String| !used_names.contains(name);
        let numbered = (2..).map(|number| format!("{name}_{number}"));
        let found = [name.clone()].into_iter().chain(numbered).find(free).unwrap_or(name);
        debug_assert!(is_name(&found));
        found
    }
}

/// Whether some text may match both, each a value or a pattern. They must agree before their first
/// `*` and after their last one.
fn may_overlap(a: &str, b: &str) -> bool {
    let front = |text| str::split(text, '*').next().unwrap_or_default();
    let back = |text| str::rsplit(text, '*').next().unwrap_or_default();

    let fronts_agree = front(a).starts_with(front(b)) || front(b).starts_with(front(a));
    let backs_agree = back(a).ends_with(back(b)) || back(b).ends_with(back(a));
    fronts_agree && backs_agree
}
