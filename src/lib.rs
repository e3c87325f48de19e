//! Tollkeeper: a rate-limiter daemon that keeps every published limit, exactly.
//!
//! **The modules of this crate are no public API.** They are public so that the program, its tests
//! and its benches can use them, and any version may change them. To ask a server from Rust, use the
//! crate `tollkeeper-protocol`.
//!
#![doc = include_str!("../docs/internals/architecture.md")]
// Fuzz builds include the helpers of unit tests, but use only some of them.
#![cfg_attr(all(fuzzing, not(test)), allow(dead_code, unused_imports, unused_macros))]

extern crate alloc;

pub use tollkeeper_engine as engine;

pub use tollkeeper_policy as policy;

pub mod clock;

mod macos;

pub mod redis;

pub mod disk;

pub mod cluster;

pub mod metrics;

pub mod service;

pub mod tls;

pub mod frontends;

pub mod config;

pub mod node;

pub mod load;

pub mod access_log;

#[cfg(any(test, fuzzing))]
pub mod fuzzing;
