//! Compatibility with the data, policies and clients of earlier releases.

mod format_2;

pub(super) mod names;

#[cfg(test)]
mod tests;
