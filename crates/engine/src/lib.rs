//! Tollkeeper's deterministic core: checks and a time go in, and decisions come out.
//!
//! The engine owns the arithmetic of each kind of limit, counter keys, and the replicated
//! [`state`]. It reads no clock, random source, environment, socket or file, and never spawns,
//! awaits or logs. Every replica that applies the same commands therefore reaches the same state.
//! It depends only on `core`, `alloc`, collections and, through `sync`, atomics, locks and
//! epoch-based reclamation.
//!
//! The modules are declared in reading order. Start with [`Quota`](quota::Quota),
//! [`Charge`](charge::Charge) and [`Decision`](decision::Decision). A *counter* is the usage of one
//! limit by one [`Key`](key::Key), and the [`table`] holds all counters. Other terms are defined at
//! their type or module.
//!
//! This crate is internal to the `tollkeeper` binary, and is not a public API.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds include the unit tests' helpers, but use only some of them.
#![cfg_attr(all(fuzzing, not(test)), allow(dead_code, unused_imports, unused_macros))]

extern crate alloc;

pub mod time;

mod amend;

pub mod kinds;
pub use kinds::quota;

pub mod key;

pub mod delay;

pub mod charge;

pub mod numbering;

pub mod permit;

pub mod decision;

pub mod chain;

pub mod timed_block;

pub mod table;

#[cfg_attr(table_model, allow(dead_code, unused_imports))]
pub mod shares;
pub mod store;

pub mod page;

pub mod growth_budget;

#[cfg(not(table_model))]
pub mod rules;

#[cfg_attr(table_model, allow(dead_code))]
pub mod billing;

#[cfg_attr(table_model, allow(dead_code))]
pub mod session;

pub mod command;

#[cfg(not(table_model))]
pub mod reservation;

#[cfg(not(table_model))]
pub mod batch;

#[cfg(not(table_model))]
pub mod state;

#[cfg(not(table_model))]
pub mod local;

#[cfg_attr(table_model, allow(dead_code))]
mod metered;

pub mod codec;

pub mod hex;

pub mod cold_sort;

#[cfg(any(test, feature = "testing"))]
pub mod test_effort;

#[cfg(all(any(test, feature = "testing"), not(table_model)))]
pub mod fuzzing;

mod sip;

mod sync;
