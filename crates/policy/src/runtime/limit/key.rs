//! The parts of a counter key, and how their values are hashed.

use core::cmp::Reverse;
use std::sync::Arc;

use tollkeeper_engine::key::{LimitSpace, ValuesHash};

use crate::maxima::{KEY_ATTRIBUTES_MAX, KEY_VALUE_BYTES_MAX};
use crate::runtime::attributes::address::{self, KEY_BYTES, KeyBits, TEXT_BYTES, UNKNOWN_ADDRESS};
use crate::runtime::attributes::request::{BadSlot, Facts, NO_SLOT, PATH_SLOT, ValueProblem};
use crate::runtime::collections::bit_set::has_bit;
use crate::runtime::matching::regex::Case;
use crate::runtime::matching::router::RouteSetId;
use crate::segment::Parameter;

use super::entries::Entries;

/// Route sets with their names, narrowest first.
pub(crate) type NamedSets = Arc<[(RouteSetId, Box<[u8]>)]>;

/// One element of a limit's `per`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum KeyPart {
    /// An attribute's value, verbatim.
    Slot(u16),
    /// The `ip` attribute, in canonical form if it is an address.
    Ip(u16),
    /// The network prefix of an address.
    Address {
        slot: u16,
        bits: KeyBits,
    },
    /// The name of the customer's tier. `slot` is that of the attribute `tier`.
    Tier {
        slot: u16,
    },
    /// The name of the entry that the request selects in a quota or cost table by an attribute.
    Entry(Box<Entries>),
    Method,
    Path,
    /// The method and the path, with ids replaced. See [`write_endpoint`].
    Endpoint,
    /// The name of the first of these classes or routes that the request is in.
    Set(NamedSets),
    /// A path parameter. The first of these routes that matches determines which.
    Segment(Arc<[(RouteSetId, Parameter)]>),
}

/// A key part that an override matches by network instead of by exact address. Longer prefixes sort
/// first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NetworkPart {
    pub(crate) prefix: Reverse<u8>,
    /// The part's index in the key.
    pub(crate) position: u8,
}

impl NetworkPart {
    pub(crate) const FIRST: Self = Self { prefix: Reverse(u8::MAX), position: 0 };

    pub(crate) fn bits(self) -> KeyBits {
        KeyBits { v4: self.prefix.0, v6: self.prefix.0 }
    }
}

/// The value of a route part if none of its route sets matches.
const NO_ROUTE: &[u8] = b"*";

impl KeyPart {
    /// Returns this part's value, before addresses are canonicalized.
    pub(crate) fn value<'a>(&'a self, facts: &Facts<'a>) -> Result<&'a [u8], BadSlot> {
        let is_in = |set: RouteSetId| has_bit(set, facts.matched);
        match self {
            Self::Slot(slot) | Self::Ip(slot) | Self::Address { slot, .. } => {
                let slot = *slot;
                match facts.value(slot) {
                    None => Err(BadSlot { slot, problem: ValueProblem::Missing }),
                    Some(UNKNOWN_ADDRESS) if matches!(self, Self::Ip(_)) => {
                        Err(BadSlot { slot, problem: ValueProblem::Invalid })
                    }
                    Some(value) => check_length(slot, value),
                }
            }
            Self::Tier { slot } => facts.tier_name.ok_or_else(|| facts.tier_problem(*slot)),
            Self::Entry(entries) => Ok(entries.name_for(facts)),
            Self::Method => Ok(facts.method),
            Self::Path => check_length(PATH_SLOT, facts.path),
            Self::Endpoint => check_length(PATH_SLOT, facts.endpoint),
            Self::Set(sets) => {
                let first = sets.iter().find(|(set, _)| is_in(*set));
                Ok(first.map_or(NO_ROUTE, |(_, name)| &**name))
            }
            Self::Segment(sets) => {
                let first = sets.iter().find(|(set, _)| is_in(*set));
                let segment = first.and_then(|(_, parameter)| parameter.value(facts.path));
                check_length(PATH_SLOT, segment.unwrap_or(NO_ROUTE))
            }
        }
    }

    pub(crate) fn is_address(&self) -> bool {
        matches!(self, Self::Address { .. } | Self::Ip(_))
    }

    pub(crate) fn canonical_value<'a>(
        &self,
        value: &'a [u8],
        out: &'a mut [u8; TEXT_BYTES],
    ) -> &'a [u8] {
        if self.is_address() { address::canonicalize(value, out) } else { value }
    }

    /// Returns why this part cannot be hashed, if it cannot.
    pub(crate) fn problem(&self, facts: &Facts<'_>) -> Option<BadSlot> {
        match (self.value(facts), self) {
            (Err(bad), _) => Some(bad),
            (Ok(value), Self::Address { slot, .. }) if address::parse(value).is_none() => {
                Some(BadSlot { slot: *slot, problem: ValueProblem::Invalid })
            }
            _ => None,
        }
    }

    pub(crate) fn entries(&self) -> Option<&Entries> {
        if let Self::Entry(entries) = self { Some(entries) } else { None }
    }

    pub(crate) fn slot(&self) -> Option<u16> {
        match self {
            Self::Slot(slot)
            | Self::Ip(slot)
            | Self::Address { slot, .. }
            | Self::Tier { slot } => Some(*slot),
            _ => None,
        }
    }

    pub(crate) fn sets(&self) -> Vec<RouteSetId> {
        match self {
            Self::Set(sets) => sets.iter().map(|(set, _)| *set).collect(),
            Self::Segment(sets) => sets.iter().map(|(set, _)| *set).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns whether the value is taken from the method or the path.
    pub(crate) fn reads_method_or_path(&self) -> bool {
        matches!(self, Self::Method | Self::Path | Self::Endpoint | Self::Segment(_))
    }

    pub(crate) fn remap_slot(&mut self, slot_of: impl Fn(u16) -> Option<u16>) {
        if let Self::Entry(entries) = self {
            entries.slot = slot_of(entries.slot).unwrap_or(NO_SLOT);
            entries.names.remap_slots(&slot_of);
        }
        if let Self::Slot(slot)
        | Self::Ip(slot)
        | Self::Address { slot, .. }
        | Self::Tier { slot } = self
        {
            *slot = slot_of(*slot).unwrap_or(NO_SLOT);
        }
    }
}

#[inline]
fn check_length(slot: u16, value: &[u8]) -> Result<&[u8], BadSlot> {
    if value.len() > KEY_VALUE_BYTES_MAX {
        let problem = ValueProblem::TooLong { bytes: value.len(), bytes_max: KEY_VALUE_BYTES_MAX };
        return Err(BadSlot { slot, problem });
    }
    Ok(value)
}

/// Returns the attribute of a `per` element, such as `ip` for `ip/24`.
pub(crate) fn attribute_in(entry: &str) -> &str {
    entry.split('/').next().unwrap_or_default()
}

/// Replaces `out` with an endpoint such as `GET /users/:id/posts`. `path` must be normalized.
pub(crate) fn write_endpoint(method: &[u8], path: &[u8], case: Case, out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(method);
    out.push(b' ');
    for segment in path.strip_prefix(b"/").unwrap_or(path).split(|byte| *byte == b'/') {
        out.push(b'/');
        out.extend_from_slice(if looks_like_id(segment) { b":id" } else { segment });
    }

    if case == Case::Insensitive {
        // Percent escapes stay in upper case, so that a lower-case path has the same key under
        // either setting.
        for (index, part) in out[method.len()..].split_mut(|byte| *byte == b'%').enumerate() {
            let escaped = if index == 0 { 0 } else { part.len().min(2) };
            part[escaped..].make_ascii_lowercase();
        }
    }
}

/// Returns true for segments such as `7`, `2024-05-03`, `ABC-12`, a UUID or a token, and false for
/// words and versions.
fn looks_like_id(segment: &[u8]) -> bool {
    let digits = segment.iter().filter(|byte| byte.is_ascii_digit()).count();
    let number = segment.rsplit(|byte| *byte == b'-').next().unwrap_or_default();
    let is_numbered = !number.is_empty() && number.iter().all(u8::is_ascii_digit);
    let is_mostly_digits = digits > segment.len() / 2;
    let is_long_code = digits > 0 && segment.len() >= ID_BYTES_MIN;

    is_mostly_digits || is_long_code || is_numbered
}

/// A path segment of at least this length counts as an id if it contains a digit.
const ID_BYTES_MIN: usize = 16;

/// Hashes the values of `parts`. Returns `None` if a value is missing or invalid.
#[inline(always)]
pub(crate) fn hash_parts(
    space: &LimitSpace,
    parts: &[KeyPart],
    facts: &Facts<'_>,
) -> Option<ValuesHash> {
    // Most keys have one value, for which the loop would cost more than the hash.
    if let [KeyPart::Slot(slot)] = *parts {
        let value = facts.value(slot).filter(|value| value.len() <= KEY_VALUE_BYTES_MAX)?;
        return Some(space.hash_one(value));
    }
    hash_parts_general(space, parts, facts, None)
}

/// Hashes any key. With `network`, the address at that position is first masked to the network's
/// prefix.
#[inline(never)]
pub(super) fn hash_parts_general(
    space: &LimitSpace,
    parts: &[KeyPart],
    facts: &Facts<'_>,
    network: Option<NetworkPart>,
) -> Option<ValuesHash> {
    let mut values: [&[u8]; KEY_ATTRIBUTES_MAX] = [&[]; KEY_ATTRIBUTES_MAX];
    for (part, value) in parts.iter().zip(&mut values) {
        *value = part.value(facts).ok()?;
    }

    // Few keys have addresses, so only those pay for the buffers.
    if parts.iter().any(KeyPart::is_address) || network.is_some() {
        return hash_with_addresses(space, parts, values, network);
    }
    Some(hash_values(space, values.get(..parts.len())?))
}

fn hash_with_addresses(
    space: &LimitSpace,
    parts: &[KeyPart],
    found: [&[u8]; KEY_ATTRIBUTES_MAX],
    network: Option<NetworkPart>,
) -> Option<ValuesHash> {
    let mut addresses = [[0; TEXT_BYTES]; KEY_ATTRIBUTES_MAX];
    let mut values: [&[u8]; KEY_ATTRIBUTES_MAX] = found;
    for (((part, value), bytes), position) in
        parts.iter().zip(&mut values).zip(&mut addresses).zip(0..)
    {
        let part_bits = if let KeyPart::Address { bits, .. } = part { Some(*bits) } else { None };
        let network_bits =
            network.filter(|network| network.position == position).map(NetworkPart::bits);
        if let Some(bits) = network_bits.or(part_bits) {
            let bytes = bytes.first_chunk_mut::<KEY_BYTES>()?;
            *value = address::encode_key(address::parse(value)?, bits, bytes);
        } else if let KeyPart::Ip(_) = part {
            *value = address::canonicalize(value, bytes);
        }
    }
    Some(hash_values(space, values.get(..parts.len())?))
}

/// Hashes values that are already in canonical form.
#[inline]
pub(crate) fn hash_values(space: &LimitSpace, values: &[&[u8]]) -> ValuesHash {
    match values {
        // All keys of a limit have the same number of values, so a single value needs no length
        // prefix.
        [value] => space.hash_one(value),
        values => space.hash_values(values.iter().copied()),
    }
}

/// Returns whether `name` is the `per` element `part`, or its attribute.
pub(crate) fn matches_name(part: &str, name: &str) -> bool {
    part == name || part.split_once('/').is_some_and(|(attribute, _)| attribute == name)
}
