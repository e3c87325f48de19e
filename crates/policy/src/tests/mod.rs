//! Tests that exercise whole policies, including those in the manual.

mod cookbook;
mod mistakes;
mod patterns;
mod plans;
mod replies;
mod selling;
