//! Settings that vary by request, such as quotas and costs.
//!
//! A policy writes them as tables keyed by tier, class, route or attribute, nested in any order.
//! The tables compile to a flattened decision tree with one [`Choice`] each, and a lookup takes one
//! step per level. Handles share the entries and values, but each has its own choices, because
//! those contain the handle's slots.

use std::sync::Arc;

use crate::range::{NumberRange, is_malformed_number, parse_unsigned};
use crate::runtime::attributes::address::{self, TEXT_BYTES};
use crate::runtime::attributes::request::{Facts, NO_SLOT};
use crate::runtime::collections::bit_set::has_bit;

use super::router::RouteSetId;

/// A constant, or a decision tree that selects a value for each request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Values<T> {
    Constant(T),
    Conditional { root: NextNode, choices: Box<[Choice]>, values: Arc<[T]> },
}

/// An edge of the decision tree. The numbers index `values` and `choices` respectively.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextNode {
    Value(u16),
    Choice(u16),
    /// The limit does not apply to the request.
    NoValue,
}

/// One table of the decision tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    /// Indexed by tier. Without a `default`, a request must have a known tier.
    Tier { entries: Arc<[NextNode]>, default: Option<NextNode> },
    /// The first entry whose route set contains the request wins. Narrower sets come first.
    Routes { entries: Arc<[(RouteSetId, NextNode)]>, default: NextNode },
    /// An exact key wins, then a range or a prefix, then `default`.
    Attribute {
        slot: u16,
        /// Whether to look up the canonical form of an IP address before the raw value.
        is_address: bool,
        /// Sorted by key.
        entries: Arc<[TableEntry]>,
        /// Keys that end in `*`, without the `*`, longest first.
        prefixes: Arc<[TableEntry]>,
        /// Sorted ranges, each with the index of its key in `entries`.
        ranges: Arc<[(NumberRange, usize)]>,
        default: NextNode,
    },
}

pub(crate) type TableEntry = (Box<[u8]>, NextNode);

/// The error for a request without a known tier, when a tier table has no default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NoTier;

impl<T> Values<T> {
    /// Returns the value for the request, or `None` if the tables have none.
    #[inline]
    pub(crate) fn find(&self, facts: &Facts<'_>) -> Result<Option<&T>, NoTier> {
        match self {
            Self::Constant(value) => Ok(Some(value)),
            Self::Conditional { root, choices, values } => {
                // Fast path for a single table keyed by tier.
                if let Some(tier) = facts.tier
                    && let [Choice::Tier { entries, .. }] = &**choices
                    && let Some(NextNode::Value(index)) = entries.get(usize::from(tier))
                {
                    return Ok(values.get(usize::from(*index)));
                }

                let found = descend(*root, choices, facts)?;
                Ok(found.and_then(|index| values.get(usize::from(index))))
            }
        }
    }

    /// Returns whether the request gets the same value even if it also belongs to any of the route
    /// sets that `may_be_in` accepts.
    pub(in crate::runtime) fn are_same_for(
        &self,
        facts: &Facts<'_>,
        may_be_in: impl Fn(RouteSetId) -> bool,
    ) -> bool
    where
        T: PartialEq,
    {
        let Self::Conditional { root, choices, values } = self else { return true };

        let mut open = vec![*root];
        let mut first = None;
        while let Some(next) = open.pop() {
            let value = match next {
                NextNode::Value(index) => values.get(usize::from(index)),
                NextNode::NoValue => None,
                NextNode::Choice(index) => match choices.get(usize::from(index)) {
                    Some(choice @ Choice::Routes { entries, .. }) => {
                        let is_known = |set: RouteSetId| has_bit(set, facts.matched);
                        let possible = entries.iter().take_while(|(set, _)| !is_known(*set));
                        let possible = possible.filter(|(set, _)| may_be_in(*set));
                        open.extend(possible.map(|(_, next)| *next));
                        open.extend(choice.next(facts));
                        continue;
                    }
                    Some(choice) => match choice.next(facts) {
                        Ok(next) => {
                            open.push(next);
                            continue;
                        }
                        Err(NoTier) => None,
                    },
                    None => None,
                },
            };

            if *first.get_or_insert(value) != value {
                return false;
            }
        }
        true
    }

    /// Returns whether the request gets `expected` for every value of the attribute in `slot`.
    /// Without `facts`, returns `false` only if that is true of no request.
    pub(in crate::runtime) fn is_for_every_value(
        &self,
        expected: &T,
        slot: u16,
        facts: Option<&Facts<'_>>,
    ) -> bool
    where
        T: PartialEq,
    {
        match self {
            Self::Constant(value) => value == expected,
            Self::Conditional { root, .. } => self.leads_to(*root, expected, slot, facts),
        }
    }

    /// Evaluates [`Self::is_for_every_value`] for the subtree at `node`.
    fn leads_to(&self, node: NextNode, expected: &T, slot: u16, facts: Option<&Facts<'_>>) -> bool
    where
        T: PartialEq,
    {
        let choice = match node {
            NextNode::Value(index) => return self.all().get(usize::from(index)) == Some(expected),
            NextNode::NoValue => None,
            NextNode::Choice(index) => self.choices().get(usize::from(index)),
        };
        let Some(choice) = choice else { return false };

        let leads = |next: &NextNode| self.leads_to(*next, expected, slot, facts);
        match (choice, facts) {
            (Choice::Attribute { slot: own, entries, prefixes, default, .. }, _)
                if *own == slot || facts.is_none() =>
            {
                let keyed = entries.iter().chain(prefixes.iter()).map(|(_, next)| next);
                let mut all = keyed.chain([default]);
                if *own == slot { all.all(leads) } else { all.any(leads) }
            }
            (Choice::Tier { entries, default }, None) => entries.iter().chain(default).any(leads),
            (Choice::Routes { entries, default }, None) => {
                entries.iter().map(|(_, next)| next).chain([default]).any(leads)
            }
            _ => facts.is_some_and(|facts| choice.next(facts).is_ok_and(|next| leads(&next))),
        }
    }

    pub(crate) fn all(&self) -> &[T] {
        match self {
            Self::Constant(value) => core::slice::from_ref(value),
            Self::Conditional { values, .. } => values,
        }
    }

    pub(crate) fn as_constant(&self) -> Option<&T> {
        match self {
            Self::Constant(value) => Some(value),
            Self::Conditional { .. } => None,
        }
    }

    /// Replaces each attribute's index in the API with its slot in a handle. An attribute without a
    /// slot is absent from every request.
    pub(crate) fn remap_slots(&mut self, slot_of: impl Fn(u16) -> Option<u16>) {
        let Self::Conditional { choices, .. } = self else { return };
        for choice in choices {
            if let Choice::Attribute { slot, .. } = choice {
                *slot = slot_of(*slot).unwrap_or(NO_SLOT);
            }
        }
    }

    fn choices(&self) -> &[Choice] {
        match self {
            Self::Constant(_) => &[],
            Self::Conditional { choices, .. } => choices,
        }
    }

    /// Returns the tables that a lookup for this request passes through, outermost first.
    pub(in crate::runtime) fn choices_for(
        &self,
        facts: &Facts<'_>,
    ) -> impl Iterator<Item = &Choice> {
        let choice = move |next: NextNode| match next {
            NextNode::Choice(index) => self.choices().get(usize::from(index)),
            NextNode::Value(_) | NextNode::NoValue => None,
        };
        let first = if let Self::Conditional { root, .. } = self { choice(*root) } else { None };
        core::iter::successors(first, move |last| choice(last.next(facts).ok()?))
    }

    pub(crate) fn table_count(&self) -> usize {
        self.choices().len()
    }

    /// Returns the attributes that select a value: indexes in the API before [`Self::remap_slots`],
    /// and slots afterwards.
    pub(crate) fn attributes(&self) -> impl Iterator<Item = u16> {
        self.choices().iter().filter_map(|choice| match choice {
            Choice::Attribute { slot, .. } => Some(*slot),
            _ => None,
        })
    }

    /// Returns the key that `value` selects in each table keyed by `attribute`, as written in the
    /// policy. The default is `*`.
    pub(crate) fn keys_for(&self, attribute: u16, value: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        self.choices().iter().filter_map(move |choice| match choice {
            Choice::Attribute { slot, entries, prefixes, ranges, .. } if *slot == attribute => {
                if entries.iter().any(|(known, _)| **known == *value) {
                    return Some(value.to_vec());
                }
                if let Some((key, _)) =
                    find_range_entry(ranges, value).and_then(|at| entries.get(at))
                {
                    return Some(key.to_vec());
                }
                let prefix = prefixes.iter().find(|(prefix, _)| value.starts_with(prefix));
                Some([prefix.map_or(&[][..], |(prefix, _)| prefix), b"*"].concat())
            }
            _ => None,
        })
    }

    pub(crate) fn sets(&self) -> impl Iterator<Item = RouteSetId> {
        self.choices().iter().flat_map(|choice| match choice {
            Choice::Routes { entries, .. } => entries.iter().map(|(set, _)| *set).collect(),
            _ => Vec::new(),
        })
    }

    pub(crate) fn depends_only_on_tier(&self) -> bool {
        self.choices().iter().all(|choice| matches!(choice, Choice::Tier { .. }))
    }

    pub(crate) fn reads_tier(&self) -> bool {
        self.choices().iter().any(|choice| matches!(choice, Choice::Tier { .. }))
    }

    /// Returns whether a lookup can fail with [`NoTier`].
    pub(crate) fn needs_tier(&self) -> bool {
        self.choices().iter().any(|choice| matches!(choice, Choice::Tier { default: None, .. }))
    }
}

/// Walks the tree, and returns the index of the selected value.
fn descend(root: NextNode, choices: &[Choice], facts: &Facts<'_>) -> Result<Option<u16>, NoTier> {
    let mut next = root;
    loop {
        let choice = match next {
            NextNode::Value(index) => return Ok(Some(index)),
            NextNode::NoValue => return Ok(None),
            // A choice leads only to later choices, so the loop terminates.
            NextNode::Choice(index) => match choices.get(usize::from(index)) {
                Some(choice) => choice,
                None => return Ok(None),
            },
        };
        next = choice.next(facts)?;
    }
}

#[inline]
fn find_entry<'t>(
    entries: &'t [TableEntry],
    prefixes: &'t [TableEntry],
    ranges: &[(NumberRange, usize)],
    value: &[u8],
) -> Option<&'t TableEntry> {
    match entries.binary_search_by(|(known, _)| (**known).cmp(value)) {
        Ok(index) => entries.get(index),
        Err(_) if !ranges.is_empty() => entries.get(find_range_entry(ranges, value)?),
        Err(_) => prefixes.iter().find(|(prefix, _)| value.starts_with(prefix)),
    }
}

/// Returns the index of the entry whose range contains `value`.
#[inline(never)]
fn find_range_entry(ranges: &[(NumberRange, usize)], value: &[u8]) -> Option<usize> {
    let number = parse_unsigned(value)?;
    let (range, entry) = ranges.get(ranges.partition_point(|(range, _)| range.max < number))?;
    range.contains(number).then_some(*entry)
}

impl Choice {
    /// Returns whether the table has ranges, and the request's value is neither a number nor one of
    /// the table's literal keys.
    pub(in crate::runtime) fn has_malformed_number(&self, facts: &Facts<'_>) -> bool {
        let Self::Attribute { slot, entries, ranges, .. } = self else { return false };
        let value = facts.value(*slot).unwrap_or_default();
        if ranges.is_empty() || !is_malformed_number(value) {
            return false;
        }

        let found = entries.binary_search_by(|(known, _)| (**known).cmp(value)).ok();
        // A value that spells a range's own key is not a literal match.
        found.is_none_or(|found| ranges.iter().any(|(_, entry)| *entry == found))
    }

    pub(in crate::runtime) fn is_keyed_by(&self, attribute: u16) -> bool {
        matches!(self, Self::Attribute { slot, .. } if *slot == attribute)
    }

    /// Returns whether the table is keyed by `expected_slot`, and has only numeric keys such as
    /// `200` or `2*`, apart from its default.
    pub(in crate::runtime) fn expects_number(&self, expected_slot: u16) -> bool {
        let Self::Attribute { slot, entries, prefixes, .. } = self else { return false };
        let mut keys = entries.iter().chain(prefixes.iter()).map(|(key, _)| key).peekable();
        *slot == expected_slot
            && keys.peek().is_some()
            && keys.all(|key| key.iter().all(u8::is_ascii_digit))
    }

    #[inline(always)]
    fn next(&self, facts: &Facts<'_>) -> Result<NextNode, NoTier> {
        Ok(match self {
            Self::Tier { entries, default } => {
                match facts.tier.and_then(|tier| entries.get(usize::from(tier))) {
                    Some(next) => *next,
                    None => default.ok_or(NoTier)?,
                }
            }
            Self::Routes { entries, default } => {
                let first = entries.iter().find(|(set, _)| has_bit(*set, facts.matched));
                first.map_or(*default, |(_, next)| *next)
            }
            Self::Attribute { slot, is_address, entries, prefixes, ranges, default } => {
                let find = |value: &[u8]| find_entry(entries, prefixes, ranges, value);
                let found = match facts.value(*slot) {
                    Some(value) if *is_address => {
                        find(address::canonicalize(value, &mut [0; TEXT_BYTES]))
                            .or_else(|| find(value))
                    }
                    Some(value) => find(value),
                    None => None,
                };
                found.map_or(*default, |(_, next)| *next)
            }
        })
    }
}
