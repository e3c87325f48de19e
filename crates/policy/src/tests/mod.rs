//! Tests that exercise whole policies, including those in the manual.

pub(crate) mod cookbook;
mod mistakes;
mod patterns;
mod plans;
mod replies;
mod selling;
