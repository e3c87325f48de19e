//! Values that depend on the request, as a policy writes them: tables within tables.
//!
//! `fixed = "5/min"` is a single leaf. `fixed.tier = { free = "5/min", pro = "60/min" }` is a table
//! by tier with two leaves. Either leaf could be a table again, by route for example.

use super::tree::Text;

/// One value, or a table of values.
#[derive(Clone, Debug)]
pub(crate) enum ValueTree<T> {
    Leaf(T),
    Table(ValueTable<T>),
}

/// One table.
#[derive(Clone, Debug)]
pub(crate) struct ValueTable<T> {
    pub(crate) by: Selector,
    /// The key that says what the table chooses by.
    pub(crate) selector_key: Text,
    /// The entries. There is at least one.
    pub(crate) entries: Vec<(Text, ValueTree<T>)>,
}

/// What a table chooses by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Selector {
    Tier,
    Class,
    Route,
    /// The attribute with the name in [`ValueTable::selector_key`].
    Attribute,
    /// The same, by ranges of numbers.
    Range,
}

/// The key of the entry for everything that has no entry of its own.
pub(crate) const DEFAULT_KEY: &str = "*";

impl<T> ValueTree<T> {
    /// All values, in the order of the text.
    pub(crate) fn leaves(&self) -> Vec<&T> {
        let mut found = Vec::new();
        let mut unvisited = vec![self];
        while let Some(tree) = unvisited.pop() {
            match tree {
                Self::Leaf(value) => found.push(value),
                Self::Table(branch) => {
                    unvisited.extend(branch.entries.iter().rev().map(|(_, t)| t))
                }
            }
        }
        found
    }

    /// All tables, the outer ones first.
    pub(crate) fn branches(&self) -> Vec<&ValueTable<T>> {
        let mut found = Vec::new();
        let mut unvisited = vec![self];
        while let Some(tree) = unvisited.pop() {
            if let Self::Table(branch) = tree {
                found.push(branch);
                unvisited.extend(branch.entries.iter().rev().map(|(_, tree)| tree));
            }
        }
        found
    }
}
