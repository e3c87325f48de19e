//! A deterministic simulation of a Tollkeeper cluster.
//!
//! Distributed bugs depend on rare interleavings, which tests with real processes seldom reach and
//! cannot reproduce. This crate runs the real node code, from proposals down to the bytes of the
//! log, on one thread with a simulated network, disks and clocks. All randomness comes from one
//! seed, so a seed reproduces its run event by event.
//!
//! A run begins with a safety phase, which injects faults: latency, packet loss, partitions, power
//! failures that lose unsynced data, pauses, wall-clock steps and disk errors. In the healing phase
//! the faults end, and every node must decide requests again, although one node may stay behind a
//! firewall that blocks inbound connections. `invariants` has one file for each property that must
//! hold throughout. A run in which a planned fault never fired is void, unless it found a
//! violation.
//!
//! # Scenarios
//!
//! `world` drives a run. Each scenario has its own clients:
//!
//! - `clients` have every request decided through the log. This is the basic scenario.
//! - `share_clients` use limits with quota shares, under additional faults. One run in four has
//!   only mild faults or none, and stricter invariants.
//! - `fallback_clients` call the service during long outages, and get local decisions.
//! - `totals_clients` and `ledger_clients` use limits with usage totals, and fallback chains.
//! - `subscribers` use a split chain and buy credits. After each response, their bill is compared
//!   with a model that never sees an estimate.
//! - `refund_clients` join the ledger clients or the subscribers. Their refunds race with a node's
//!   corrections on a split chain.
//! - `writers` are Redis connections that get early replies.
//! - `wait_clients` wait for permits at all nodes, while the policy changes.
//!
//! `situations` scripts cases that random runs rarely reach. In `self_replacement`, a node loses
//! its disk and rejoins. In `connections`, clients have several reads in the log at once.
//! In `leader_placement`, the node with the highest priority has a fault.
//!
//! # Running
//!
//! ```text
//! # A few seeds.
//! cargo test -p tollkeeper-sim
//! # Many seeds, in an optimized build.
//! TOLLKEEPER_SIM_SEEDS=1000 .ci/long campaign shares outages totals bills plans replace
//! # One seed, with its trace.
//! TOLLKEEPER_SIM_SEED=7 cargo test -p tollkeeper-sim tests::seeds -- --nocapture
//! ```
//!
//! # Design
//!
//! Each node has a tokio runtime with a paused clock. Each tick advances every runtime by one
//! millisecond, in random order. A power failure drops the runtime with all its tasks.
//!
//! The network is implemented here, behind `cluster::peer::Net`, because turmoil does not fit. It
//! does not retransmit, so one lost packet would end a connection that TCP would only delay. It
//! also cannot pause a node while time continues.
//!
//! The crate is compiled only for tests. It uses the other crates as a node does, with the small
//! thresholds in `tuning`.

#![cfg(test)]

mod clients;
mod fallback_clients;
mod ledger_clients;

mod clock;
mod connections;
mod consensus;
mod early_leaders;
mod faults;
mod history;
mod host;
mod invariants;
mod leader_placement;
mod limits;
mod network;
mod node;
mod pricing;
mod random;
mod redis;
mod refund_clients;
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
mod wait_calls;
mod wait_clients;
mod world;
mod writers;
