//! Runs the `[[test]]` tables of a policy: their requests go through the real engine, on simulated
//! time.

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
