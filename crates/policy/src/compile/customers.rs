//! Infers which parts of a limit's key identify a customer.
//!
//! Customers may be shown only their own counters. But `per = ["user"]` and `per = ["region"]` have
//! the same form, so the two must be told apart by names and declarations. An attribute identifies
//! a customer in exactly these cases:
//!
//! | attribute | condition |
//! | --- | --- |
//! | in `subject.account`, [`CUSTOMER_WORDS`] or [`CREDENTIAL_WORDS`], or the bearer token | always |
//! | in [`LIKELY_CREDENTIAL_WORDS`] | always, but only as a guess if `subject.account` lists other attributes instead |
//! | in [`GROUP_WORDS`] | groups are the API's only customers, and every key with a credential or group includes the attribute |
//! | any other | the API has none of the above, and the key includes every attribute that the API counts by |
//!
//! Networks and account attributes count as shared by many customers, whatever their names. So does
//! a host, unless it is the only entry of `subject.account`, and a name in [`SHARED_WORDS`], unless
//! `subject.account` lists it. The first row applies to `ip` only if it is the only entry of
//! `subject.account`.

use std::collections::BTreeSet;

use crate::runtime::address::IPV4_BITS;
use crate::runtime::entries::ENTRY_SUFFIX;
use crate::runtime::key::KeyPart;
use crate::text::attribute::{AttributeText, Origin};
use crate::text::document::{ApiText, LimitText};
use crate::text::tree::Text;

/// Names of attributes that identify a customer.
const CUSTOMER_WORDS: [&str; 9] =
    ["account", "caller", "clientid", "customer", "email", "member", "sub", "user", "username"];

/// Names of secrets that only one customer has.
const CREDENTIAL_WORDS: [&str; 5] = ["accesstoken", "apikey", "session", "sid", "xapikey"];

/// Names that often mean a credential, but can also mean an object's key or a coin.
const LIKELY_CREDENTIAL_WORDS: [&str; 2] = ["key", "token"];

/// Names that can mean either one customer with several credentials, or a pool that customers
/// share.
const GROUP_WORDS: [&str; 4] = ["org", "organization", "team", "tenant"];

/// Names of attributes whose values many customers share.
const SHARED_WORDS: [&str; 14] = [
    "backend",
    "country",
    "datacenter",
    "env",
    "environment",
    "language",
    "locale",
    "model",
    "plan",
    "provider",
    "region",
    "upstream",
    "version",
    "zone",
];

/// Built-in words of `per`, which never identify a customer.
const NOT_ATTRIBUTES: [&str; 6] = ["class", "endpoint", "method", "path", "route", "tier"];

/// The length of the IPv6 prefix that one customer typically has.
const CUSTOMER_IPV6_BITS: u8 = 64;

/// The attributes that identify a customer in one API.
pub(super) enum CustomerAttributes<'a> {
    /// Any one of `names` identifies a customer. `guessed` is the uncertain subset.
    Any { names: BTreeSet<&'a str>, guessed: BTreeSet<&'a str> },
    /// No attribute was recognized, so a customer is assumed to be the combination of all these.
    All(BTreeSet<&'a str>),
}

impl<'a> CustomerAttributes<'a> {
    pub(super) fn for_api(api: &'a ApiText) -> Self {
        let keys: Vec<BTreeSet<&str>> =
            api.limits.iter().map(|limit| attributes_in_key(api, limit)).collect();
        let counted: BTreeSet<&str> = keys.iter().flatten().copied().collect();
        let certain: BTreeSet<&str> =
            counted.iter().copied().filter(|name| identifies_caller(api, name)).collect();
        let likely: BTreeSet<&str> = counted
            .iter()
            .copied()
            .filter(|name| has_name_in(api, name, &LIKELY_CREDENTIAL_WORDS))
            .collect();
        let callers = &certain | &likely;
        let groups: BTreeSet<&str> =
            counted.iter().copied().filter(|name| has_name_in(api, name, &GROUP_WORDS)).collect();

        if callers.is_empty() && groups.is_empty() && api.identities.is_empty() {
            let unknown = counted.into_iter().filter(|name| !has_name_in(api, name, &SHARED_WORDS));
            return Self::All(unknown.collect());
        }

        let guessed = if api.identities.is_empty() { BTreeSet::new() } else { &likely - &certain };
        let has_other_customers = !api.identities.is_empty()
            || callers.iter().any(|name| has_name_in(api, name, &CUSTOMER_WORDS));
        if has_other_customers {
            return Self::Any { names: callers, guessed };
        }

        // With the keys `[org, api_key]` and `[org]`, the organization is a customer. With
        // `[api_key]` and `[org]`, it may be a shared pool.
        let mut groups_in_every_key = groups.clone();
        for key in &keys {
            if !key.is_disjoint(&callers) || !key.is_disjoint(&groups) {
                groups_in_every_key.retain(|group| key.contains(group));
            }
        }
        Self::Any { names: &callers | &groups_in_every_key, guessed }
    }

    /// Returns whether no part of the limit's key is certain to identify a customer.
    pub(super) fn is_guess(&self, limit: &LimitText) -> bool {
        let Self::Any { names, guessed } = self else { return true };
        let mut attributes = limit.per.iter().filter_map(attribute_of);
        !attributes.any(|name| names.contains(name) && !guessed.contains(name))
    }

    /// Returns the positions in `per`, the compiled key of `limit`, that identify the customer. The
    /// list is empty if customers may share the counter.
    pub(super) fn customer_parts(&self, limit: &LimitText, per: &[KeyPart]) -> Box<[usize]> {
        let (Self::Any { names, .. } | Self::All(names)) = self;
        let mut positions = Vec::new();
        let mut found = BTreeSet::new();
        for (position, (text, part)) in limit.per.iter().zip(per).enumerate() {
            let name = attribute_of(text).filter(|name| names.contains(name) && !is_network(part));
            if let Some(name) = name {
                positions.push(position);
                found.insert(name);
            }
        }

        match self {
            Self::All(_) if found.len() < names.len() => Box::default(),
            _ => positions.into(),
        }
    }
}

/// Returns the attributes in the limit's key, except those declared to be shared.
fn attributes_in_key<'a>(api: &ApiText, limit: &'a LimitText) -> BTreeSet<&'a str> {
    limit.per.iter().filter_map(attribute_of).filter(|name| !is_shared(api, name)).collect()
}

/// Returns whether the attribute's declaration implies that several customers have the same value.
fn is_shared(api: &ApiText, name: &str) -> bool {
    let Some(declared) = declaration(api, name) else { return false };
    let is_host = declared.origin == Some(Origin::Host);
    declared.is_account_attribute || (is_host && !is_only_identity(api, name))
}

/// Returns the attribute whose value a part of `per` counts by, such as `ip` for `ip/64`.
fn attribute_of(part: &Text) -> Option<&str> {
    let name = match part.value.split_once('/') {
        Some((_, ENTRY_SUFFIX)) => return None,
        Some((name, _bits)) => name,
        None => part.value.as_str(),
    };
    (!name.starts_with(':') && !NOT_ATTRIBUTES.contains(&name)).then_some(name)
}

/// Returns whether `part` is an address prefix that covers more than one customer.
fn is_network(part: &KeyPart) -> bool {
    matches!(part, KeyPart::Address { bits, .. } if bits.v4 < IPV4_BITS || bits.v6 < CUSTOMER_IPV6_BITS)
}

fn identifies_caller(api: &ApiText, name: &str) -> bool {
    // If there is another identity, requests from one address may belong to several accounts.
    if name == "ip" {
        return is_only_identity(api, name);
    }

    let origin = declaration(api, name).and_then(|declared| declared.origin.as_ref());
    api.identities.iter().any(|identity| identity.value == name)
        || origin == Some(&Origin::Bearer)
        || has_name_in(api, name, &CUSTOMER_WORDS)
        || has_name_in(api, name, &CREDENTIAL_WORDS)
}

fn is_only_identity(api: &ApiText, name: &str) -> bool {
    matches!(&api.identities[..], [only] if only.value == name)
}

/// Returns whether `words` has the attribute's name, or the name of the query parameter, cookie or
/// claim that it comes from. Ignores case, separators and a trailing `id`.
fn has_name_in(api: &ApiText, name: &str, words: &[&str]) -> bool {
    let source = match declaration(api, name).and_then(|declared| declared.origin.as_ref()) {
        Some(Origin::Query(source) | Origin::Cookie(source) | Origin::Claim(source)) => &**source,
        _ => name,
    };
    [name, source].into_iter().any(|text| {
        let word = text.replace(['_', '-', '.'], "").to_ascii_lowercase();
        words.contains(&&*word) || word.strip_suffix("id").is_some_and(|stem| words.contains(&stem))
    })
}

fn declaration<'a>(api: &'a ApiText, name: &str) -> Option<&'a AttributeText> {
    api.attributes.iter().find(|declared| declared.name.value == name)
}
