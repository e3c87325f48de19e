//! Tells people what happens. It owns the figures of the console, and the queues from which `node`
//! writes log lines and sends notices. No decision depends on it, and it changes no counter and no
//! record.
//!
//! | file | what it tells |
//! | --- | --- |
//! | [`activity`] | how busy the limits are, who is denied most, and what is wrong |
//! | `cluster_status.rs` | how the nodes of the cluster are doing |
//! | `denial_log.rs` | which limit has denied whom |
//! | `unserved.rs` | which callers got no decision, and why |
//! | `audit.rs` | who has changed what |
//! | `notices.rs` | that a subject has used a share of its quota |

pub mod activity;

pub(super) mod cluster_status;

pub(super) mod denial_log;

pub(super) mod unserved;

pub(super) mod audit;

pub(super) mod notices;
