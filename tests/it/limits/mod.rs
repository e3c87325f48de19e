//! Tests how requests are matched to limits, and how the limits decide.

mod accounts;
mod attribute_values;
mod attributes;
mod built_in_policy;
mod delay;
mod null_attributes;
mod permit_waits;
mod permits;
mod quota_tables;
mod reports;
mod reservations;
mod reused_ids;
mod timed_blocks;
