//! Runs the `[[test]]` tables of a policy: their requests go through the real engine, on simulated
//! time.

pub(crate) mod compile;
mod error;
mod grants;
pub(crate) mod report;
mod reservations;
mod run;
pub(crate) mod test;
mod words;

#[cfg(test)]
mod tests;
