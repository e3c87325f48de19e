//! Finds the parts of keys that name a customer. Customers are shown only counters with such a
//! part.
//!
//! `per = ["user"]` and `per = ["region"]` have the same form, so the policy's words must tell them
//! apart. An attribute names a customer in these cases, and in no other:
//!
//! | the attribute | if |
//! | --- | --- |
//! | one of `subject.account`, the bearer token, or one of [`CUSTOMER_WORDS`] or [`CREDENTIAL_WORDS`] | always |
//! | one of [`LIKELY_CREDENTIAL_WORDS`] | always, but it is a guess if `subject.account` lists only others |
//! | one of [`GROUP_WORDS`] | the API has no other customers than groups, and each key with a credential or a group has it |
//! | any other | the API has none of the above, and the key has all attributes that it counts by |
//!
//! Many customers share a host, a network and an attribute of accounts, whatever these are called.
//! They also share one of [`SHARED_WORDS`], unless `subject.account` lists it.

use std::collections::BTreeSet;

use crate::runtime::address::IPV4_BITS;
use crate::runtime::entries::ENTRY_SUFFIX;
use crate::runtime::key::KeyPart;
use crate::text::attribute::{AttributeText, Origin};
use crate::text::document::{ApiText, LimitText};
use crate::text::tree::Text;

/// Usual words for a customer.
const CUSTOMER_WORDS: [&str; 9] =
    ["account", "caller", "clientid", "customer", "email", "member", "sub", "user", "username"];

/// Usual words for a secret that only one customer has.
const CREDENTIAL_WORDS: [&str; 5] = ["accesstoken", "apikey", "session", "sid", "xapikey"];

/// Usual words for such a secret, and also for other things: the key of an object, or a coin.
const LIKELY_CREDENTIAL_WORDS: [&str; 2] = ["key", "token"];

/// Usual words for a customer that has several credentials, and also for a pool that customers
/// share.
const GROUP_WORDS: [&str; 4] = ["org", "organization", "team", "tenant"];

/// Usual words for something that many customers have in common.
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

/// Entries of `per` that describe the request or the plan.
const NOT_ATTRIBUTES: [&str; 6] = ["class", "endpoint", "method", "path", "route", "tier"];

/// One customer usually has all IPv6 addresses with so many equal bits.
const CUSTOMER_IPV6_BITS: u8 = 64;

/// The attributes by which an API tells its customers apart.
pub(super) enum CustomerAttributes<'a> {
    /// Each of `names` names a customer. For those in `guessed`, the policy gives reason for doubt.
    Any { names: BTreeSet<&'a str>, guessed: BTreeSet<&'a str> },
    /// Nothing says which of these does, so only all of them together are sure to.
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
        // `[api_key]` and `[org]` it may be a pool that customers share.
        let mut groups_in_every_key = groups.clone();
        for key in &keys {
            if !key.is_disjoint(&callers) || !key.is_disjoint(&groups) {
                groups_in_every_key.retain(|group| key.contains(group));
            }
        }
        Self::Any { names: &callers | &groups_in_every_key, guessed }
    }

    /// Whether no part of a limit's key is sure to name a customer.
    pub(super) fn is_guess(&self, limit: &LimitText) -> bool {
        let Self::Any { names, guessed } = self else { return true };
        let mut attributes = limit.per.iter().filter_map(attribute_of);
        !attributes.any(|name| names.contains(name) && !guessed.contains(name))
    }

    /// The positions of the parts that name a customer. `per` is the compiled key of `limit`.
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

/// The attributes in a key, except those that customers are known to share.
fn attributes_in_key<'a>(api: &ApiText, limit: &'a LimitText) -> BTreeSet<&'a str> {
    limit.per.iter().filter_map(attribute_of).filter(|name| !is_shared(api, name)).collect()
}

fn is_shared(api: &ApiText, name: &str) -> bool {
    let Some(declared) = declaration(api, name) else { return false };
    let is_host = declared.origin == Some(Origin::Host);
    declared.is_account_attribute || (is_host && !is_only_identity(api, name))
}

/// The attribute whose value is in an entry of `per`: `ip` for `ip/64`.
fn attribute_of(part: &Text) -> Option<&str> {
    let name = match part.value.split_once('/') {
        Some((_, ENTRY_SUFFIX)) => return None,
        Some((name, _bits)) => name,
        None => part.value.as_str(),
    };
    (!name.starts_with(':') && !NOT_ATTRIBUTES.contains(&name)).then_some(name)
}

fn is_network(part: &KeyPart) -> bool {
    matches!(part, KeyPart::Address { bits, .. } if bits.v4 < IPV4_BITS || bits.v6 < CUSTOMER_IPV6_BITS)
}

fn identifies_caller(api: &ApiText, name: &str) -> bool {
    // Beside another identity, requests from one address may belong to several accounts.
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

/// Whether an attribute, or its parameter, cookie or claim, is called by one of these words. Case,
/// separators and `id` at the end make no difference.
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
