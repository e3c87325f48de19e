//! Maps Envoy's domains and descriptor keys to the names of APIs and attributes.
//!
//! Envoy allows arbitrary strings, but a policy does not. The Envoy frontend and the importer share
//! this mapping so that they agree on every name.

use alloc::borrow::Cow;

use crate::maxima::NAME_BYTES_MAX;
use crate::text::api::is_reserved;
use crate::text::matching::NOT_ATTRIBUTES;
use crate::text::table_reader::is_name;

/// Names that have a special meaning in conditions and keys.
const RESERVED: [&str; 3] = ["class", "route", "endpoint"];

/// Returns the attribute name for a descriptor key that has already occurred `earlier` times in its
/// descriptor.
///
/// Invalid characters become `_`, a reserved name gets a trailing `_`, and a repeated key gets a
/// number, starting with `_2`.
pub fn attribute_name(key: &str, earlier: usize) -> Cow<'_, str> {
    if RESERVED.contains(&key) || NOT_ATTRIBUTES.contains(&key) {
        return attribute_name(&format!("{key}_"), earlier).into_owned().into();
    }
    if earlier == 0 && is_name(key) {
        return Cow::Borrowed(key);
    }
    let number = if earlier == 0 { String::new() } else { format!("_{}", earlier + 1) };
    Cow::Owned(sanitize_name(key, NAME_BYTES_MAX - number.len()) + &number)
}

/// The attribute that holds a descriptor's keys, in order and comma-separated, so that a policy can
/// distinguish kinds of descriptors.
pub const DESCRIPTOR: &str = "descriptor";

/// Names that are also reserved in an API with plain keys.
const RESERVED_FROM_PLAIN: [&str; 5] = ["method", "path", "tier", "limit", DESCRIPTOR];

const ENTRY_PREFIX: &str = "entry_";

/// The attribute names of one descriptor's entries, in an API with plain keys.
///
/// Each entry has a positional name. It also has a name derived from its key, unless an earlier
/// entry has taken that name.
pub struct PlainNames<'a>(Vec<Cow<'a, str>>);

impl<'a> PlainNames<'a> {
    /// Derives the names from a descriptor's keys. Takes quadratic time in the number of keys.
    pub fn from_keys(keys: &[&'a str]) -> Self {
        let names = keys.iter().enumerate().map(|(position, key)| {
            let earlier = keys[..position].iter().filter(|other| *other == key).count();
            if RESERVED_FROM_PLAIN.contains(key) {
                attribute_name(&format!("{key}_"), earlier).into_owned().into()
            } else {
                attribute_name(key, earlier)
            }
        });
        Self(names.collect())
    }

    pub fn position_of(&self, attribute: &str) -> Option<usize> {
        match attribute.strip_prefix(ENTRY_PREFIX).and_then(|number| number.parse::<usize>().ok()) {
            Some(number) => number.checked_sub(1).filter(|position| *position < self.0.len()),
            None => self.0.iter().position(|name| name == attribute),
        }
    }

    /// Returns the name derived from the entry's key if it has one, and otherwise its positional
    /// name.
    pub fn name_of(&self, position: usize) -> String {
        let name = self.0.get(position).filter(|name| self.position_of(name) == Some(position));
        name.map_or_else(|| entry_name(position), ToString::to_string)
    }
}

/// Returns the positional name of an entry: `entry_1` for position 0.
pub fn entry_name(position: usize) -> String {
    format!("{ENTRY_PREFIX}{}", position + 1)
}

/// Returns the value of [`DESCRIPTOR`] in an API with plain keys. `%`, `,` and `*` in a key are
/// percent-encoded, so that a condition matches exactly one list of keys.
pub fn plain_descriptor<'a>(keys: impl IntoIterator<Item = &'a str>) -> String {
    let mut out = String::new();
    for (position, key) in keys.into_iter().enumerate() {
        if position > 0 {
            out.push(',');
        }
        for c in key.chars() {
            match c {
                '%' => out.push_str("%25"),
                '*' => out.push_str("%2A"),
                ',' => out.push_str("%2C"),
                c => out.push(c),
            }
        }
    }
    out
}

/// Returns whether the release with data format 2 used `name` for `key`. For example, that release
/// used `tiers` instead of `tiers_`.
pub fn is_legacy_attribute_name(name: &str, key: &str) -> bool {
    name == key && NOT_ATTRIBUTES.contains(&key)
}

/// Returns the API name for an Envoy domain. Gateways generate domains such as
/// `default/gateway/http`, which their users cannot change.
pub fn api_name(domain: &str) -> String {
    let name = sanitize_name(domain, NAME_BYTES_MAX);
    if is_reserved(&name) { name + "_" } else { name }
}

fn sanitize_name(text: &str, bytes_max: usize) -> String {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let mut name: String = text.chars().map(|c| if is_allowed(c) { c } else { '_' }).collect();
    if !name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') {
        name.insert(0, '_');
    }
    name.truncate(bytes_max);
    name
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn valid_names_stay_and_others_become_valid() {
        assert_eq!(attribute_name("remote_address", 0), "remote_address");
        assert_eq!(attribute_name("generic_key", 1), "generic_key_2");
        assert_eq!(attribute_name(":path", 0), "_path");
        assert_eq!(attribute_name("1.2", 0), "_1_2");
        assert_eq!(attribute_name("", 0), "_");
        assert_eq!(attribute_name("route", 0), "route_");
        assert_eq!(attribute_name("class", 1), "class__2");
        assert_eq!(attribute_name("tiers", 0), "tiers_");
    }

    #[test]
    fn each_plain_entry_has_a_name_of_its_own() {
        let names =
            PlainNames::from_keys(&["path", "path_", "a.b", "a_b", "entry_1", "path", "user"]);
        let found: Vec<String> = (0..7).map(|position| names.name_of(position)).collect();
        assert_eq!(found, ["path_", "entry_2", "a_b", "entry_4", "entry_5", "path__2", "user"]);
        for (position, name) in found.iter().enumerate() {
            assert_eq!(names.position_of(name), Some(position));
        }
        assert_eq!(["path", "entry_0", "entry_8"].map(|name| names.position_of(name)), [None; 3]);
        assert_eq!(plain_descriptor(["", "a,b", "c/*", "%2C"]), ",a%2Cb,c/%2A,%252C");
    }

    proptest! {
        #[test]
        fn every_key_becomes_a_valid_name(key in ".{0,100}", earlier in 0_usize..70) {
            prop_assert!(is_name(&attribute_name(&key, earlier)));
        }
    }
}
