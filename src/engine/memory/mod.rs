//! Answers from memory: a node of a cluster admits a few units of a counter at once, and tells the
//! log afterwards.

mod share;

pub use share::{SHARE_MAX, Share};
