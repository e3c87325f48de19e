//! Changes records for operators: the policy, overrides, identities, principals and emergency
//! answers. It owns the lock under which they change, and the queue that takes them to the disk. It
//! decides no request, and a check never waits for it.
//!
//! 1. An operator asks in rows (`rows.rs`), which must fit the policy (`record_rules.rs`) and the
//!    memory (`admission.rs`).
//! 2. `submit.rs` makes the changes on this node, or sends them through the log to all nodes. It
//!    also tells the audit log (`audit_text.rs`).
//! 3. Each node changes a copy of the policy in force, and swaps it in (`operator_changes.rs`).
//! 4. On a single node, the changes wait in a queue until they are on disk (`change_queue.rs`).
//!
//! Operators also set emergency answers (`emergency.rs`), and repair the clock (`clock_repair.rs`).

pub(super) mod rows;

mod record_rules;

pub(super) mod admission;

pub(super) mod submit;

pub(super) mod audit_text;

pub(super) mod operator_changes;

pub(super) mod change_queue;

pub(super) mod emergency;

mod clock_repair;
