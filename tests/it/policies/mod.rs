//! Tests the checking, loading and history of policies.

mod check_and_test;
mod coverage;
mod error_messages;
mod history;
mod large_policy;
mod rollback;
mod same_results;
mod shorter_keep;
mod text_handling;
