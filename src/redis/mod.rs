//! Evaluates Redis' commands and scripts against the [store](crate::engine::store).

pub mod budget;

mod ahead;

mod convert;

pub mod draft;

pub mod commands;

pub mod projects;

pub mod known;

pub mod lua;

pub mod reply;
