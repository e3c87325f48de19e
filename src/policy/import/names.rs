//! Makes valid names from the names of other rate limiters.

use alloc::borrow::Cow;

use crate::policy::maxima::NAME_BYTES_MAX;
use crate::policy::text::api::is_reserved;
use crate::policy::text::keys::is_name;
use crate::policy::text::matching::NOT_ATTRIBUTES;

/// Names that have another meaning in conditions and keys.
const KEPT: [&str; 3] = ["class", "route", "endpoint"];

/// The attribute for a key of an Envoy descriptor. `earlier` is the number of entries with the same
/// key before this one.
///
/// A valid name stays as it is. Otherwise `_` replaces each character that names cannot have, and
/// from the second entry on a number is appended. A name with another meaning here gets `_`
/// appended. The importer writes these names, and the Envoy frontend looks values up by them.
pub fn attribute_name(key: &str, earlier: usize) -> Cow<'_, str> {
    if KEPT.contains(&key) || NOT_ATTRIBUTES.contains(&key) {
        return attribute_name(&format!("{key}_"), earlier).into_owned().into();
    }
    if earlier == 0 && is_name(key) {
        return Cow::Borrowed(key);
    }
    let number = if earlier == 0 { String::new() } else { format!("_{}", earlier + 1) };
    Cow::Owned(valid_name(key, NAME_BYTES_MAX - number.len()) + &number)
}

/// Whether a policy of release 4ba7ea8 reads this key by this name: `tiers`, and not `tiers_`.
pub fn is_old_attribute_name(name: &str, key: &str) -> bool {
    name == key && NOT_ATTRIBUTES.contains(&key)
}

/// The API for an Envoy domain, by the same rules. Gateways make up domains such as
/// `default/gateway/http`, and their users cannot change them.
pub fn api_name(domain: &str) -> String {
    let name = valid_name(domain, NAME_BYTES_MAX);
    if is_reserved(&name) { name + "_" } else { name }
}

fn valid_name(text: &str, bytes_max: usize) -> String {
    let fine = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let mut name: String = text.chars().map(|c| if fine(c) { c } else { '_' }).collect();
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

    proptest! {
        #[test]
        fn every_key_becomes_a_valid_name(key in ".{0,100}", earlier in 0_usize..70) {
            prop_assert!(is_name(&attribute_name(&key, earlier)));
        }
    }
}
