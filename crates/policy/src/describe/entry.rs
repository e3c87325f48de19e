//! The entries, settings and rows that make up a page, and the formatting of conditions.
//!
//! A *page* describes one API as text, for `policy show` and `policy diff`.

use tollkeeper_engine::cold_sort::ColdSort;

use crate::runtime::limit::Limit;
use crate::text::comparison::Comparison;
use crate::text::document::MatchText;
use crate::text::tree::Text;

/// The value shown for a setting that is absent.
pub(super) const NONE: &str = "none";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum PageSection {
    Api,
    Limit,
    Deny,
    Bypass,
    Class,
    Header,
    /// The named response templates under `text`.
    Text,
    Body,
}

impl PageSection {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Api => "api",
            Self::Limit => "limit",
            Self::Deny => "deny",
            Self::Bypass => "bypass",
            Self::Class => "class",
            Self::Header => "header",
            Self::Text => "text",
            Self::Body => "body",
        }
    }
}

/// One limit, rule, class, header or other part of an API.
pub(super) struct PageEntry<'a> {
    pub(super) section: PageSection,
    /// A rule is named by its `code` setting, or by its conditions if it has none.
    pub(super) name: String,
    /// Includes defaults. Entries of one section list their settings in the same order, because the
    /// diff pairs settings by position.
    pub(super) settings: Vec<PageSetting>,
    /// The windows of a limit. Empty for a cap (a limit on the cost of a single request), a limit
    /// that is off, and any other entry.
    pub(super) windows: Vec<&'a Limit>,
}

pub(super) struct PageSetting {
    pub(super) name: &'static str,
    /// Never empty.
    pub(super) rows: Vec<Row>,
    /// If true, `show` omits the setting.
    pub(super) is_default: bool,
}

/// One value of a setting, or one item of a list.
pub(super) struct Row {
    /// Which requests the value applies to, such as a tier, or empty for all. In a list, the item.
    pub(super) applies_to: String,
    /// Empty in a list.
    pub(super) value: String,
}

impl Row {
    pub(super) fn new(case: impl Into<String>, value: impl Into<String>) -> Self {
        Self { applies_to: case.into(), value: value.into() }
    }

    /// Returns `5/min`, `5/min for free`, or the list item.
    pub(super) fn describe(&self) -> String {
        match (&*self.applies_to, &*self.value) {
            (case, "") => case.to_owned(),
            ("", value) => value.to_owned(),
            (case, value) => format!("{value} for {case}"),
        }
    }
}

impl PageSetting {
    pub(super) fn new(name: &'static str, value: impl Into<String>, default: &str) -> Self {
        let value = value.into();
        Self { name, is_default: value == default, rows: vec![Row::new("", value)] }
    }

    /// Creates a setting whose items are compared as a set.
    pub(super) fn list(name: &'static str, items: Vec<String>, default: &str) -> Self {
        if items.is_empty() {
            return Self::new(name, default, default);
        }
        let rows = items.into_iter().map(|item| Row::new(item, "")).collect();
        Self { name, rows, is_default: false }
    }

    /// Returns the rows without the setting's name: `5/min for free, 9/min for pro`.
    pub(super) fn format_values(&self) -> String {
        self.rows.iter().map(Row::describe).collect::<Vec<_>>().join(", ")
    }

    /// Returns the name and the rows: `fixed 5/min for free, 9/min for pro`.
    pub(super) fn describe(&self) -> String {
        format!("{} {}", self.name, self.format_values()).trim().to_owned()
    }
}

impl PageEntry<'_> {
    pub(super) fn new(
        section: PageSection,
        name: impl Into<String>,
        settings: Vec<PageSetting>,
    ) -> Self {
        Self { section, name: name.into(), settings, windows: Vec::new() }
    }
}

pub(super) fn values(texts: &[Text]) -> Vec<String> {
    texts.iter().map(|text| text.value.clone()).collect()
}

/// Joins `texts` into one value, for a list whose order matters.
pub(super) fn join_ordered(texts: &[Text], default: &str) -> String {
    if texts.is_empty() { default.to_owned() } else { values(texts).join(", ") }
}

pub(super) fn value_or_none(text: Option<&Text>) -> &str {
    text.map_or(NONE, |text| &text.value)
}

/// Describes each entry of `on`, `except`, `when` or `unless`: a route, a class, or a condition
/// such as `auth=api_key and tier=free|pro`.
pub(super) fn describe_matches(entries: &[MatchText]) -> Vec<String> {
    entries.iter().map(match_text).collect()
}

fn match_text(entry: &MatchText) -> String {
    match entry {
        MatchText::Class(name) => class_label(&name.value),
        MatchText::Route(route) => route.route.text().to_owned(),
        MatchText::All(all) => {
            let mut clauses: Vec<String> =
                all.iter().map(|(key, values)| clause_text(key, values)).collect();
            // `ColdSort` is a stable sort for rarely run code, which keeps the binary small.
            clauses.cold_sort();
            clauses.join(" and ")
        }
    }
}

fn clause_text(key: &Text, alternatives: &[Comparison]) -> String {
    let mut alternatives: Vec<_> =
        alternatives.iter().map(|alternative| alternative.text.value.clone()).collect();
    alternatives.cold_sort();

    match key.value.as_str() {
        name if alternatives.is_empty() => format!("no {name}"),
        "route" => alternatives.join("|"),
        "class" => alternatives.iter().map(|name| class_label(name)).collect::<Vec<_>>().join("|"),
        name => format!("{name}={}", alternatives.join("|")),
    }
}

pub(super) const CLASS_PREFIX: &str = "class ";

pub(super) fn class_label(name: &str) -> String {
    format!("{CLASS_PREFIX}{name}")
}

/// Returns the names of the classes that `text` mentions through `class_label`.
pub(super) fn classes_in(text: &str) -> impl Iterator<Item = &str> {
    text.split(CLASS_PREFIX).skip(1).map(|rest| {
        let is_end = |c: char| !(c.is_ascii_alphanumeric() || matches!(c, '_' | '-'));
        &rest[..rest.find(is_end).unwrap_or(rest.len())]
    })
}
