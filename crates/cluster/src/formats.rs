//! The byte formats of log entries and peer messages, and their versions. No I/O.

pub mod change;

pub mod versions;

pub(crate) mod malformed;

pub(crate) mod template;

mod amendment;

pub(crate) mod command_batch;

pub mod entry;

pub mod stored_batches;

pub mod wire;
