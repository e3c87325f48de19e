//! Converts the attribute values that an override names into hashes of counter keys.
//!
//! The values must be normalized exactly as a request's are, or the override would never match. One
//! override can select several keys: with `per = ["account", "route"]`, `account=a1` selects one
//! for each route of the limit.

use core::cmp::Reverse;

use tollkeeper_engine::key::ValuesHash;

use crate::maxima::{KEY_ATTRIBUTES_MAX, OVERRIDE_COUNTERS_MAX};
use crate::path::normalize;
use crate::runtime::address::{self, IpNetwork, KEY_BYTES, TEXT_BYTES};
use crate::runtime::bytes::lossy_text;
use crate::runtime::entries::Entries;
use crate::runtime::handle::Handle;
use crate::runtime::key::{self, KeyPart, NetworkPart, attribute_in, matches_name};
use crate::runtime::limit::Limit;
use crate::runtime::subject::{HASH, parse_hash};

use super::error::OverrideError;

pub(super) struct HashedKey {
    pub(super) hash: ValuesHash,
    /// The key part that stands for all addresses of a network, if any.
    pub(super) network: Option<NetworkPart>,
}

/// Returns every key of `limit` that `key` selects. `key` has attributes and values, or only a
/// [`HASH`].
pub(super) fn hashed_keys(
    handle: &Handle,
    limit: &Limit,
    key: &[(&str, &[u8])],
) -> Result<Vec<HashedKey>, OverrideError> {
    if let [(HASH, text)] = key {
        let hash = limit.keys.values_hash([0, parse_hash(text)?]);
        return Ok(vec![HashedKey { hash, network: None }]);
    }

    let keys = override_keys(handle, limit, key)?.into_iter();
    Ok(keys.map(|key| HashedKey { hash: key.hash(limit), network: key.network }).collect())
}

type Value = Vec<u8>;

struct KeyValues {
    /// One value for each part of `per`.
    values: Vec<Value>,
    network: Option<NetworkPart>,
}

impl KeyValues {
    fn hash(&self, limit: &Limit) -> ValuesHash {
        let values: Vec<&[u8]> = self.values.iter().map(Vec::as_slice).collect();
        key::hash_values(&limit.keys.space, &values)
    }
}

struct GivenNetwork {
    network: IpNetwork,
    /// The index in the limit's `per`.
    position: usize,
    /// The index in the override's key.
    key_position: usize,
}

/// Returns the first part of `per` for which `key` gives a network, such as `10.0.0.0/8`.
fn find_network(limit: &Limit, key: &[(&str, &[u8])]) -> Option<GivenNetwork> {
    let mut parts = limit.keys.parts.iter().zip(&limit.keys.names).enumerate();
    parts.find_map(|(position, (part, name))| {
        let key_position = key.iter().position(|(known, _)| matches_name(name, known))?;
        let network = IpNetwork::parse(str::from_utf8(key[key_position].1).ok()?)?;
        let may_be_address = part.is_address() || matches!(part, KeyPart::Slot(_));
        may_be_address.then_some(GivenNetwork { network, position, key_position })
    })
}

/// Returns the values of every key that `key` selects. A network matches its addresses. Unless the
/// key part is an address prefix, it also matches its own text, which a gateway may send as the
/// value.
fn override_keys(
    handle: &Handle,
    limit: &Limit,
    key: &[(&str, &[u8])],
) -> Result<Vec<KeyValues>, OverrideError> {
    let Some(GivenNetwork { network, position, key_position }) = find_network(limit, key) else {
        return literal_keys(handle, limit, key);
    };

    let mut all = Vec::new();
    if let KeyPart::Address { bits, .. } = limit.keys.parts[position] {
        let prefix_max = if network.address.is_ipv4() { bits.v4 } else { bits.v6 };
        if network.prefix > prefix_max {
            return Err(OverrideError::NetworkTooNarrow {
                limit: limit.name.to_string(),
                attribute: limit.keys.names[position].to_string(),
            });
        }
    } else {
        all = literal_keys(handle, limit, key)?;
    }

    // Substitute an address for the network while the other parts are resolved.
    let mut key = key.to_vec();
    let stand_in = network.address.to_string();
    key[key_position].1 = stand_in.as_bytes();

    let part = NetworkPart { prefix: Reverse(network.prefix), position: position as u8 };
    for mut values in key_values(handle, limit, &key)? {
        values[position] =
            address::encode_key(network.address, part.bits(), &mut [0; KEY_BYTES]).to_vec();
        all.push(KeyValues { values, network: Some(part) });
    }
    Ok(all)
}

fn literal_keys(
    handle: &Handle,
    limit: &Limit,
    key: &[(&str, &[u8])],
) -> Result<Vec<KeyValues>, OverrideError> {
    let all = key_values(handle, limit, key)?.into_iter();
    Ok(all.map(|values| KeyValues { values, network: None }).collect())
}

/// Returns the Cartesian product of the values of all key parts.
fn key_values(
    handle: &Handle,
    limit: &Limit,
    key: &[(&str, &[u8])],
) -> Result<Vec<Vec<Value>>, OverrideError> {
    let names: Vec<&str> = limit.keys.names.iter().map(|name| &**name).collect();
    let unknown = key.iter().find(|(given, _)| !names.iter().any(|name| matches_name(name, given)));
    if let Some((odd, _)) = unknown {
        return Err(OverrideError::UnknownAttribute {
            limit: limit.name.to_string(),
            per: limit.keys.names.to_vec(),
            attribute: (*odd).to_owned(),
        });
    }

    debug_assert!(names.len() <= KEY_ATTRIBUTES_MAX);
    let mut all: Vec<Vec<Value>> = vec![Vec::new()];
    for (part, name) in limit.keys.parts.iter().zip(names) {
        let given =
            key.iter().find(|(known, _)| matches_name(name, known)).map(|(_, value)| *value);
        let values = values_of_part(handle, limit, part, name, given)?;
        if all.len() * values.len() > OVERRIDE_COUNTERS_MAX {
            return Err(OverrideError::TooManyCounters {
                limit: limit.name.to_string(),
                attribute: name.to_owned(),
            });
        }

        let mut longer = Vec::new();
        for front in &all {
            for value in &values {
                longer.push(front.iter().chain([value]).cloned().collect());
            }
        }
        all = longer;
    }
    Ok(all)
}

/// Returns the normalized value of one key part. A class, route or entry that is not given expands
/// to all its values.
fn values_of_part(
    handle: &Handle,
    limit: &Limit,
    part: &KeyPart,
    name: &str,
    given: Option<&[u8]>,
) -> Result<Vec<Value>, OverrideError> {
    let attribute = attribute_in(name);

    let values: Vec<Value> = match (part, given) {
        (KeyPart::Address { bits, .. }, Some(value)) => {
            let address = address::parse(value);
            let address = address
                .ok_or_else(|| OverrideError::NotAnAddress { attribute: name.to_owned() })?;
            vec![address::encode_key(address, *bits, &mut [0; KEY_BYTES]).to_vec()]
        }
        (KeyPart::Ip(_), Some(value)) => {
            vec![address::canonicalize(value, &mut [0; TEXT_BYTES]).to_vec()]
        }
        (KeyPart::Entry(entries), given) => {
            let normal = given.map(|value| handle.slots.normalize_value(attribute, value));
            entry_names(entries, name, normal.as_deref())?
        }
        (KeyPart::Endpoint, Some(value)) => vec![endpoint_of(handle, value)],
        (KeyPart::Method, Some(value)) => vec![handle.routing.normalize_method(value).to_vec()],
        (KeyPart::Path, Some(value)) => vec![normalize(value, &mut Vec::new()).to_vec()],
        (_, Some(value)) => {
            let normal = handle.slots.normalize_value(name, value).into_owned();
            // Only a host can fail to normalize.
            if handle
                .slots
                .declaration(name)
                .is_some_and(|declared| !declared.is_normalized(&normal))
            {
                return Err(OverrideError::NotAHost {
                    attribute: name.to_owned(),
                    value: lossy_text(value),
                });
            }
            vec![normal]
        }
        (KeyPart::Set(sets), None) => sets.iter().map(|(_, name)| name.to_vec()).collect(),
        (_, None) => {
            return Err(OverrideError::MissingAttribute {
                limit: limit.name.to_string(),
                per: limit.keys.names.to_vec(),
                attribute: name.to_owned(),
            });
        }
    };
    Ok(values)
}

/// Returns the given table entry, or all entries. Only an entry's exact name is accepted, so that a
/// policy change cannot move an override to another entry.
fn entry_names(
    entries: &Entries,
    attribute: &str,
    given: Option<&[u8]>,
) -> Result<Vec<Value>, OverrideError> {
    let all = entries.all();
    match given {
        None => Ok(all.into_iter().map(<[u8]>::to_vec).collect()),
        Some(value) if all.contains(&value) => Ok(vec![value.to_vec()]),
        Some(value) => Err(OverrideError::UnknownEntry {
            attribute: attribute.to_owned(),
            value: lossy_text(value),
            entries: all.into_iter().map(lossy_text).collect(),
        }),
    }
}

/// Returns the endpoint of a request written as `METHOD /path`.
fn endpoint_of(handle: &Handle, request: &[u8]) -> Vec<u8> {
    let space = request.iter().position(|byte| *byte == b' ').unwrap_or(0);
    let (method, path) = request.split_at(space);
    handle.routing.endpoint(method, path.trim_ascii())
}
