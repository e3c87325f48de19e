//! Predicates over requests, as used by a limit's `on` and `except` and a rule's `when` and
//! `unless`.
//!
//! A matcher is in disjunctive normal form: it matches if any of its conditions holds, and a
//! condition holds if all of its clauses do.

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

/// A disjunction of route sets and conditions. An empty matcher matches nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Matcher {
    /// The route sets that match without any further condition.
    pub(crate) sets: BitSet,
    pub(crate) conditions: Box<[Condition]>,
}

/// A conjunction of clauses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Condition {
    pub(crate) clauses: Box<[Clause]>,
}

/// A test of one property of a request. A `u16` is an attribute's slot. A list of patterns matches
/// if any of the patterns does, and is shared between handles.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Clause {
    /// The request is in one of these route sets.
    Routes(BitSet),
    /// The request has one of these tiers.
    Tier(BitSet),
    Method(Arc<[Pattern]>),
    Path(Arc<[Pattern]>),
    Attribute(u16, Arc<[Pattern]>),
    /// An IP address, which may match in canonical form or as it was sent.
    Address(u16, Arc<[Pattern]>),
    /// A token claim. If the claim is a list, one of its values must match.
    Claim(u16, Arc<[Pattern]>),
    Absent(u16),
    /// Neither the request nor its account specifies a tier. The default tier does not count.
    TierAbsent,
    /// One of these limits, identified by `Limit::number`, applies to the request. Those limits
    /// have no `Limits` clause themselves.
    Limits(BitSet),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Pattern {
    Equal(Box<[u8]>),
    /// The literal pieces around each `*`.
    Glob(Box<[Box<[u8]>]>),
    Net(IpNetwork),
    Range(NumberRange),
    Regex(Arc<Regex>),
}

impl Pattern {
    /// Parses a glob, an IP address or network, or else a literal. An address becomes a single-host
    /// network, because requests may write an IPv4 address in IPv6 form.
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

    /// Parses a glob or a literal, without recognizing addresses.
    pub(crate) fn from_text(text: &str) -> Self {
        if text.contains('*') { Self::parse(text) } else { Self::Equal(text.as_bytes().into()) }
    }

    /// Returns true only if no value can match both patterns. False may mean unknown.
    pub(crate) fn is_disjoint(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Equal(one), Self::Equal(other)) => one != other,
            (Self::Range(one), Self::Range(other)) => one.max < other.min || other.max < one.min,
            _ => false,
        }
    }

    /// Returns whether this is a regular expression that matches `HEAD` but not `GET`.
    pub(crate) fn is_regex_for_head(&self) -> bool {
        matches!(self, Self::Regex(_)) && self.matches(b"HEAD") && !self.matches(b"GET")
    }

    /// Returns whether the pattern appears to be meant for numbers only.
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

/// Returns whether `value` consists of `pieces` with any text between them. The worst-case time is
/// proportional to the product of the lengths.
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
    /// Returns the route sets of each `Routes` clause. A request must be in one set from every
    /// clause.
    pub(crate) fn sets(&self) -> impl Iterator<Item = &BitSet> {
        self.clauses.iter().filter_map(|clause| match clause {
            Clause::Routes(sets) => Some(sets),
            _ => None,
        })
    }

    /// Returns the limits of each `Limits` clause. One limit from every clause must apply.
    pub(crate) fn limits(&self) -> impl Iterator<Item = &BitSet> {
        self.clauses.iter().filter_map(|clause| match clause {
            Clause::Limits(limits) => Some(limits),
            _ => None,
        })
    }
}

impl Clause {
    /// Returns whether the clause fails to match while comparing a non-numeric value with a range.
    pub(in crate::runtime) fn has_malformed_number(&self, facts: &Facts<'_>) -> bool {
        let (Self::Attribute(slot, patterns) | Self::Claim(slot, patterns)) = self else {
            return false;
        };
        patterns.iter().any(|pattern| matches!(pattern, Pattern::Range(_)))
            && facts.value(*slot).is_some_and(|value| each_value(value).any(is_malformed_number))
            && !self.matches(facts)
    }

    // Inlining would load, for every clause, data that only some kinds of clause need.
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
                let canonical = address::canonicalize(value, &mut text);
                patterns.iter().any(|pattern| {
                    pattern.matches(canonical) || (canonical != value && pattern.matches(value))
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
    #[inline]
    pub(crate) fn matches(&self, facts: &Facts<'_>) -> bool {
        facts.is_in(&self.sets)
            || self
                .conditions
                .iter()
                .any(|all| all.clauses.iter().all(|clause| clause.matches(facts)))
    }

    /// Returns whether the request would match if every address clause held.
    pub(crate) fn matches_for_some_address(&self, facts: &Facts<'_>) -> bool {
        let may_hold =
            |clause: &Clause| matches!(clause, Clause::Address(..)) || clause.matches(facts);
        facts.is_in(&self.sets)
            || self.conditions.iter().any(|all| all.clauses.iter().all(may_hold))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.conditions.is_empty() && self.sets.is_empty()
    }

    /// Returns the total number of conditions and clauses.
    pub(crate) fn entry_count(&self) -> usize {
        self.conditions.len() + self.clauses().count()
    }

    fn clauses(&self) -> impl Iterator<Item = &Clause> {
        self.conditions.iter().flat_map(|all| &all.clauses)
    }

    /// Returns the attributes that the clauses read: indexes in the API before
    /// [`Self::remap_slots`], and slots afterwards.
    pub(crate) fn attributes(&self) -> impl Iterator<Item = u16> {
        self.clauses().filter_map(|clause| match clause {
            Clause::Attribute(slot, _)
            | Clause::Address(slot, _)
            | Clause::Claim(slot, _)
            | Clause::Absent(slot) => Some(*slot),
            _ => None,
        })
    }

    /// Returns whether the matcher compares `slot`, and only with numeric patterns such as `200` or
    /// `2*`.
    pub(crate) fn expects_number(&self, slot: u16) -> bool {
        let patterns = self.clauses().flat_map(|clause| match clause {
            Clause::Attribute(clause_slot, patterns) if *clause_slot == slot => &patterns[..],
            _ => &[],
        });

        let mut patterns = patterns.peekable();
        patterns.peek().is_some() && patterns.all(Pattern::is_number)
    }

    pub(crate) fn reads_tier(&self) -> bool {
        self.clauses().any(|clause| matches!(clause, Clause::Tier(_) | Clause::TierAbsent))
    }

    /// Returns whether a clause tests the method or the path directly, rather than through a route
    /// set.
    pub(crate) fn reads_method_or_path(&self) -> bool {
        self.clauses().any(|clause| matches!(clause, Clause::Method(_) | Clause::Path(_)))
    }

    pub(crate) fn reads_limits(&self) -> bool {
        self.conditions.iter().any(|all| all.limits().next().is_some())
    }

    pub(crate) fn all_sets(&self) -> impl Iterator<Item = RouteSetId> {
        let within = self.conditions.iter().flat_map(Condition::sets);
        core::iter::once(&self.sets).chain(within).flat_map(BitSet::ids)
    }

    /// Replaces each attribute's index in the API with its slot in a handle. An attribute without a
    /// slot is absent from every request.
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
