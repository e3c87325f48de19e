//! Tests that the data, names and clusters of earlier releases keep working.

mod downgrade;
pub(crate) mod feature_gates;
pub(crate) mod redis_upgrade;
pub(crate) mod releases;
mod surface;
pub(crate) mod upgrade;
