//! Answers requests from the tables that a policy was compiled to.
//!
//! A `Handle` is one API or class. For each request, `resolve` finds the limits that apply,
//! `charge` computes what each of them charges, and `render` writes the HTTP reply to the engine's
//! decision. `explain` and `usage` answer people from the same tables.
//!
//! Within this folder, each group of modules below imports only itself and the groups above it.

// One request, and the parts of a limit that look at it.
pub(crate) mod address;
pub(crate) mod bytes;
pub(crate) mod calendar;
pub(crate) mod carried;
mod customer;
pub(crate) mod declared;
pub(crate) mod entries;
pub(crate) mod identities;
pub(crate) mod key;
pub(crate) mod matcher;
pub(crate) mod regex;
pub(crate) mod request;
pub(crate) mod router;
pub(crate) mod scale;
pub(crate) mod sum;
mod transition;
pub(crate) mod trie;
pub(crate) mod values;

// Limits, and their overrides.
pub(crate) mod answer;
pub(crate) mod charge;
pub(crate) mod limit;
pub(crate) mod name;

pub(crate) mod overrides;
pub(crate) mod prepared;
pub(crate) mod route_index;
pub(crate) mod single_limit;

// Answers.
mod escape;
mod quantities;
pub(crate) mod reply;
pub(crate) mod structured;
pub(crate) mod template;

// Handles, and the queries that they answer.
mod attributes;
mod chains;

mod delay;
mod descriptors;
pub(crate) mod explain;
mod facts;
mod free;
mod half_route;
pub(crate) mod handle;
mod kept;
pub(crate) mod liveness;
mod partial;
mod partly_known;
mod payments;
pub(crate) mod render;
pub(crate) mod reserve;
pub(crate) mod resolve;
pub(crate) mod roles;
pub(crate) mod running;
pub(crate) mod subject;
pub(crate) mod usage;
