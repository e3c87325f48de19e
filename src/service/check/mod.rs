//! Decides the requests of clients. It owns them from when a frontend has parsed them until it reads
//! their outcomes. It changes counters, but never the policy or an operator's records.
//!
//! A request passes through it in four steps:
//!
//! 1. **Collect** (`request.rs`). The frontend parses what it has read from a connection, and adds
//!    each request to [`Requests`](super::Requests).
//! 2. **Resolve** (`request/resolve.rs`). The policy says which counters each request charges, and
//!    how many units.
//! 3. **Decide**. `way.rs` chooses how each request is answered: by this node's table, from memory,
//!    or through the cluster's log. Requests for the log are sent as one group (`consensus.rs`), and a
//!    [`Round`](super::Round) waits until this node has performed it (`round.rs`). A
//!    [`Decider`](super::Decider) performs the rest, and counts all outcomes (`decide.rs`).
//! 4. **Answer** (`request/outcome.rs`). The frontend reads each
//!    [`ItemOutcome`](super::ItemOutcome), or the [`Problem`](super::Problem) that prevented a
//!    decision, and writes it in its protocol.
//!
//! The binary frontend does these steps itself. All others use a [`Batch`](super::Batch)
//! (`batch.rs`), which does steps 2 and 3 in one call. It can also hold the answer to a delayed
//! request (`hold.rs`).
//!
//! Commands and scripts of Redis limiters have no policy, and go to the store (`redis_requests.rs`).

pub(super) mod request;

mod way;

pub(super) mod decide;

pub(super) mod direct;

mod consensus;

pub(super) mod round;

pub(super) mod batch;

pub(super) mod hold;

pub(super) mod problem;

mod gate;

mod redis;

pub(super) mod redis_requests;

pub(super) mod wrong_tokens;
