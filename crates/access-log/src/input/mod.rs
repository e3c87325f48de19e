//! Recovers the lines that a gateway wrote from the bytes of a file.
//!
//! `compression` decompresses the file, and `lines` and `documents` split it into lines. `wrappers`
//! and `prefix` remove what container runtimes and log collectors added to each line.

mod compression;
mod documents;
pub(crate) mod lines;
pub(crate) mod prefix;
pub(crate) mod wrappers;
