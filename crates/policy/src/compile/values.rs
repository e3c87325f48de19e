//! Compiles nested tables of quotas, costs and weights for fast lookup, and a limit's `scale`.
//!
//! Take `fixed.tier = { free = "5/min", pro = "60/min" }`. Its [`ValueTree`] first becomes a
//! [`ResolvedTree`], in which the tiers are 0 and 1. That tree is flattened into [`Values`]: one
//! [`Choice`] by tier, which points into a list of two quotas.
//!
//! A scale multiplies the quota by an attribute. With
//! `scale = { by = "seats", default = 1, max = 500 }`, a quota of 100 a day becomes 300 for a
//! request with `seats=3`.

use core::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::quota::{Kind, UNITS_MAX};

use crate::maxima::VALUES_MAX;
use crate::range::{NumberRange, parse_unsigned};
use crate::runtime::address::IpNetwork;
use crate::runtime::regex::Regex;
use crate::runtime::router::RouteSetId;
use crate::runtime::scale::{Scale, scale_quota};
use crate::runtime::values::{Choice, NextNode, TableEntry, Values};
use crate::text::attribute::BUILT_IN;
use crate::text::code::ErrorCode;
use crate::text::document::LimitText;
use crate::text::error::{Span, TextProblem};
use crate::text::keywords::DescriptorKeys;
use crate::text::quota::QuotaText;
use crate::text::scale::ScaleText;
use crate::text::tree::Text;
use crate::text::value_tree::{DEFAULT_KEY, Selector, ValueTable, ValueTree};
use crate::text::{attribute_value, lookalikes, plain_networks, table_reader};

use super::routes::RouteSetMention;
use super::{Compiler, TIER};

/// A tree of values whose tiers, routes and attributes are resolved to indexes. `default` is the
/// entry `"*"`.
pub(super) enum ResolvedTree<T> {
    Leaf(T),
    Tier {
        entries: Vec<(u16, ResolvedTree<T>)>,
        default: Option<Box<ResolvedTree<T>>>,
    },
    Routes {
        /// Narrowest first.
        entries: Vec<(RouteSetId, ResolvedTree<T>)>,
        default: Option<Box<ResolvedTree<T>>>,
    },
    Attribute {
        attribute: u16,
        keys: KeyForm,
        /// Sorted by key.
        entries: Vec<(Vec<u8>, ResolvedTree<T>)>,
        default: Option<Box<ResolvedTree<T>>>,
    },
}

/// How the keys of a table are compared with an attribute's value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyForm {
    Text,
    Address,
    /// Numeric ranges, and words such as `all`.
    Range,
}

/// What the enclosing tables already select by. A nested table must not select by it again.
#[derive(Clone, Default)]
struct OuterTables {
    tier: bool,
    attributes: Vec<u16>,
}

impl<'a> Compiler<'a> {
    /// Resolves `tree`. `label` names the tree in errors.
    pub(super) fn read_tree<T: Clone>(
        &mut self,
        tree: &ValueTree<T>,
        label: &str,
    ) -> Option<ResolvedTree<T>> {
        let leaves = tree.leaves().len();
        if leaves > VALUES_MAX
            && let Some(table) = tree.branches().first()
        {
            let message = format!("{leaves} values, but at most {VALUES_MAX} are allowed");
            self.errors.push(ErrorCode::Maximum, table.selector_key.span, message);
            return None;
        }
        self.read_subtree(tree, label, &OuterTables::default())
    }

    fn read_subtree<T: Clone>(
        &mut self,
        tree: &ValueTree<T>,
        label: &str,
        outer: &OuterTables,
    ) -> Option<ResolvedTree<T>> {
        let table = match tree {
            ValueTree::Leaf(value) => return Some(ResolvedTree::Leaf(value.clone())),
            ValueTree::Table(table) => table,
        };
        match table.by {
            Selector::Tier => self.read_by_tier(table, label, outer),
            Selector::Class | Selector::Route => self.read_by_route(table, label, outer),
            Selector::Attribute | Selector::Range => self.read_by_attribute(table, label, outer),
        }
    }

    fn read_default_entry<T: Clone>(
        &mut self,
        table: &ValueTable<T>,
        label: &str,
        outer: &OuterTables,
    ) -> Option<Box<ResolvedTree<T>>> {
        let (_, tree) = table.entries.iter().find(|(key, _)| key.value == DEFAULT_KEY)?;
        self.read_subtree(tree, label, outer).map(Box::new)
    }

    fn read_by_tier<T: Clone>(
        &mut self,
        table: &ValueTable<T>,
        label: &str,
        outer: &OuterTables,
    ) -> Option<ResolvedTree<T>> {
        if outer.tier {
            self.errors.push(
                ErrorCode::Tables,
                table.selector_key.span,
                "a table by tier cannot be nested in another table by tier",
            );
            return None;
        }

        let outer = OuterTables { tier: true, ..outer.clone() };
        self.intern_attribute(TIER);
        let default = self.read_default_entry(table, label, &outer);
        let mut entries = Vec::new();
        for (key, tree) in table.entries.iter().filter(|(key, _)| key.value != DEFAULT_KEY) {
            let tier = self.tier_named(key);
            let value = self.read_subtree(tree, label, &outer);
            entries.extend(tier.zip(value));
        }

        // An entry that failed to resolve may be the one that seems to be missing.
        let has_read_all = entries.len() == table.entries.len();
        if default.is_none() && has_read_all {
            self.check_tier_gaps(&entries, table.selector_key.span, label);
        }
        Some(ResolvedTree::Tier { entries, default })
    }

    /// Reports each tier that has no entry and is not denied by a rule.
    fn check_tier_gaps<T>(&mut self, entries: &[(u16, T)], span: Span, label: &str) {
        for (index, tier) in self.tiers.list.iter().enumerate() {
            let has_entry = entries.iter().any(|(known, _)| *known == index as u16);
            if has_entry || self.tiers.is_denied[index] {
                continue;
            }

            let gap = &tier.name;
            let message = format!("tier `{gap}` has no value in {label}");
            let help = format!(
                "add a value for the tier, such as \"unlimited\", or for `\"*\"`; or deny the tier \
                 access to the API: `deny = [{{ when = {{ tier = \"{gap}\" }} }}]`"
            );
            self.errors.push_with_help(ErrorCode::TierGap, span, message, help);
        }
    }

    fn read_by_route<T: Clone>(
        &mut self,
        table: &ValueTable<T>,
        label: &str,
        outer: &OuterTables,
    ) -> Option<ResolvedTree<T>> {
        let default = self.read_default_entry(table, label, outer);
        let mut sets = Vec::new();
        let mut values = Vec::new();
        for (key, tree) in table.entries.iter().filter(|(key, _)| key.value != DEFAULT_KEY) {
            let set = self.set_named(table.by, key);
            let value = self.read_subtree(tree, label, outer);
            if let Some(set) = set
                && let Some(value) = value
            {
                sets.push(RouteSetMention { set, span: key.span, name: key.value.clone() });
                values.push(Some((set, value)));
            }
        }

        if self.routes.is_full() {
            return None;
        }
        let order = self.routes.narrowest_first(&sets, &mut self.budget.steps, self.errors);
        let entries = order.into_iter().filter_map(|index| values[index].take()).collect();
        Some(ResolvedTree::Routes { entries, default })
    }

    fn set_named(&mut self, by: Selector, key: &Text) -> Option<RouteSetId> {
        if by == Selector::Class {
            return self.class_named(key);
        }
        let route = crate::text::matching::read_route(key, self.errors)?;
        Some(self.routes.intern_route(&route.route, key.span, self.errors))
    }

    fn read_by_attribute<T: Clone>(
        &mut self,
        table: &ValueTable<T>,
        label: &str,
        outer: &OuterTables,
    ) -> Option<ResolvedTree<T>> {
        let attribute = self.intern_attribute(&table.selector_key.value);
        if matches!(table.selector_key.value.as_str(), TIER | "method" | "path" | "route" | "class")
        {
            let name = &table.selector_key.value;
            let message = format!("`{name}` cannot be used as the attribute of a table");
            let help = match name.as_str() {
                "method" | "path" => "write `.route`".to_owned(),
                name => format!("write `.{name}`"),
            };
            self.errors.push_with_help(ErrorCode::Tables, table.selector_key.span, message, help);
            return None;
        }

        if outer.attributes.contains(&attribute) {
            let message = format!(
                "a table by `{0}` cannot be nested in another table by `{0}`",
                table.selector_key.value
            );
            self.errors.push(ErrorCode::Tables, table.selector_key.span, message);
            return None;
        }

        let mut outer = outer.clone();
        outer.attributes.push(attribute);
        let default = self.read_default_entry(table, label, &outer);
        if !table.entries.iter().any(|(key, _)| key.value == DEFAULT_KEY) {
            let message = format!(
                "the table by the attribute `{}` has no `\"*\"` entry",
                table.selector_key.value
            );
            let help = "requests can send any value: add `\"*\" = …` for all other values, and for \
                        requests without the attribute";
            self.errors.push_with_help(ErrorCode::Missing, table.selector_key.span, message, help);
        }

        let mut entries = Vec::new();
        let mut keys = BTreeSet::new();
        for (key, tree) in table.entries.iter().filter(|(key, _)| key.value != DEFAULT_KEY) {
            if table.by == Selector::Attribute {
                self.check_attribute_key(&table.selector_key.value, key);
            }
            let value = self.read_subtree(tree, label, &outer);
            let normal = self.normalize_text(&table.selector_key.value, key);
            if !keys.insert(normal.clone()) {
                let message = format!("the table has `{normal}` twice, in different spellings");
                self.errors.push(ErrorCode::Duplicate, key.span, message);
            }
            entries.extend(value.map(|value| (normal.into_bytes(), value)));
        }
        entries.cold_sort_by(|(a, _), (b, _)| a.cmp(b));

        let keys = if table.by == Selector::Range {
            self.check_ranges(table);
            KeyForm::Range
        } else if self.is_address(&table.selector_key.value) {
            KeyForm::Address
        } else {
            KeyForm::Text
        };
        Some(ResolvedTree::Attribute { attribute, keys, entries, default })
    }

    /// Records that the attribute is compared with ranges. Reports keys that are neither a range
    /// nor a word, overlapping ranges, and a table without any range.
    fn check_ranges<T>(&mut self, table: &ValueTable<T>) {
        const HELP: &str = "write `\"1..100\"`, `\"101..\"` or `\"7\"`; both bounds are inclusive";
        self.range_attributes.insert(table.selector_key.value.clone());

        let errors_before = self.errors.len();
        let mut ranges = Vec::new();
        for (key, _) in table.entries.iter().filter(|(key, _)| key.value != DEFAULT_KEY) {
            let text = key.value.as_str();
            let is_negative = text.as_bytes().strip_prefix(b"-").and_then(parse_unsigned).is_some();
            if let Some(range) = NumberRange::parse(text) {
                ranges.push((range, key));
            } else if !is_negative && !table_reader::is_name(text) {
                let intended = lookalikes::intended_range(text);
                let help = intended
                    .map_or(HELP.to_owned(), |range| format!("write `\"{}\"`", range.as_key()));
                let message = format!("`{text}` is not a range");
                self.errors.push_with_help(ErrorCode::NoMatch, key.span, message, help);
            }
        }
        if ranges.is_empty() && self.errors.len() == errors_before {
            self.errors.push_with_help(
                ErrorCode::Missing,
                table.selector_key.span,
                "the table has no range",
                HELP,
            );
        }

        ranges.cold_sort_by_key(|(range, _)| *range);
        for [(lower, first), (upper, second)] in ranges.array_windows() {
            if upper.min <= lower.max {
                let message = format!(
                    "ranges `{}` and `{}` both contain {}",
                    first.value, second.value, upper.min
                );
                self.errors.push_with_help(ErrorCode::Overlap, second.span, message, HELP);
            }
        }
    }

    /// Reports a key that cannot match as its author intended.
    fn check_attribute_key(&mut self, attribute: &str, key: &Text) {
        let text = key.value.as_str();
        let problem = if let Err(problem) = attribute_value::check(attribute, text) {
            problem
        } else if text.strip_suffix('*').unwrap_or(text).contains('*') {
            let literals: Vec<String> = text.split('*').map(Regex::escape).collect();
            let help = format!(
                "a key can match only a prefix, as in `\"claude-*\"`; for this pattern, use a \
                 separate limit with `on = {{ {attribute} = {{ regex = '^{}$' }} }}`, and put the \
                 same condition in this limit's `except`",
                literals.join(".*")
            );
            TextProblem::new(format!("`*` is only allowed at the end of the key `{text}`"))
                .with_help(help)
        } else if IpNetwork::parse(text).is_some() {
            let help = match plain_networks::network_help(attribute, text) {
                Some(help) if self.text.envoy.keys == DescriptorKeys::Plain => {
                    format!("use a separate limit for the network, and in its `on`, {help}")
                }
                _ => format!(
                    "use a separate limit for the network: `on = {{ {attribute} = \"{text}\" }}`"
                ),
            };
            TextProblem::new(format!(
                "the key `{text}` is a network, but keys are compared as strings"
            ))
            .with_help(help)
        } else {
            if self.text.envoy.keys == DescriptorKeys::Special {
                attribute_value::report_if_invalid(attribute, key, self.errors);
                lookalikes::check_key(attribute, key, self.errors);
            } else if lookalikes::means_any_value(text) {
                lookalikes::check_key(attribute, key, self.errors);
            }
            return;
        };

        self.errors.push_problem(ErrorCode::NoMatch, key.span, problem);
    }
}

impl<T> ResolvedTree<T> {
    pub(super) fn leaves(&self) -> Vec<&T> {
        let (below, default): (Vec<&Self>, _) = match self {
            Self::Leaf(value) => return vec![value],
            Self::Tier { entries, default } | Self::Routes { entries, default } => {
                (entries.iter().map(|(_, tree)| tree).collect(), default)
            }
            Self::Attribute { entries, default, .. } => {
                (entries.iter().map(|(_, tree)| tree).collect(), default)
            }
        };

        below.into_iter().chain(default.as_deref()).flat_map(Self::leaves).collect()
    }

    /// Returns a tree of the same shape, in which each leaf is its key in the enclosing table by
    /// attribute `by`: `{ "haiku-*" = 5 }` becomes `{ "haiku-*" = "haiku-*" }`. Leaves under no
    /// such key become `name`.
    pub(super) fn entry_names(&self, by: u16, name: &Arc<[u8]>) -> ResolvedTree<Arc<[u8]>> {
        let below = |tree: &Self| tree.entry_names(by, name);
        let rest = |default: &Option<Box<Self>>| default.as_deref().map(below).map(Box::new);
        let each = |entries: &[(u16, Self)]| {
            entries.iter().map(|(key, tree)| (*key, below(tree))).collect()
        };

        match self {
            Self::Leaf(_) => ResolvedTree::Leaf(name.clone()),
            Self::Tier { entries, default } => {
                ResolvedTree::Tier { entries: each(entries), default: rest(default) }
            }
            Self::Routes { entries, default } => {
                ResolvedTree::Routes { entries: each(entries), default: rest(default) }
            }
            &Self::Attribute { attribute, keys, ref entries, ref default } => {
                let entries = entries.iter().map(|(key, tree)| {
                    if attribute == by {
                        (key.clone(), tree.entry_names(by, &key.as_slice().into()))
                    } else {
                        (key.clone(), below(tree))
                    }
                });
                ResolvedTree::Attribute {
                    attribute,
                    keys,
                    entries: entries.collect(),
                    default: rest(default),
                }
            }
        }
    }

    pub(super) fn flatten<U>(&self, convert: &mut impl FnMut(&T) -> U) -> Values<U> {
        if let Self::Leaf(value) = self {
            return Values::Constant(convert(value));
        }

        let mut values_builder = ValuesBuilder { choices: Vec::new(), values: Vec::new() };
        let root = values_builder.add(self, convert);
        Values::Conditional {
            root,
            choices: values_builder.choices.into_iter().flatten().collect(),
            values: values_builder.values.into(),
        }
    }
}

struct ValuesBuilder<U> {
    /// `None` reserves a node's index while its children are added.
    choices: Vec<Option<Choice>>,
    values: Vec<U>,
}

impl<U> ValuesBuilder<U> {
    fn add<T>(&mut self, tree: &ResolvedTree<T>, convert: &mut impl FnMut(&T) -> U) -> NextNode {
        if let ResolvedTree::Leaf(value) = tree {
            self.values.push(convert(value));
            return NextNode::Value((self.values.len() - 1) as u16);
        }

        // A choice has a lower index than its children, so a lookup cannot loop.
        let index = self.choices.len();
        self.choices.push(None);

        let choice = match tree {
            ResolvedTree::Leaf(_) => return NextNode::NoValue,
            ResolvedTree::Tier { entries: subtrees, default: rest } => {
                let tiers =
                    subtrees.iter().map(|(tier, _)| usize::from(*tier) + 1).max().unwrap_or(0);
                let rest = rest.as_ref().map(|tree| self.add(tree, convert));
                // A tier without a value is denied by a rule before any limit is evaluated.
                let mut of_tiers = vec![rest.unwrap_or(NextNode::NoValue); tiers];
                for (tier, tree) in subtrees {
                    of_tiers[usize::from(*tier)] = self.add(tree, convert);
                }
                Choice::Tier { entries: of_tiers.into(), default: rest }
            }
            ResolvedTree::Routes { entries: subtrees, default: rest } => {
                let rest = rest.as_ref().map(|tree| self.add(tree, convert));
                let sets =
                    subtrees.iter().map(|(set, tree)| (*set, self.add(tree, convert))).collect();
                Choice::Routes { entries: sets, default: rest.unwrap_or(NextNode::NoValue) }
            }
            ResolvedTree::Attribute { attribute, keys, entries: subtrees, default: rest } => {
                let other = rest.as_ref().map_or(NextNode::NoValue, |tree| self.add(tree, convert));
                let mut entries = Vec::new();
                for (key, tree) in subtrees {
                    entries.push((key.as_slice(), self.add(tree, convert)));
                }
                choice_by_attribute(*attribute, *keys, &entries, other)
            }
        };

        self.choices[index] = Some(choice);
        NextNode::Choice(index as u16)
    }
}

/// Splits a table's entries into exact values, prefixes (longest first) and ranges.
fn choice_by_attribute(
    slot: u16,
    keys: KeyForm,
    entries: &[(&[u8], NextNode)],
    default: NextNode,
) -> Choice {
    let mut exact: Vec<TableEntry> = Vec::new();
    let mut prefixes: Vec<TableEntry> = Vec::new();
    let mut ranges = Vec::new();
    for &(key, next) in entries {
        if keys == KeyForm::Range
            && let Some(range) = str::from_utf8(key).ok().and_then(NumberRange::parse)
        {
            ranges.push((range, exact.len()));
        }
        match key.strip_suffix(b"*") {
            Some(begin) => prefixes.push((begin.into(), next)),
            None => exact.push((key.into(), next)),
        }
    }

    prefixes.cold_sort_by_key(|(begin, _)| Reverse(begin.len()));
    ranges.cold_sort();
    Choice::Attribute {
        slot,
        is_address: keys == KeyForm::Address,
        ranges: ranges.into(),
        entries: exact.into(),
        prefixes: prefixes.into(),
        default,
    }
}

impl Compiler<'_> {
    pub(super) fn read_scale(&mut self, text: &LimitText) -> Option<Scale> {
        let &ScaleText { ref by, default, max } = text.scale.as_ref()?;
        if text.kind == Kind::Prepaid {
            self.errors.push(
                ErrorCode::Misplaced,
                by.span,
                "a prepaid limit has no quota to scale",
            );
        }
        if by.value == TIER || BUILT_IN.contains(&&*by.value) {
            let message = format!("`{}` is not a number", by.value);
            self.errors.push(ErrorCode::ReservedName, by.span, message);
        }

        let is_too_large = text.quotas.leaves().into_iter().any(|leaf| {
            let QuotaText::Windows(windows) = leaf else { return false };
            windows.iter().any(|window| scale_quota(window.quota, max).is_none())
        });
        if is_too_large {
            let message = format!("{max} times the quota is more than {UNITS_MAX} units");
            self.errors.push_with_help(ErrorCode::Range, by.span, message, "lower `max`");
        }

        let is_recorded =
            self.declaration(&by.value).is_some_and(|known| known.is_account_attribute);
        if text.otherwise.is_some() && text.charge.is_charged_after_serving() && !is_recorded {
            let message = format!(
                "a report without `{}` gets the default quota, so the next limit in the chain \
                 would be charged too early",
                by.value
            );
            let help = "store the number in each account's record, with `account = true`";
            self.errors.warn(ErrorCode::Misplaced, by.span, message, help);
        }

        Some(Scale { slot: self.intern_attribute(&by.value), default, max })
    }
}

impl<T> ResolvedTree<T> {
    /// Wraps the tree in an empty table by the scale's attribute, so that the quota is not treated
    /// as constant and the attribute gets a slot.
    pub(super) fn with_scale_dependency(self, scale: Option<Scale>) -> Self {
        let Some(Scale { slot: attribute, .. }) = scale else { return self };
        let default = Some(Box::new(self));
        Self::Attribute { attribute, keys: KeyForm::Text, entries: Vec::new(), default }
    }
}
