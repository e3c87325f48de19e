//! The bytes that nodes write to their logs and send each other, and which version knows which.
//! All of it is pure.

pub mod change;

pub mod versions;

pub(crate) mod malformed;

pub(crate) mod template;

mod amendment;

pub(crate) mod command_batch;

pub mod entry;

pub mod stored_batches;

pub mod wire;
