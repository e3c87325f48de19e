//! Compatibility with the data and policies of earlier releases.

mod format_2;

#[cfg(test)]
mod tests;
