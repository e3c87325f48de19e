//! Answers requests from the tables that a policy was compiled to.
//!
//! A `Handle` is one API or class. For each request, `resolve` finds the limits that apply,
//! `charge` computes what each of them charges, and `render` writes the HTTP reply to the engine's
//! decision. `explain` and `usage` answer people from the same tables.
//!
//! Within this folder, each group of modules below imports only itself and the groups above it.

// One request, and the parts of a limit that look at it.
pub(crate) mod address;
pub(crate) mod bit_set;
pub(crate) mod bytes;
pub(crate) mod calendar;
pub(crate) mod carried;
pub(crate) mod declared;
pub(crate) mod entries;
pub(crate) mod identities;
pub(crate) mod key;
pub(crate) mod matcher;
pub(crate) mod regex;
pub(crate) mod request;
pub(crate) mod resolved;
pub(crate) mod router;
pub(crate) mod scale;
pub(crate) mod scratch;
pub(crate) mod sum;
mod transition;
pub(crate) mod trie;
pub(crate) mod values;

// A limit, its overrides and its charge.
pub(crate) mod answer;
pub(crate) mod capacity;
pub(crate) mod charge;
pub(crate) mod key_scheme;
pub(crate) mod limit;
pub(crate) mod overrides;
pub(crate) mod pricing;
pub(crate) mod scope;

// Templates of replies.
mod escape;
mod quantities;
pub(crate) mod reply;
pub(crate) mod structured;
pub(crate) mod template;

// A handle and its parts.
pub(crate) mod accounts;
mod deref_to_slice;
pub(crate) mod envoy;
pub(crate) mod handle;
pub(crate) mod limits;
pub(crate) mod meters;
pub(crate) mod prepared;
pub(crate) mod route_index;
pub(crate) mod routing;
pub(crate) mod rules;
pub(crate) mod single_limit;
pub(crate) mod slots;
pub(crate) mod tiers;

// From a request to its charges and its reply.
mod attributes;
mod chains;
mod descriptors;
pub(crate) mod facts;
mod free;
mod half_route;
pub(crate) mod name;
mod partly_known;
mod payments;
mod plain;
mod problems;
pub(crate) mod render;
pub(crate) mod report;
pub(crate) mod reserve;
pub(crate) mod resolve;
mod totals;

// What operators ask a handle.
mod customer;
pub(crate) mod denying_rules;
pub(crate) mod explain;
pub(crate) mod liveness;
pub(crate) mod roles;
pub(crate) mod running;
pub(crate) mod subject;
pub(crate) mod usage;
