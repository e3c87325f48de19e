//! Compiles and runs a policy's `[[test]]` tables.
//!
//! Each test runs the real engine on a fresh state with a simulated clock, so tests are
//! deterministic and never sleep.

mod compare;
pub(crate) mod compile;
mod error;
mod grants;
pub(crate) mod report;
mod requests;
mod reservations;
mod run;
mod words;

#[cfg(test)]
mod tests;
