//! Templates for the headers and bodies of replies. [`render`](super::render) fills them in.

pub(crate) mod template;

pub(crate) mod reply;

mod quantities;

pub(crate) mod structured;

pub(super) mod escape;
