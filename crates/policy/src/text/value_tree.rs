//! Values that depend on the request, represented as nested tables.
//!
//! `fixed = "5/min"` is a single leaf. `fixed.tier = { free = "5/min", pro = "60/min" }` is a table
//! by tier with two leaves, each of which could itself be a table.

use super::tree::Text;

/// A single value, or a table that selects a subtree by a property of the request.
#[derive(Clone, Debug)]
pub(crate) enum ValueTree<T> {
    Leaf(T),
    Table(ValueTable<T>),
}

#[derive(Clone, Debug)]
pub(crate) struct ValueTable<T> {
    pub(crate) by: Selector,
    /// The attribute's name for `Attribute` and `Range`, and otherwise the selector's keyword.
    pub(crate) selector_key: Text,
    /// Never empty.
    pub(crate) entries: Vec<(Text, ValueTree<T>)>,
}

/// The property of a request that selects an entry of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Selector {
    Tier,
    Class,
    Route,
    Attribute,
    /// The range that contains an attribute's numeric value.
    Range,
}

/// The key of the entry that applies if no other entry does.
pub(crate) const DEFAULT_KEY: &str = "*";

impl<T> ValueTree<T> {
    /// Returns all values, in source order.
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

    /// Returns all tables, parents first.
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
