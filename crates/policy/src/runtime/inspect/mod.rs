//! Answers the queries of operators from the same tables as requests. No decision depends on it.

pub(crate) mod explain;

pub(crate) mod usage;

pub(crate) mod subject;

pub(crate) mod coverage;
