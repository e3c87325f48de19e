//! Describes a policy to operators: what it contains, how it differs from another policy, and which
//! requests exercise it.
//!
//! Each API is first converted to a *page*: a list of entries (limits, rules, classes, headers),
//! each with its settings as text. `show` prints pages and `diff` compares them, so the two cover
//! the same settings.

pub(crate) mod entry;
mod header_entry;
mod limit_entry;
mod page;

pub(crate) mod attribute_changes;
pub(crate) mod diff;
pub(crate) mod example_requests;
mod show;
