//! Compiled templates for reply headers and bodies, and the formatting of their placeholders.
//! [`render`](super::render) supplies the values.

pub(crate) mod template;

pub(crate) mod reply;

pub(super) mod quantities;

pub(crate) mod structured;

pub(super) mod escape;
