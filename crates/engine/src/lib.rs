//! The engine decides: checks and a time come in, decisions go out.
//!
//! It owns the arithmetic of each kind of limit, the keys of counters, and the [`state`] with all
//! counters. It never reads a clock, a random number, the environment, a socket or a file. It
//! spawns no task, awaits nothing and logs nothing. It imports `core`, `alloc`, collections and,
//! through `sync`, atomics, locks and epochs. The modules below are in reading order.
//!
//! To begin, read what a [`Quota`](quota::Quota), a [`Charge`](charge::Charge) and a
//! [`Decision`](decision::Decision) are. A *counter* is what one [`Key`](key::Key) has used of one
//! limit, and the [`table`] has them all. Each other term is defined at its type or module.
//!
//! This crate is a part of the program `tollkeeper`, and no public API.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds include the helpers of unit tests, but use only some of them.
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

pub mod table;

#[cfg_attr(table_model, allow(dead_code, unused_imports))]
pub mod shares;
pub mod store;

pub mod page;

pub mod growth_budget;

#[cfg_attr(table_model, allow(dead_code))]
pub mod billing;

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

#[cfg(not(table_model))]
mod metered;

pub mod hex;

pub mod cold_sort;

#[cfg(any(test, feature = "testing"))]
pub mod test_effort;

#[cfg(all(any(test, feature = "testing"), not(table_model)))]
pub mod fuzzing;

mod fields;

mod sip;

mod sync;
