//! Turns a request into charges. Start with [`resolve`], which runs for every check.

pub(crate) mod resolve;

pub(crate) mod facts;

pub(super) mod partly_known;

mod free;
