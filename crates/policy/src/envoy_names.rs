//! Makes valid names from Envoy's domains and descriptors. The importer and the frontend must agree
//! on them.

use alloc::borrow::Cow;

use crate::maxima::NAME_BYTES_MAX;
use crate::text::api::is_reserved;
use crate::text::matching::NOT_ATTRIBUTES;
use crate::text::table_reader::is_name;

/// Names that have another meaning in conditions and keys.
const RESERVED: [&str; 3] = ["class", "route", "endpoint"];

/// The attribute for a key of an Envoy descriptor. `earlier` is the number of entries with the same
/// key before this one.
///
/// A valid name stays as it is. Otherwise `_` replaces each character that names cannot have, and
/// from the second entry on a number is appended. A name with another meaning here gets `_`
/// appended. The importer writes these names, and the Envoy frontend looks values up by them.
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

/// The attribute with the keys of a descriptor in their order, with commas between. With it a
/// policy can tell the kinds of descriptors apart.
pub const DESCRIPTOR: &str = "descriptor";

/// Further names that a plain key does not get.
const RESERVED_FROM_PLAIN: [&str; 5] = ["method", "path", "tier", "limit", DESCRIPTOR];

/// Begins the name of an entry by its position: `entry_1`.
const ENTRY_PREFIX: &str = "entry_";

/// The attributes of a descriptor in an API with plain keys. An entry has two names: one by its
/// position, and one from its key, unless an earlier entry has that name.
pub struct PlainNames<'a>(Vec<Cow<'a, str>>);

impl<'a> PlainNames<'a> {
    /// The names for a descriptor with these keys. The time grows with the square of their number.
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

    /// The index of the entry that an attribute stands for.
    pub fn position_of(&self, attribute: &str) -> Option<usize> {
        match attribute.strip_prefix(ENTRY_PREFIX).and_then(|number| number.parse::<usize>().ok()) {
            Some(number) => number.checked_sub(1).filter(|position| *position < self.0.len()),
            None => self.0.iter().position(|name| name == attribute),
        }
    }

    /// The name from the key of the entry with this index, or else its name by position.
    pub fn name_of(&self, position: usize) -> String {
        let name = self.0.get(position).filter(|name| self.position_of(name) == Some(position));
        name.map_or_else(|| entry_name(position), ToString::to_string)
    }
}

/// The name by position of the entry with this index.
pub fn entry_name(position: usize) -> String {
    format!("{ENTRY_PREFIX}{}", position + 1)
}

/// The value of [`DESCRIPTOR`] in an API with plain keys. `,` and `*` in a key are escaped, so that
/// a condition matches one list of keys and no other.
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

/// Whether the release of format 2 reads this key by this name: `tiers`, and not `tiers_`.
pub fn is_legacy_attribute_name(name: &str, key: &str) -> bool {
    name == key && NOT_ATTRIBUTES.contains(&key)
}

/// The API for an Envoy domain, by the same rules. Gateways make up domains such as
/// `default/gateway/http`, and their users cannot change them.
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
