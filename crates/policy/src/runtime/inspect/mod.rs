//! Answers operators' queries: how a request is resolved, which counters a customer has, and which
//! limits never apply.
//!
//! Queries use the same compiled policy as requests. No decision depends on this module.

pub(crate) mod explain;

pub(crate) mod usage;

pub(crate) mod subject;

pub(crate) mod coverage;
