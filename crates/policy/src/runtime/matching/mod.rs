//! Decides which limits, rules and table entries apply to a request.
//!
//! The router maps a method and path to route sets. Matchers combine route sets with conditions on
//! attributes, and are the building block of rules and of each limit's scope. Value tables select a
//! quota or a cost.

pub(crate) mod router;

pub(crate) mod regex;

pub(crate) mod matcher;

pub(crate) mod scope;

pub(crate) mod values;

pub(crate) mod rules;
