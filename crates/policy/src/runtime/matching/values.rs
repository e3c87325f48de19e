//! Values that depend on the request, such as one quota for each tier.
//!
//! In a policy they are tables by tier, class, route or attribute, nested in any order. Here they
//! are flat, and a request finds its value in one step for each level. Handles share the tables,
//! and have only the choices of their own, because these know the slots.

use std::sync::Arc;

use crate::range::{NumberRange, is_malformed_number, parse_unsigned};
use crate::runtime::attributes::address::{self, TEXT_BYTES};
use crate::runtime::attributes::request::{Facts, NO_SLOT};
use crate::runtime::collections::bit_set::has_bit;

use super::router::RouteSetId;

/// One value for all requests, or a choice among several.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Values<T> {
    /// One value for all requests.
    Constant(T),
    /// Several values. `choices` leads from `root` to the index of one.
    Conditional { root: NextNode, choices: Box<[Choice]>, values: Arc<[T]> },
}

/// The next step towards a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextNode {
    /// The value with this index.
    Value(u16),
    /// The choice with this index.
    Choice(u16),
    /// No value: the limit is not for this request.
    NoValue,
}

/// One level of tables. Each picks the next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    /// By the index of the tier.
    Tier { entries: Arc<[NextNode]>, default: Option<NextNode> },
    /// By the first route set that the request is in. Narrower sets come first.
    Routes { entries: Arc<[(RouteSetId, NextNode)]>, default: NextNode },
    /// By the value of the attribute in this slot: first by whole values, which are sorted, and
    /// then by how a value begins, the longest beginning first, or by ranges.
    Attribute {
        slot: u16,
        /// Whether the value is an address. Its usual spelling is looked up first.
        is_address: bool,
        entries: Arc<[TableEntry]>,
        prefixes: Arc<[TableEntry]>,
        /// The ranges, sorted, each with the index of its key in `entries`.
        ranges: Arc<[(NumberRange, usize)]>,
        default: NextNode,
    },
}

/// A key of a table by an attribute, and where it leads.
pub(crate) type TableEntry = (Box<[u8]>, NextNode);

/// The tables need the customer's tier, but the request has none that is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NoTier;

impl<T> Values<T> {
    /// The value for a request; `None` if the tables have none for it.
    #[inline]
    pub(crate) fn find(&self, facts: &Facts<'_>) -> Result<Option<&T>, NoTier> {
        match self {
            Self::Constant(value) => Ok(Some(value)),
            Self::Conditional { root, choices, values } => {
                // Most tables are by tier only.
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

    /// Whether all requests have the same value that are in the route sets of `facts`, and perhaps
    /// in some of those for which `may_be_in` is true.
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

    /// All values.
    pub(crate) fn all(&self) -> &[T] {
        match self {
            Self::Constant(value) => core::slice::from_ref(value),
            Self::Conditional { values, .. } => values,
        }
    }

    /// The value, if it is the same for all requests.
    pub(crate) fn as_constant(&self) -> Option<&T> {
        match self {
            Self::Constant(value) => Some(value),
            Self::Conditional { .. } => None,
        }
    }

    /// Moves each attribute to its slot of a handle.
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

    /// The tables that a request passes on the way to its value.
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

    /// The number of its tables.
    pub(crate) fn table_count(&self) -> usize {
        self.choices().len()
    }

    /// Attributes that choose a value, by index or slot.
    pub(crate) fn attributes(&self) -> impl Iterator<Item = u16> {
        self.choices().iter().filter_map(|choice| match choice {
            Choice::Attribute { slot, .. } => Some(*slot),
            _ => None,
        })
    }

    /// For each table by the attribute in this slot, the key of the entry for a value.
    pub(crate) fn keys_for(&self, attribute: u16, value: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        self.choices().iter().filter_map(move |choice| match choice {
            Choice::Attribute { slot, entries, prefixes, ranges, .. } if *slot == attribute => {
                if entries.iter().any(|(known, _)| **known == *value) {
                    return Some(value.to_vec());
                }
                if let Some((key, _)) = in_ranges(ranges, value).and_then(|at| entries.get(at)) {
                    return Some(key.to_vec());
                }
                let begin = prefixes.iter().find(|(begin, _)| value.starts_with(begin));
                Some([begin.map_or(&[][..], |(begin, _)| begin), b"*"].concat())
            }
            _ => None,
        })
    }

    /// Route sets that choose a value.
    pub(crate) fn sets(&self) -> impl Iterator<Item = RouteSetId> {
        self.choices().iter().flat_map(|choice| match choice {
            Choice::Routes { entries, .. } => entries.iter().map(|(set, _)| *set).collect(),
            _ => Vec::new(),
        })
    }

    /// Whether nothing but the tier chooses.
    pub(crate) fn depends_only_on_tier(&self) -> bool {
        self.choices().iter().all(|choice| matches!(choice, Choice::Tier { .. }))
    }

    /// Whether the tier takes part in the choice.
    pub(crate) fn reads_tier(&self) -> bool {
        self.choices().iter().any(|choice| matches!(choice, Choice::Tier { .. }))
    }

    /// Whether there is no value for a request without a known tier.
    pub(crate) fn needs_tier(&self) -> bool {
        self.choices().iter().any(|choice| matches!(choice, Choice::Tier { default: None, .. }))
    }
}

fn descend(root: NextNode, choices: &[Choice], facts: &Facts<'_>) -> Result<Option<u16>, NoTier> {
    let mut next = root;
    loop {
        let choice = match next {
            NextNode::Value(index) => return Ok(Some(index)),
            NextNode::NoValue => return Ok(None),
            // A choice leads to later ones only, so this loop ends.
            NextNode::Choice(index) => match choices.get(usize::from(index)) {
                Some(choice) => choice,
                None => return Ok(None),
            },
        };
        next = choice.next(facts)?;
    }
}

/// The entry of a [`Choice::Attribute`] for a value.
#[inline]
fn find_entry<'t>(
    entries: &'t [TableEntry],
    begins: &'t [TableEntry],
    ranges: &[(NumberRange, usize)],
    value: &[u8],
) -> Option<&'t TableEntry> {
    match entries.binary_search_by(|(known, _)| (**known).cmp(value)) {
        Ok(index) => entries.get(index),
        Err(_) if !ranges.is_empty() => entries.get(in_ranges(ranges, value)?),
        Err(_) => begins.iter().find(|(begin, _)| value.starts_with(begin)),
    }
}

/// The index of the entry whose range has a value.
#[inline(never)]
fn in_ranges(ranges: &[(NumberRange, usize)], value: &[u8]) -> Option<usize> {
    let number = parse_unsigned(value)?;
    let (range, entry) = ranges.get(ranges.partition_point(|(range, _)| range.max < number))?;
    range.contains(number).then_some(*entry)
}

impl Choice {
    /// Whether it has ranges, and the request a [malformed number](is_malformed_number) that is
    /// none of its words.
    pub(in crate::runtime) fn has_malformed_number(&self, facts: &Facts<'_>) -> bool {
        let Self::Attribute { slot, entries, ranges, .. } = self else { return false };
        let value = facts.value(*slot).unwrap_or_default();
        if ranges.is_empty() || !is_malformed_number(value) {
            return false;
        }

        let found = entries.binary_search_by(|(known, _)| (**known).cmp(value)).ok();
        found.is_none_or(|found| ranges.iter().any(|(_, entry)| *entry == found))
    }

    /// Whether the table chooses by the attribute in a slot, and only has keys such as `200` or
    /// `2*` besides its default.
    pub(in crate::runtime) fn expects_number(&self, expected_slot: u16) -> bool {
        let Self::Attribute { slot, entries, prefixes, .. } = self else { return false };
        let mut keys = entries.iter().chain(prefixes.iter()).map(|(key, _)| key).peekable();
        *slot == expected_slot
            && keys.peek().is_some()
            && keys.all(|key| key.iter().all(u8::is_ascii_digit))
    }

    /// Picks the next step for a request.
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
