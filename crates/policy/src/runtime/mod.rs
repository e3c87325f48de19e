//! Serves requests from the tables of a compiled policy.
//!
//! A `Handle` is one API or class. For each request, `resolve` finds the limits that apply,
//! `charge` computes each limit's charge, and `render` turns the engine's decision into an HTTP
//! reply. `explain` and `usage` serve operators' queries from the same tables.
//!
//! Each module imports only the modules listed above it.
//!
//! | module | contents |
//! | --- | --- |
//! | [`collections`] | data structures that are independent of policies |
//! | [`attributes`] | a request, its attributes and its account |
//! | [`matching`] | routes, conditions and rules |
//! | [`limit`] | one limit: its key, quota, cost, overrides and charge |
//! | [`templates`] | templates for reply headers and bodies |
//! | [`handle`] | the compiled tables of one API or class |
//! | [`resolving`] | from a call to its charges, and from a decision to its result |
//! | [`render`] | from a decision to its reply |
//! | [`inspect`] | operators' queries |
//! | [`billing`] | fallback chains, payments and totals, which a plain check does not need |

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

// Short paths for the rest of the crate.
pub(crate) use attributes::{address, identities, request, resolved};
pub(crate) use collections::{bit_set, bytes, trie};
pub(crate) use handle::{accounts, envoy, limits, meters, routing, slots, tiers};
pub(crate) use inspect::subject;
pub(crate) use limit::{
    calendar, capacity, charge, entries, key, key_scheme, name, no_share, overrides, pricing,
    scale, scratch, sum,
};
pub(crate) use matching::{matcher, regex, router, rules, scope, values};
pub(crate) use templates::{reply, template};
