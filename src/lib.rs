//! Tollkeeper: a rate-limiter daemon that keeps every published limit, exactly.
//!
//! **The modules of this crate are no public API.** They are public so that the program, its tests
//! and its benches can use them, and any version may change them. To ask a server from Rust, use the
//! crate `tollkeeper-protocol`.
//!
#![doc = include_str!("../docs/architecture.md")]
// Fuzz builds include the helpers of unit tests, but use only some of them.
#![cfg_attr(all(fuzzing, not(test)), allow(dead_code, unused_imports, unused_macros))]

extern crate alloc;

pub mod engine;

// The loom models of the table build only the engine.
#[cfg(not(table_model))]
pub mod policy;

#[cfg(not(table_model))]
pub mod clock;

#[cfg(not(table_model))]
pub mod redis;

#[cfg(not(table_model))]
pub mod disk;

#[cfg(not(table_model))]
pub mod cluster;

#[cfg(not(table_model))]
pub mod metrics;

#[cfg(not(table_model))]
pub mod service;

#[cfg(not(table_model))]
pub mod tls;

#[cfg(not(table_model))]
pub mod frontends;

#[cfg(not(table_model))]
pub mod config;

#[cfg(not(table_model))]
pub mod node;

#[cfg(not(table_model))]
pub mod load;

#[cfg(all(any(test, fuzzing), not(table_model)))]
pub mod fuzzing;
