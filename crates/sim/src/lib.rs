//! Simulates a whole cluster in one thread. Each node runs its real code, from the proposals down
//! to the bytes of its log. Network, disks and clocks are simulated. Everything random comes from
//! one seed, so the same seed gives the same run, event by event.
//!
//! A run has two phases. In the first, things go wrong: the network is slow, loses data or is cut;
//! nodes lose power, and with it all data that was not synced; nodes stand still; wall clocks are
//! set; disks fail. In the second phase all faults end, and every node must decide again. Only a
//! firewall that lets nobody connect to one of the nodes may stay. `invariants` has one file for
//! each thing that must always hold. A run is void if a planned fault did not happen, and never
//! because of a violation. `situations` builds what seeds reach only by luck.
//!
//! A run *with shares* also has limits that are answered from memory, with `customers` of their own
//! and some more faults. One in four of these runs has only mild faults, and must hold more.
//!
//! A run *with outages* has `callers` of the product's service in place of the clients, and longer
//! faults. They get local answers.
//!
//! A run *with totals* has `payers` in their place, whose limits have `keep` or are links of a
//! chain.
//!
//! A run *with plans* has `subscribers`, who use a split chain and buy credits for it. A calculator
//! that is never told an estimate judges their bills after each answer.
//!
//! A run *with early replies* has `writers`, which are connections of Redis clients.
//!
//! `seats` has runs of its own, in which a node loses its disk and replaces itself.
//!
//! ```text
//! cargo test -p tollkeeper-sim                             # a few seeds
//! TOLLKEEPER_SIM_SEEDS=1000 .ci/long campaign shares outages totals bills plans seats  # many, in an optimized build
//! TOLLKEEPER_SIM_SEED=7 cargo test -p tollkeeper-sim tests::seeds -- --nocapture    # with its trace
//! ```
//!
//! Each node has a tokio runtime with a paused clock. The world advances the runtimes by one
//! millisecond each, in random order. When a node loses power, its runtime is dropped with all
//! tasks. The network is our own, behind `cluster::peer::Net`, and not that of the crate turmoil.
//! turmoil does not resend lost data, so one loss would end a connection, where TCP is only late.
//! It also cannot pause a node while the clock goes on.
//!
//! The whole crate is a test, so the program has none of it. It uses the other crates as a node
//! does, with the small thresholds of `tuning`.

#![cfg(test)]

mod clients;
mod fallback_clients;
mod ledger_clients;

mod clock;
mod consensus;
mod early_leaders;
mod faults;
mod history;
mod host;
mod invariants;
mod limits;
mod network;
mod node;
mod pricing;
mod random;
mod redis;
mod reservation_clients;
mod rogue_peer;
mod self_replacement;
mod share_clients;
mod share_limits;
mod situations;
mod subscribers;
mod tests;
mod timeouts;
mod totals_clients;
mod tuning;
mod versions;
mod world;
mod writers;
