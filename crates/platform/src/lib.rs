//! Machine facilities that the other crates share: clocks, TLS, metrics, logging, scheduling and
//! macOS support. This crate makes no rate-limiting decisions.

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]

pub mod clock;

pub mod tls;

pub mod build;

pub mod idle_cores;

pub mod priority;

pub mod metrics;

pub mod logging;

pub mod macos;
