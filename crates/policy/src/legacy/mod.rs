//! What only the data and the programs of old releases need.

mod format_2;

pub(super) mod names;

#[cfg(test)]
mod tests;
