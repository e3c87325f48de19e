//! What a [`Page`](super::page::Page) consists of: entries with settings, whose values are in rows.

use tollkeeper_engine::cold_sort::ColdSort;

use crate::runtime::limit::Limit;
use crate::text::comparison::Comparison;
use crate::text::document::MatchText;
use crate::text::tree::Text;

/// The value of a setting that the policy does not have.
pub(super) const NONE: &str = "none";

/// What an entry of a page is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum PageSection {
    /// The API itself, with its tiers.
    Api,
    Limit,
    Deny,
    Bypass,
    Class,
    Header,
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

/// A limit, a rule, a header and so on.
pub(super) struct PageEntry<'a> {
    pub(super) section: PageSection,
    /// Its name. A rule without a code is named by its conditions.
    pub(super) name: String,
    /// All entries of a section have the same settings in the same order.
    pub(super) settings: Vec<PageSetting>,
    /// The windows of a limit. Empty for a cap, and for a limit that is off.
    pub(super) windows: Vec<&'a Limit>,
}

/// One setting of an entry.
pub(super) struct PageSetting {
    pub(super) name: &'static str,
    /// There is at least one.
    pub(super) rows: Vec<Row>,
    /// Whether it has its default value. Then `policy show` leaves it out.
    pub(super) is_default: bool,
}

/// A value, and the requests that it applies to.
pub(super) struct Row {
    /// The requests that the value applies to, such as those of a tier. Empty if it applies to all.
    /// In a list, this is the item.
    pub(super) case: String,
    /// Empty in a list.
    pub(super) value: String,
}

impl Row {
    pub(super) fn new(case: impl Into<String>, value: impl Into<String>) -> Self {
        Self { case: case.into(), value: value.into() }
    }

    /// `5/min`, `5/min for free`, or the item of a list.
    pub(super) fn describe(&self) -> String {
        match (&*self.case, &*self.value) {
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

    /// A list in which the order does not matter.
    pub(super) fn list(name: &'static str, items: Vec<String>, default: &str) -> Self {
        if items.is_empty() {
            return Self::new(name, default, default);
        }
        let rows = items.into_iter().map(|item| Row::new(item, "")).collect();
        Self { name, rows, is_default: false }
    }

    /// `5/min for free, 9/min for pro`.
    pub(super) fn format_values(&self) -> String {
        self.rows.iter().map(Row::describe).collect::<Vec<_>>().join(", ")
    }

    /// `fixed 5/min for free, 9/min for pro`.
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

/// A list in which the order matters.
pub(super) fn join_ordered(texts: &[Text], default: &str) -> String {
    if texts.is_empty() { default.to_owned() } else { values(texts).join(", ") }
}

pub(super) fn value_or_none(text: Option<&Text>) -> &str {
    text.map_or(NONE, |text| &text.value)
}

/// What each entry of `on`, `except`, `when` or `unless` matches: a route, a class, or a condition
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
            clauses.cold_sort();
            clauses.join(" and ")
        }
    }
}

/// One key of a condition with its values: `tier=free|pro`.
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

/// Comes before the name of each class.
pub(super) const CLASS_PREFIX: &str = "class ";

pub(super) fn class_label(name: &str) -> String {
    format!("{CLASS_PREFIX}{name}")
}

/// The classes that a text of the page names.
pub(super) fn classes_in(text: &str) -> impl Iterator<Item = &str> {
    text.split(CLASS_PREFIX).skip(1).map(|rest| {
        let is_end = |c: char| !(c.is_ascii_alphanumeric() || matches!(c, '_' | '-'));
        &rest[..rest.find(is_end).unwrap_or(rest.len())]
    })
}
