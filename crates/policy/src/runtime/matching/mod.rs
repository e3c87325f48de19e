//! Matches requests against routes and conditions, and selects the rules and values that apply.

pub(crate) mod router;

pub(crate) mod regex;

pub(crate) mod matcher;

pub(crate) mod scope;

pub(crate) mod values;

pub(crate) mod rules;
