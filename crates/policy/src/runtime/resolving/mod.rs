//! Resolves a request into the charges that the engine decides.
//!
//! The engine knows only keys, quotas and costs, so a request is resolved before it reaches the
//! Raft log. Resolving derives the request's facts (route sets, account and tier), evaluates the
//! rules, and builds a charge for each limit that applies. The entry points are in [`call`].

pub(crate) mod call;

pub(crate) mod resolve;

pub(crate) mod amendment;

pub(crate) mod request_rate;

pub(crate) mod facts;

pub(super) mod partial_request;

mod allow_override;

mod zero_cost;

mod block_end;
