//! Evaluates Redis' commands and scripts against the [store](crate::engine::store).

pub mod budget;

pub mod lua;

pub mod reply;
