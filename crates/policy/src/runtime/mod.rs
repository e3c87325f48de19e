//! Answers requests from the tables that a policy was compiled to.
//!
//! A `Handle` is one API or class. For each request, `resolve` finds the limits that apply,
//! `charge` computes what each of them charges, and `render` writes the HTTP reply to the engine's
//! decision. `explain` and `usage` answer people from the same tables.
//!
//! Each module below imports only those above it.
//!
//! | module | contents |
//! | --- | --- |
//! | [`collections`] | data structures that know nothing about policies |
//! | [`attributes`] | a request, its attributes and its account |
//! | [`matching`] | routes, conditions and rules |
//! | [`limit`] | one limit: its key, quota, cost, overrides and charge |
//! | [`templates`] | templates for the headers and bodies of replies |
//! | [`handle`] | the compiled tables of one API or class |
//! | [`resolving`] | from a request to its charges |
//! | [`render`] | from a decision to its reply |
//! | [`inspect`] | queries of operators |
//! | [`billing`] | chains, payments and totals, which a plain rate-limit check does not need |

pub(crate) mod collections;

pub(crate) mod attributes;

pub(crate) mod matching;

pub(crate) mod limit;

pub(crate) mod templates;

pub(crate) mod handle;

pub(crate) mod resolving;

pub(crate) mod render;

pub(crate) mod inspect;

pub(crate) mod billing;

// The modules that the rest of the crate uses.
pub(crate) use attributes::{address, identities, request, resolved};
pub(crate) use collections::{bit_set, bytes, trie};
pub(crate) use handle::{
    accounts, envoy, limits, meters, prepared, route_index, routing, single_limit, slots, tiers,
};
pub(crate) use inspect::subject;
pub(crate) use limit::{
    calendar, capacity, charge, entries, key, key_scheme, name, no_share, overrides, pricing,
    scale, scratch, sum,
};
pub(crate) use matching::{matcher, regex, router, rules, scope, values};
pub(crate) use templates::{reply, template};
