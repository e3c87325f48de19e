//! Turns a request into charges. Start with [`resolve`], which runs for every check.

pub(crate) mod resolve;

pub(crate) mod facts;

pub(super) mod partial_request;

mod zero_cost;
