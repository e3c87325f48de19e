//! Checks the manual against real servers.

mod manual;
pub(crate) mod openapi;
mod runbook;
