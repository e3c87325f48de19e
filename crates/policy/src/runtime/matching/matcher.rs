//! Conditions: which requests a limit or a rule is for.
//!
//! This is the compiled form of `on`, `except`, `when` and `unless`.

use core::net::IpAddr;
use std::sync::Arc;

use crate::range::{NumberRange, is_malformed_number};
use crate::runtime::attributes::address::{self, IpNetwork, TEXT_BYTES};
use crate::runtime::attributes::extract::each_value;
use crate::runtime::attributes::request::{Facts, NO_SLOT};
use crate::runtime::collections::bit_set::BitSet;
use crate::runtime::collections::bytes::bytes_equal;

use super::regex::Regex;
use super::router::RouteSetId;

/// Matches a request if any of its entries does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Matcher {
    /// Matches requests in any of these route sets.
    pub(crate) sets: BitSet,
    pub(crate) conditions: Box<[Condition]>,
}

/// Matches a request if all of its clauses do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    pub(crate) clauses: Box<[Clause]>,
}

/// Matches a request if any of its values does. Handles share the values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Clause {
    /// The request is in one of these route sets.
    Routes(BitSet),
    /// The customer has one of these tiers.
    Tier(BitSet),
    Method(Arc<[Pattern]>),
    Path(Arc<[Pattern]>),
    /// Compares the attribute in this slot.
    Attribute(u16, Arc<[Pattern]>),
    /// The same for an address, which also matches by its usual spelling.
    Address(u16, Arc<[Pattern]>),
    /// The same for a claim. If that is a list, one of its values must match.
    Claim(u16, Arc<[Pattern]>),
    /// The request does not have the attribute in this slot.
    Absent(u16),
    /// Neither the request nor its account names a tier.
    TierAbsent,
    /// One of these limits is for the request. They are named by [`Limit::number`], and have no
    /// such clause themselves.
    ///
    /// [`Limit::number`]: crate::runtime::limit::Limit::number
    Limits(BitSet),
}

/// What a value is compared with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Pattern {
    Equal(Box<[u8]>),
    /// The pieces of text around each `*`.
    Glob(Box<[Box<[u8]>]>),
    /// An IP address in this network.
    Net(IpNetwork),
    Range(NumberRange),
    Regex(Arc<Regex>),
}

impl Pattern {
    /// Reads a value of a condition: `a*z` is a glob, `10.0.0.0/8` a network. An address is a
    /// network of one, because requests may write IPv4 addresses as IPv6.
    pub(crate) fn parse(text: &str) -> Self {
        if text.contains('*') {
            return Self::Glob(text.split('*').map(|piece| piece.as_bytes().into()).collect());
        }

        let prefix = match text.parse() {
            Ok(IpAddr::V4(_)) => "/32",
            Ok(IpAddr::V6(_)) => "/128",
            Err(_) => "",
        };
        match IpNetwork::parse(&format!("{text}{prefix}")) {
            Some(net) => Self::Net(net),
            None => Self::Equal(text.as_bytes().into()),
        }
    }

    /// Reads a value that is only text, in which `*` stands for any text.
    pub(crate) fn from_text(text: &str) -> Self {
        if text.contains('*') { Self::parse(text) } else { Self::Equal(text.as_bytes().into()) }
    }

    /// Whether it is plain to see that no value fits both.
    pub(crate) fn is_disjoint(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Equal(one), Self::Equal(other)) => one != other,
            (Self::Range(one), Self::Range(other)) => one.max < other.min || other.max < one.min,
            _ => false,
        }
    }

    /// Whether it is an expression that tells `HEAD` from `GET`.
    pub(crate) fn is_regex_for_head(&self) -> bool {
        matches!(self, Self::Regex(_)) && self.matches(b"HEAD") && !self.matches(b"GET")
    }

    fn is_number(&self) -> bool {
        match self {
            Self::Equal(text) => text.iter().all(u8::is_ascii_digit),
            Self::Glob(pieces) => pieces.iter().flatten().all(u8::is_ascii_digit),
            Self::Net(_) => false,
            Self::Range(_) => true,
            Self::Regex(regex) => regex.is_for_numbers(),
        }
    }

    #[inline]
    pub(crate) fn matches(&self, value: &[u8]) -> bool {
        match self {
            Self::Equal(known) => bytes_equal(known, value),
            Self::Glob(pieces) => glob_matches(pieces, value),
            Self::Net(net) => is_within(net, value),
            Self::Range(range) => range.matches(value),
            Self::Regex(regex) => regex.is_match(value),
        }
    }
}

/// Whether `value` consists of these pieces with anything between them. The first piece must be at
/// the beginning and the last at the end; each piece between them is taken where it occurs first.
/// The time is at most proportional to the product of the lengths.
#[cold]
fn glob_matches(pieces: &[Box<[u8]>], value: &[u8]) -> bool {
    let [first, middle @ .., last] = pieces else {
        return pieces.first().is_some_and(|only| **only == *value);
    };

    let Some(mut rest) = value.strip_prefix(&**first) else { return false };
    for piece in middle.iter().filter(|piece| !piece.is_empty()) {
        match rest.windows(piece.len()).position(|window| *window == **piece) {
            Some(at) => rest = &rest[at + piece.len()..],
            None => return false,
        }
    }

    rest.len() >= last.len() && rest.ends_with(last)
}

#[cold]
fn is_within(net: &IpNetwork, value: &[u8]) -> bool {
    net.matches(value)
}

impl Condition {
    /// Route sets of each clause that has some. A request must be in one of each.
    pub(crate) fn sets(&self) -> impl Iterator<Item = &BitSet> {
        self.clauses.iter().filter_map(|clause| match clause {
            Clause::Routes(sets) => Some(sets),
            _ => None,
        })
    }

    /// Limits of each clause that has some. One of each must be for the request.
    pub(crate) fn limits(&self) -> impl Iterator<Item = &BitSet> {
        self.clauses.iter().filter_map(|clause| match clause {
            Clause::Limits(limits) => Some(limits),
            _ => None,
        })
    }
}

impl Clause {
    /// Whether it fails only because a range meets a [malformed number](is_malformed_number).
    pub(in crate::runtime) fn has_malformed_number(&self, facts: &Facts<'_>) -> bool {
        let (Self::Attribute(slot, patterns) | Self::Claim(slot, patterns)) = self else {
            return false;
        };
        patterns.iter().any(|pattern| matches!(pattern, Pattern::Range(_)))
            && facts.value(*slot).is_some_and(|value| each_value(value).any(is_malformed_number))
            && !self.matches(facts)
    }

    /// Not inlined, though its callers are: inlined, it would load for each clause what only some
    /// kinds of clause need.
    #[inline(never)]
    pub(in crate::runtime) fn matches(&self, facts: &Facts<'_>) -> bool {
        let any =
            |patterns: &[Pattern], value| patterns.iter().any(|pattern| pattern.matches(value));

        match self {
            Self::Routes(sets) => facts.is_in(sets),
            Self::Tier(tiers) => facts.has_tier_in(tiers),
            Self::Method(patterns) => any(patterns, facts.method),
            Self::Path(patterns) => any(patterns, facts.path),
            Self::Attribute(slot, patterns) => {
                facts.value(*slot).is_some_and(|value| any(patterns, value))
            }
            Self::Address(slot, patterns) => facts.value(*slot).is_some_and(|value| {
                let mut text = [0; TEXT_BYTES];
                let usual = address::canonicalize(value, &mut text);
                patterns.iter().any(|pattern| {
                    pattern.matches(usual) || (usual != value && pattern.matches(value))
                })
            }),
            Self::Claim(slot, patterns) => facts
                .value(*slot)
                .is_some_and(|claim| each_value(claim).any(|value| any(patterns, value))),
            Self::Absent(slot) => facts.value(*slot).is_none(),
            Self::TierAbsent => !facts.specifies_tier,
            Self::Limits(limits) => facts.limits.is_some_and(|all| all.any_applies(limits, facts)),
        }
    }
}

impl Matcher {
    /// Whether it matches the request.
    #[inline]
    pub(crate) fn matches(&self, facts: &Facts<'_>) -> bool {
        facts.is_in(&self.sets)
            || self
                .conditions
                .iter()
                .any(|all| all.clauses.iter().all(|clause| clause.matches(facts)))
    }

    /// Whether it would match the request if that had a fitting address.
    pub(crate) fn matches_for_some_address(&self, facts: &Facts<'_>) -> bool {
        let may_hold =
            |clause: &Clause| matches!(clause, Clause::Address(..)) || clause.matches(facts);
        facts.is_in(&self.sets)
            || self.conditions.iter().any(|all| all.clauses.iter().all(may_hold))
    }

    /// Whether it matches no request at all.
    pub(crate) fn is_empty(&self) -> bool {
        self.conditions.is_empty() && self.sets.is_empty()
    }

    /// The number of its conditions and their clauses.
    pub(crate) fn entry_count(&self) -> usize {
        self.conditions.len() + self.clauses().count()
    }

    fn clauses(&self) -> impl Iterator<Item = &Clause> {
        self.conditions.iter().flat_map(|all| &all.clauses)
    }

    /// Attributes that it reads, by index or slot.
    pub(crate) fn attributes(&self) -> impl Iterator<Item = u16> {
        self.clauses().filter_map(|clause| match clause {
            Clause::Attribute(slot, _)
            | Clause::Address(slot, _)
            | Clause::Claim(slot, _)
            | Clause::Absent(slot) => Some(*slot),
            _ => None,
        })
    }

    /// Whether it compares the attribute in a slot, and only with numbers such as `200` or `2*`.
    pub(crate) fn expects_number(&self, slot: u16) -> bool {
        let patterns = self.clauses().flat_map(|clause| match clause {
            Clause::Attribute(clause_slot, patterns) if *clause_slot == slot => &patterns[..],
            _ => &[],
        });

        let mut patterns = patterns.peekable();
        patterns.peek().is_some() && patterns.all(Pattern::is_number)
    }

    /// Whether it reads the customer's tier.
    pub(crate) fn reads_tier(&self) -> bool {
        self.clauses().any(|clause| matches!(clause, Clause::Tier(_) | Clause::TierAbsent))
    }

    /// Whether it compares the method or the path themselves.
    pub(crate) fn reads_path(&self) -> bool {
        self.clauses().any(|clause| matches!(clause, Clause::Method(_) | Clause::Path(_)))
    }

    /// Whether it asks what other limits are for.
    pub(crate) fn reads_limits(&self) -> bool {
        self.conditions.iter().any(|all| all.limits().next().is_some())
    }

    /// All route sets that it names.
    pub(crate) fn all_sets(&self) -> impl Iterator<Item = RouteSetId> {
        let within = self.conditions.iter().flat_map(Condition::sets);
        core::iter::once(&self.sets).chain(within).flat_map(BitSet::ids)
    }

    /// Moves each attribute to its slot of a handle.
    pub(crate) fn remap_slots(&mut self, slot_of: impl Fn(u16) -> Option<u16>) {
        for clause in self.conditions.iter_mut().flat_map(|condition| &mut condition.clauses) {
            if let Clause::Attribute(slot, _)
            | Clause::Address(slot, _)
            | Clause::Claim(slot, _)
            | Clause::Absent(slot) = clause
            {
                *slot = slot_of(*slot).unwrap_or(NO_SLOT);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_is_a_value_a_glob_or_a_network() {
        for (pattern, holds, fails) in [
            ("session", &["session"][..], &["", "sessions", "Session"][..]),
            ("v*", &["v", "v1", "vv"], &["", "1v"]),
            ("*", &["", "x"], &[]),
            ("a*b*c", &["abc", "a--b--c", "abbc", "abcbc"], &["ab", "abcd", "xabc", "acb"]),
            ("*ab", &["ab", "xab", "abab"], &["abx", "a"]),
            ("aa*aa", &["aaaa", "aaxaa"], &["aaa", "aa"]),
            ("10.0.0.0/8", &["10.1.2.3", "::ffff:10.9.9.9"], &["11.0.0.1", "10", ""]),
            ("2001:db8::/32", &["2001:db8:1::7"], &["2001:db9::", "10.0.0.1"]),
        ] {
            let parsed = Pattern::parse(pattern);
            for value in holds {
                assert!(parsed.matches(value.as_bytes()), "{pattern} {value}");
            }
            for value in fails {
                assert!(!parsed.matches(value.as_bytes()), "{pattern} {value}");
            }
        }
    }
}
